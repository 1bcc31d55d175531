"""Mutants that make a prefix watch miss a change (R108)."""

from __future__ import annotations

from math import inf
from typing import Any

from kvclient.ops.watches import watch_prefix
from kvclient.ops.watches.prefix_subscriptions import Subscriptions
from kvclient.ops.watches.watch_prefix import PrefixWatch
from kvnode.server.coordinator.prefix_watches import PrefixWatches
from scripts.harness.simulator.patching import Patcher


def prefix_watch_scans_before_subscribing(patch: Patcher) -> None:
    """Run the first scan without subscriptions, and subscribe afterwards."""
    begin, end = PrefixWatch._begin_scan, PrefixWatch._end_scan

    async def begin_scan(self: Any) -> None:
        if not self._is_synced:
            self._scan = watch_prefix._Scan(set(), self._loop.time())
            return
        is_first = self._subscriptions._epoch < 0
        await begin(self)
        if is_first:
            self._scan = None

    def end_scan(self: Any, scan: Any) -> None:
        end(self, scan)
        if self._subscriptions._epoch < 0:
            self._scanned_s = self._loop.time() - watch_prefix.POLL_S

    patch.setattr(PrefixWatch, "_begin_scan", begin_scan)
    patch.setattr(PrefixWatch, "_end_scan", end_scan)


def prefix_watch_trusts_new_subscription(patch: Patcher) -> None:
    """Replace a lost subscription without scanning again."""
    drop, next_scan_s = Subscriptions._drop, PrefixWatch._next_scan_s

    def drop_and_note(self: Any, subscription: Any) -> None:
        self.has_lost = True
        drop(self, subscription)

    def never_after_a_loss(self: Any) -> float:
        return inf if self._is_synced and hasattr(self._subscriptions, "has_lost") else next_scan_s(self)

    patch.setattr(Subscriptions, "_drop", drop_and_note)
    patch.setattr(PrefixWatch, "_next_scan_s", never_after_a_loss)


def prefix_watch_subscribes_to_primaries_only(patch: Patcher) -> None:
    """Subscribe to each key only at its primary."""
    add = PrefixWatches._add

    def add_if_primary(self: Any, subscription: Any, key: bytes) -> None:
        view = self._peers.view
        if view.of_key(key).owners[0] == view.local:
            add(self, subscription, key)

    patch.setattr(PrefixWatches, "_add", add_if_primary)


def prefix_watch_ignores_overflow(patch: Patcher) -> None:
    """Keep relying on a subscription that has dropped changes."""
    take = Subscriptions._take

    def take_without_overflow(self: Any, subscription: Any, reply: Any) -> None:
        reply.overflowed = 0
        take(self, subscription, reply)

    patch.setattr(Subscriptions, "_take", take_without_overflow)


def prefix_watch_is_notified_before_sync(patch: Patcher) -> None:
    """Report an eventual write before it is durable, when no read can see it yet."""

    def flush(self: Any) -> None:
        changed, self._changed = self._changed, {}
        self._report(list(changed))

    patch.setattr(PrefixWatches, "_flush", flush)
