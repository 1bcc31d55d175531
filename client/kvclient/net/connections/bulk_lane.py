"""A second connection to a node for large values, so that pings and small requests do not wait behind them.

The *bulk lane* carries content larger than `BULK_BYTES`, and each read that expects such a value. It is opened on
demand, queues requests until its handshake completes, and is closed when it is idle. If the node has no room for
it (R128), the main connection carries everything for `RETRY_S`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from kvclient.net.connections.connection import NodeConnection
from kvclient.net.connections.liveness import SUSPECT_TICKS
from kvclient.net.connections.replies import ClientRequest
from kvclient.wire import codes
from kvclient.wire.handshake import PURPOSE_EXTRA

IDLE_TICKS: Final = 120
RETRY_S: Final = 10.0


class BulkLane(NodeConnection):
    """A second connection to a node that carries large values, so that small requests do not wait behind them."""

    def __init__(self, main: NodeConnection, cluster: str, hello_fields: Mapping[str, str]) -> None:
        super().__init__(main.address, cluster, lambda: None, {**hello_fields, "purpose": PURPOSE_EXTRA})
        self.name = main.name
        self.in_flight_max = main.in_flight_max
        self.hedges.policy = main.hedges.policy
        self._main = main
        self.stalls = main.stalls
        self.on_contended = main.on_contended
        self._silent_ticks = 0
        self._has_expired = False

    def tick(self) -> None:
        """Close this extra connection for large values if it is idle or its node is unresponsive.

        It sends no PING, which would wait behind the values. The main connection to the node decides whether the node
        is alive.
        """
        is_waiting = bool(self.requests.pending)
        is_alive = is_waiting and self._main.is_open and not self._main.health.is_suspect
        self._silent_ticks = 0 if self._has_progressed() or is_alive else self._silent_ticks + 1
        if is_waiting:
            if self._silent_ticks > SUSPECT_TICKS:
                self._abort("its node is unresponsive")
        elif self._has_expired or self._silent_ticks >= IDLE_TICKS:
            self._abort("it is no longer needed")

    def _is_node_avoided(self) -> bool:
        return self._main.is_avoided

    def _on_end(self, unsent: list[ClientRequest]) -> None:
        if self.goodbye_code in (codes.OVERLOADED, codes.IDLE):
            self._main.no_lane_until_s = self.loop.time() + RETRY_S
        super()._on_end(unsent)

    def _on_expired(self) -> None:
        super()._on_expired()
        self._has_expired = True
        if not self.is_open:  # expired requests must not be sent when the handshake completes
            self._out = [message for message in self._out if message.number in self.requests.pending]
