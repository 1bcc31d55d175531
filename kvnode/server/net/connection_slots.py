"""Decides which client connections are admitted, and which are closed to make room for new ones (R128, S11).

The listener asks here after each client's handshake. A client needs one *main* connection to each node. It may open
*extra* ones for speed, says so in its HELLO, and can do without them. There are two limits: `connections_max` for all
clients together, and a lower one for each user's clients. When a limit is reached:

- A new extra connection is rejected.
- A new main connection replaces an extra one. Up to `SPARE_CONNECTIONS` replaced ones may stay open beyond the limit,
  until they have finished their requests.
- If only main connections are left, a new one replaces one that has been silent for `SILENT_S`, or else is rejected. A
  running client pings more often than that, so clients cannot evict each other.

An operator's commands have `SPARE_CONNECTIONS` slots of their own. Links between nodes are not counted, because a node
that cannot reach its peers cannot serve.
"""

from __future__ import annotations

from typing import Final

from kvclient.wire import codes
from kvclient.wire.handshake import PURPOSE_EXTRA, PURPOSE_OPERATOR
from kvclient.wire.status import SlotStatus
from kvnode.config import Limits
from kvnode.config.tables import SPARE_CONNECTIONS
from kvnode.server.net.connection import SocketLink

SILENT_S: Final = 60.0


class _Quota:
    """The connections that share one limit, in order of admission."""

    def __init__(self, limit: int, full_text: str) -> None:
        self.limit = limit
        self.full_text = full_text
        """What a rejected client is told."""
        self.main: dict[SocketLink, None] = {}
        self.extra: dict[SocketLink, None] = {}
        self.silent: list[SocketLink] | None = None
        """The silent connections that may be closed to make room, with the longest silent one last.

        It is None until the first search after each tick, so that a flood of clients causes only one search per tick.
        """

    @property
    def excess(self) -> int:
        """The number of connections beyond the limit. It is negative while there is room."""
        return len(self.main) + len(self.extra) - self.limit

    def find_silent(self) -> SocketLink | None:
        """Return the main connection that has been silent longest, if that is at least `SILENT_S`."""
        if self.silent is None:
            self.silent = sorted(filter(_is_silent, reversed(self.main)), key=lambda link: link.quiet_s)
        while self.silent and not _is_silent(self.silent[-1]):  # it has spoken or was closed since the search
            self.silent.pop()
        return self.silent[-1] if self.silent else None


def _is_silent(link: SocketLink) -> bool:
    return link.quiet_s >= SILENT_S and link.is_quiet and link.is_idle


class ConnectionSlots:
    """The client connections of one node. Call `release` for each link that `try_admit` has admitted."""

    def __init__(self, limits: Limits) -> None:
        self.turned_away = 0
        """Number of connections that were rejected or closed because of a limit."""
        self._limits = limits
        self._all = _Quota(limits.connections_max, f"this node is at its limit of {limits.connections_max} clients")
        self._users: dict[str, _Quota] = {}
        self._operators: dict[SocketLink, None] = {}
        self._quotas_of: dict[SocketLink, tuple[_Quota, ...]] = {}

    def try_admit(self, link: SocketLink) -> str:
        """Admit an authenticated client, closing other connections if necessary. Return "", or why it is rejected."""
        purpose = link.greeting.get("purpose")
        is_operator = purpose == PURPOSE_OPERATOR and (link.user is None or link.user.is_admin)
        if is_operator and len(self._operators) < SPARE_CONNECTIONS:
            self._operators[link] = None
            return ""
        is_extra = purpose == PURPOSE_EXTRA
        quotas = (self._all,) if link.user is None else (self._user_quota(link.user.name), self._all)
        for quota in quotas:
            has_room = quota.excess < 0 if is_extra else self._make_room(quota)
            if not has_room:
                self.turned_away += 1
                return f"{quota.full_text}; {self._remedy()}"
        self._quotas_of[link] = quotas
        for quota in quotas:
            if is_extra:
                quota.extra[link] = None
            else:
                quota.main[link] = None
            self._close_extra(quota)
        return ""

    def release(self, link: SocketLink) -> None:
        """Free the slot of a link that has ended. Idempotent."""
        self._operators.pop(link, None)
        for quota in self._quotas_of.pop(link, ()):
            quota.main.pop(link, None)
            quota.extra.pop(link, None)

    def tick(self) -> None:
        """Close the extra connections that exceed a limit and have finished their requests.

        Call this after the links have ticked.
        """
        self._users = {name: quota for name, quota in self._users.items() if quota.main or quota.extra}
        for quota in (*self._users.values(), self._all):
            quota.silent = None
            self._close_extra(quota)

    def stats(self) -> SlotStatus:
        """Return the `slots` field of STATUS."""
        limits = self._limits
        return {
            "clients": len(self._all.main),
            "extra": len(self._all.extra),
            "user_clients": max((len(quota.main) for quota in self._users.values()), default=0),
            "user_clients_max": limits.user_connections_max,
            "files_needed": limits.file_limit.needed if limits.file_limit else 0,
        }

    def _user_quota(self, name: str) -> _Quota:
        if name not in self._users:
            limit = self._limits.user_connections_max
            self._users[name] = _Quota(limit, f"this node is at its limit of {limit} clients of one user")
        return self._users[name]

    def _remedy(self) -> str:
        limits = self._limits
        if (files := limits.file_limit) is None:
            return f"close unused clients, or raise connections_max = {limits.connections_max} in [limits]"
        return (
            f"connections_max = {files.connections_max} needs {files.needed} open files, but the node may open only"
            f" {files.available}: raise its limit (ulimit -Hn, or LimitNOFILE= in systemd)"
        )

    def _make_room(self, quota: _Quota) -> bool:
        """Return whether another main connection fits. If they fill the limit, first try to close a silent one."""
        if len(quota.main) < quota.limit:
            return True
        if (silent := quota.find_silent()) is not None:
            self._close(silent)
        return silent is not None

    def _close_extra(self, quota: _Quota) -> None:
        """Close extra connections until `quota` is within its limit.

        A connection with a request in flight stays open, unless the quota exceeds the limit by more than
        `SPARE_CONNECTIONS`.
        """
        while quota.excess > 0:
            idle = next((link for link in quota.extra if link.is_idle), None)
            if idle is not None:
                self._close(idle)
            elif quota.excess > SPARE_CONNECTIONS:
                self._close(next(iter(quota.extra)))  # the oldest
            else:
                return

    def _close(self, link: SocketLink) -> None:
        self.turned_away += 1
        self.release(link)
        # IDLE promises that every request has been answered or will never run (R21).
        link.close(codes.IDLE if link.is_idle else codes.OVERLOADED, "closed to admit a client at connections_max")
