"""Handlers for `/livez`, `/readyz` and `/metrics` (S14).

The probes are public. The metrics are available to the same callers that may request the node's status.
"""

from __future__ import annotations

import math
import re
import time
from http import HTTPStatus
from typing import Final

from kvnode.server.monitoring.server import Request, Response
from kvnode.server.node.lifecycle import NodeState
from kvnode.server.node.node import Node

FRESH_S: Final = 0.5
"""How long rendered metrics are cached, so that many scrapers cost no more than one and do not delay probes."""
_ADDRESS: Final = re.compile(r"[0-9.]*|\[[0-9a-f:.]+\]")
_TEXT_FORMAT: Final = "text/plain; version=0.0.4; charset=utf-8"


class Routes:
    """The monitoring routes of one node."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._host = node.config.nodes[node.view.local].host.lower()
        self._text = ""
        self._made_s = -math.inf
        self.has_left = False
        """Whether the node has left the cluster and stopped, so that its process only awaits its removal."""

    def handle(self, request: Request) -> Response:
        """Return the response to a GET request."""
        match request.path:
            case "/livez":
                return Response(HTTPStatus.OK, "ok\n")
            case "/readyz" if self.has_left:
                # No quorum needs this node, but an unready pod would use up the disruption budget (R152).
                return Response(HTTPStatus.OK, "this node has left the cluster\n")
            case "/readyz":
                why_not = self._node.lifecycle.why_not_ready()
                return Response(HTTPStatus.SERVICE_UNAVAILABLE if why_not else HTTPStatus.OK, f"{why_not or 'ok'}\n")
            case "/metrics":
                return self._check_access(request) or self._metrics()
        return Response(HTTPStatus.NOT_FOUND, "not found; valid paths are /metrics, /livez and /readyz\n")

    def _check_access(self, request: Request) -> Response | None:
        if self._node.config.security.clients == "users":
            scheme, _, token = request.headers.get("authorization", "").partition(" ")
            token = token.strip() if scheme.lower() == "bearer" else ""
            if self._node.authenticator.may_scrape(request.address, request.certificate, token, request.is_tls):
                return None
            text = "authentication required; use https with a cluster user's Bearer token or certificate\n"
            return Response(HTTPStatus.UNAUTHORIZED, text)
        # Check the Host header against DNS rebinding: a web page can point its name at this machine, but not hide it.
        host = re.sub(r":[0-9]{1,5}$", "", request.headers.get("host", "").lower())
        if host in ("localhost", self._host, self._node.config.metrics.host.lower()) or _ADDRESS.fullmatch(host):
            return None
        text = f"host {host!r:.80} is not allowed; use the node's IP address or its host from the cluster file\n"
        return Response(HTTPStatus.FORBIDDEN, text)

    def _metrics(self) -> Response:
        from kvnode.server.monitoring import exposition  # imported late to keep `prometheus_client` out of startup

        if self._node.lifecycle.state is NodeState.STOPPED:  # the storage engine is closing
            return Response(HTTPStatus.SERVICE_UNAVAILABLE, "this node is stopped\n")
        if time.monotonic() - self._made_s > FRESH_S:
            self._text = exposition.render(self._node)
            self._made_s = time.monotonic()
        return Response(HTTPStatus.OK, self._text, _TEXT_FORMAT)
