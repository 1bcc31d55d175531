"""The audit log: who came in as whom, who was turned away, and what users were refused (S12).

Decides: what is worth a line, and that nobody can fill the log: of what one user, or nobody, at one address is
refused, one line a second is written, with the number of those left out.  Leaves to others: how a line looks
(`logs`), which adds time and node.

Never a token, never a value.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from kvnode.cluster.peers import ClientLink

_PERIOD_S: Final = 1.0
_ADDRESSES_MAX: Final = 1024

_log = logging.getLogger("kvnode.audit")


class Stranger(NamedTuple):
    """Somebody who has no link, and is no user."""

    address: str
    user: None = None


class Audit:
    """What one node notes; `level` is `[security] audit`."""

    def __init__(self, level: str, now_s: Callable[[], float]) -> None:
        self.logs_writes = level == "writes"
        self._is_on, self._now_s = level != "off", now_s
        self._refused: dict[tuple[str, str], tuple[float, int]] = {}
        """When a line was written of an address and a user, and how many were not since: no stranger hides a user."""

    def note(self, event: str, client: ClientLink | Stranger | None = None, **stats: Any) -> None:
        """Write a line."""
        if not self._is_on:
            return
        if client is not None:
            stats = {"user": client.user.name if client.user else None, "address": client.address, **stats}
        _log.info("%s", event, extra={"audit": {"event": event, **stats}})

    def refuse(self, event: str, client: ClientLink | Stranger, why: str) -> None:
        """Write a line of somebody who did not get what he wanted, unless there was one just now."""
        who = client.address, client.user.name if client.user else ""
        last_s, more = self._refused.pop(who, (-_PERIOD_S, 0))
        if self._now_s() - last_s < _PERIOD_S:
            self._refused[who] = last_s, more + 1
            return
        if len(self._refused) >= _ADDRESSES_MAX:
            del self._refused[next(iter(self._refused))]
        self._refused[who] = self._now_s(), 0
        self.note(event, client, why=why, **({"more": more} if more else {}))
