"""Handlers for `/livez`, `/readyz` and `/metrics` (S14).

The probes are public. The metrics are available to the same callers that may request the node's status, and a user
gets only the series that it may see.
"""

from __future__ import annotations

import math
import re
import time
from http import HTTPStatus
from typing import Final

from kvnode.core.acl import User
from kvnode.server.monitoring.server import Request, Response
from kvnode.server.node.lifecycle import NodeState
from kvnode.server.node.node import Node

FRESH_S: Final = 0.5
"""How long rendered metrics are cached, so that a user's many scrapers cost no more than one."""
_ADDRESS: Final = re.compile(r"[0-9.]*|\[[0-9a-f:.]+\]")
_TEXT_FORMAT: Final = "text/plain; version=0.0.4; charset=utf-8"


class Routes:
    """The monitoring routes of one node."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._host = node.config.nodes[node.view.local].host.lower()
        self._texts: dict[User | None, str] = {}
        """The metrics that each user has got since `_made_s`. The key is None in a cluster without users."""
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
            case "/metrics" if self._node.config.security.clients == "users":
                return self._metrics_for_user(request)
            case "/metrics":
                return self._check_host(request) or self._metrics(None)
        return Response(HTTPStatus.NOT_FOUND, "not found; valid paths are /metrics, /livez and /readyz\n")

    def _metrics_for_user(self, request: Request) -> Response:
        scheme, _, token = request.headers.get("authorization", "").partition(" ")
        token = token.strip() if scheme.lower() == "bearer" else ""
        user = self._node.authenticator.identify_scraper(request.address, request.certificate, token, request.is_tls)
        if user is None:
            text = "authentication required; use https with a cluster user's Bearer token or certificate\n"
            return Response(HTTPStatus.UNAUTHORIZED, text)
        return self._metrics(user)

    def _check_host(self, request: Request) -> Response | None:
        # Check the Host header against DNS rebinding: a web page can point its name at this machine, but not hide it.
        host = re.sub(r":[0-9]{1,5}$", "", request.headers.get("host", "").lower())
        if host in ("localhost", self._host, self._node.config.metrics.host.lower()) or _ADDRESS.fullmatch(host):
            return None
        text = f"host {host!r:.80} is not allowed; use the node's IP address or its host from the cluster file\n"
        return Response(HTTPStatus.FORBIDDEN, text)

    def _metrics(self, user: User | None) -> Response:
        from kvnode.server.monitoring import exposition  # imported late to keep `prometheus_client` out of startup

        if self._node.lifecycle.state is NodeState.STOPPED:  # the storage engine is closing
            return Response(HTTPStatus.SERVICE_UNAVAILABLE, "this node is stopped\n")
        if time.monotonic() - self._made_s > FRESH_S:
            self._texts.clear()
            self._made_s = time.monotonic()
        if user not in self._texts:
            self._texts[user] = exposition.render(self._node, user)
        return Response(HTTPStatus.OK, self._texts[user], _TEXT_FORMAT)
