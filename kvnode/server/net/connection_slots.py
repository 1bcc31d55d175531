"""Decides which client connections are admitted, and which are closed to make room for new ones (R128, S11).

A client needs one *main* connection to each node, and can do without its *extra* ones. The limit `connections_max`
applies to all clients together, and a lower limit applies to each user's clients. Both limits follow these rules:

- An extra connection is admitted only below the limit.
- A main connection is rejected only if main connections alone fill the limit. Otherwise it replaces an extra one.
- A main connection is closed to make room for a new one only if it has been silent for `SILENT_S`. A running client
  pings more often than that, so clients cannot evict each other.
- An operator's commands may exceed the limit by `SPARE_CONNECTIONS`.
- Up to `SPARE_CONNECTIONS` replaced extra connections stay open beyond the limit, so that they can finish their
  requests.

Links between nodes are not counted, because a node that cannot reach its peers cannot serve. The cost of an admission
does not grow with the number of clients, except for one search for silent connections per tick while a limit is full.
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


class _Group:
    """The connections that share one limit, in order of admission."""

    def __init__(self, limit: int, description: str) -> None:
        self.limit = limit
        self.description = description
        """The text that tells a client why it was rejected when this group's connection limit is reached."""
        self.main: dict[SocketLink, None] = {}
        self.extra: dict[SocketLink, None] = {}
        self.silent: list[SocketLink] | None = None
        """The silent connections that may be closed to make room, with the longest silent one last.

        It is None until the first search after each tick.
        """

    @property
    def excess(self) -> int:
        return len(self.main) + len(self.extra) - self.limit

    def find_silent(self) -> SocketLink | None:
        """Return the main connection that has been silent longest, if that is at least `SILENT_S`."""
        if self.silent is None:
            self.silent = sorted(filter(_is_silent, reversed(self.main)), key=lambda link: link.quiet_s)
        while self.silent and not _is_silent(self.silent[-1]):
            self.silent.pop()
        return self.silent[-1] if self.silent else None


def _is_silent(link: SocketLink) -> bool:
    return link.quiet_s >= SILENT_S and link.is_quiet and link.is_idle


class ConnectionSlots:
    """The client connections of one node. Call `release` for each link that `take` has admitted."""

    def __init__(self, limits: Limits) -> None:
        self.turned_away = 0
        """Number of connections that were rejected or closed because of a limit."""
        self._limits = limits
        self._all = _Group(limits.connections_max, f"this node is at its limit of {limits.connections_max} clients")
        self._users: dict[str, _Group] = {}
        self._operators: dict[SocketLink, None] = {}
        self._groups: dict[SocketLink, tuple[_Group, ...]] = {}

    def take(self, link: SocketLink) -> str:
        """Admit an authenticated client, closing other connections if necessary. Return "", or why it is rejected."""
        purpose = link.greeting.get("purpose")
        is_operator = purpose == PURPOSE_OPERATOR and (link.user is None or link.user.is_admin)
        if is_operator and len(self._operators) < SPARE_CONNECTIONS:
            self._operators[link] = None
            return ""
        is_extra = purpose == PURPOSE_EXTRA
        groups = (self._all,) if link.user is None else (self._user(link.user.name), self._all)
        for group in groups:
            if group.excess >= 0 if is_extra else not self._make_room(group):
                self.turned_away += 1
                return f"{group.description}; {self._remedy()}"
        self._groups[link] = groups
        for group in groups:
            (group.extra if is_extra else group.main)[link] = None
            self._close_extra(group)
        return ""

    def release(self, link: SocketLink) -> None:
        """Free the slot of a link that has ended. Idempotent."""
        self._operators.pop(link, None)
        for group in self._groups.pop(link, ()):
            group.main.pop(link, None)
            group.extra.pop(link, None)

    def tick(self) -> None:
        """Close the extra connections that exceed a limit and have finished their requests.

        Call this after the links have ticked.
        """
        self._users = {name: group for name, group in self._users.items() if group.main or group.extra}
        for group in (*self._users.values(), self._all):
            group.silent = None
            self._close_extra(group)

    def stats(self) -> SlotStatus:
        """Return the `slots` field of STATUS."""
        limits = self._limits
        return {
            "clients": len(self._all.main),
            "extra": len(self._all.extra),
            "user_clients": max((len(group.main) for group in self._users.values()), default=0),
            "user_clients_max": limits.user_connections_max,
            "files_needed": limits.file_limit.needed if limits.file_limit else 0,
        }

    def _user(self, name: str) -> _Group:
        if name not in self._users:
            limit = self._limits.user_connections_max
            self._users[name] = _Group(limit, f"this node is at its limit of {limit} clients of one user")
        return self._users[name]

    def _remedy(self) -> str:
        limits = self._limits
        if (files := limits.file_limit) is None:
            return f"close unused clients, or raise connections_max = {limits.connections_max} in [limits]"
        return (
            f"connections_max = {files.connections_max} needs {files.needed} open files, but the node may open only"
            f" {files.available}: raise its limit (ulimit -Hn, or LimitNOFILE= in systemd)"
        )

    def _make_room(self, group: _Group) -> bool:
        """Make room for a client's main connection in `group`, and return whether there is room now.

        A group is a set of connections that share a limit. If it is full, a main connection that has long been silent
        is closed, if there is one.
        """
        if len(group.main) < group.limit:
            return True
        if (silent := group.find_silent()) is not None:
            self._close(silent)
        return silent is not None

    def _close_extra(self, group: _Group) -> None:
        """Close clients' optional (extra) connections until `group` is within its connection limit.

        A connection with a request in flight stays open, unless the group exceeds the limit by more than
        `SPARE_CONNECTIONS`.
        """
        while group.excess > 0:
            link = next((link for link in group.extra if link.is_idle), None)
            if link is None and group.excess <= SPARE_CONNECTIONS:
                return
            self._close(link or next(iter(group.extra)))

    def _close(self, link: SocketLink) -> None:
        self.turned_away += 1
        self.release(link)
        # IDLE promises that every request has been answered or will never run (R21).
        link.close(codes.IDLE if link.is_idle else codes.OVERLOADED, "closed to admit a client at connections_max")
