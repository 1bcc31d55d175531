"""Reply to a request for the node's status or its clients, with the fields that the user may see (S6, S18)."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, cast

from kvclient.wire.status import HotKey, HotTag, NodeStatus
from kvnode.core.acl import READ, User
from kvnode.server import messages as m
from kvnode.server.cluster.peers import ClientLink
from kvnode.server.cluster.view import View
from kvnode.server.coordinator.request import Request, RequestHandlers
from kvnode.server.metrics import Statistics
from kvnode.server.runtime import Clock
from kvnode.server.top.report import report_clients

_HOT_KEYS_MAX: Final = 20


class StatusReplies:
    """Filters the fields that `stats` returns for the user who asks, and adds the most requested keys."""

    def __init__(self, view: View, statistics: Statistics, clock: Clock, stats: Callable[[], NodeStatus]) -> None:
        self._view = view
        self._statistics = statistics
        self._clock = clock
        self._stats = stats

    def requests(self) -> RequestHandlers:
        """Return the handlers of `Status` and `ListClients`."""
        return {m.Status: self._reply, m.ListClients: self._list_clients}

    def _list_clients(self, request: Request, message: m.ListClients) -> None:
        user = cast(ClientLink, request.link).user
        fields = report_clients(self._statistics.clients, message, user, self._clock.wall_ms())
        request.reply(m.Result(request.number, fields))

    def _reply(self, request: Request, message: m.Status) -> None:
        user = None if request.is_forwarded else cast(ClientLink, request.link).user
        stats = self._stats()
        if user is not None and not user.is_admin:
            stats.pop("settings", None)  # it names stores that the user may not see
            if user.name in (expiring := stats.pop("user_certificate_days", {})):  # it names other users too
                stats["user_certificate_days"] = {user.name: expiring[user.name]}
            budgets = stats.get("budgets", {})
            stats["budgets"] = {name: budgets[name] for name in budgets if user.is_allowed(READ, f"{name}\0".encode())}
            stats["writable"] = [name_prefix.decode().split("\0", 1) for name_prefix in user.writable]
        if self._view.tagged and not request.is_forwarded:
            stats["hot_tags"] = self._hot_tags(user)
        request.reply(m.Result(request.number, {**stats, "hot": [] if request.is_forwarded else self._hot_keys(user)}))

    def _hot_keys(self, user: User | None) -> list[HotKey]:
        """Return the most requested keys, among those that `user` may read (S6)."""
        hot: list[HotKey] = []
        for name, per_s in self._statistics.hot.rates(self._clock.monotonic_s()):
            if len(hot) < _HOT_KEYS_MAX and (user is None or user.is_allowed(READ, name)):
                store, _, key = name.decode().partition("\0")
                hot.append({"store": store, "key": key, "per_s": round(per_s, 1)})
        return hot

    def _hot_tags(self, user: User | None) -> list[HotTag]:
        """Return the most requested hash tags of the stores that `user` may read in full (S6)."""
        hot: list[HotTag] = []
        for name, per_s in self._statistics.hot_tags.rates(self._clock.monotonic_s()):
            store, _, tag = name.decode().partition("\0")
            if len(hot) < _HOT_KEYS_MAX and (user is None or user.is_allowed(READ, f"{store}\0".encode())):
                hot.append({"store": store, "tag": tag, "per_s": round(per_s, 1)})
        return hot
