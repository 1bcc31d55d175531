"""The audit log of accepted connections, rejected connections and denied requests (S12).

Denials are rate-limited so that a client cannot flood the log: each pair of address and user gets at most one line per
second, which includes the number of suppressed lines. Tokens and values are never logged. `kvnode.util.logs` formats
the lines and adds the time and the node name.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from kvnode.server.cluster.peers import ClientLink

_PERIOD_S: Final = 1.0
_ADDRESSES_MAX: Final = 1024

_log = logging.getLogger("kvnode.audit")


class Anonymous(NamedTuple):
    """An unauthenticated caller outside the client protocol, such as a metrics scraper, known only by its address."""

    address: str
    user: None = None


class Audit:
    """The audit log of one node. `level` is the `[security] audit` setting."""

    def __init__(self, level: str, now_s: Callable[[], float]) -> None:
        self.logs_writes = level == "writes"
        self._is_on = level != "off"
        self._now_s = now_s
        self._refused: dict[tuple[str, str], tuple[float, int]] = {}
        """Maps (address, user) to (time of the last logged denial, number of denials suppressed since then).

        The key includes the user, so that unauthenticated traffic cannot hide the denials of a user at the same
        address.
        """

    def note(self, event: str, client: ClientLink | Anonymous | None = None, **fields: Any) -> None:
        """Log an event with extra fields, and with the client's user and address if a client is given."""
        if not self._is_on:
            return
        if client is not None:
            fields = {"user": client.user.name if client.user else None, "address": client.address, **fields}
        _log.info("%s", event, extra={"audit": {"event": event, **fields}})

    def refuse(self, event: str, client: ClientLink | Anonymous, why: str, **fields: Any) -> None:
        """Log a denial, unless one was logged for the same address and user within the last second."""
        caller = client.address, client.user.name if client.user else ""
        last_s, suppressed = self._refused.pop(caller, (-_PERIOD_S, 0))
        if self._now_s() - last_s < _PERIOD_S:
            self._refused[caller] = last_s, suppressed + 1
            return
        if len(self._refused) >= _ADDRESSES_MAX:
            del self._refused[next(iter(self._refused))]
        self._refused[caller] = self._now_s(), 0
        if suppressed:
            fields["more"] = suppressed
        self.note(event, client, why=why, **fields)
