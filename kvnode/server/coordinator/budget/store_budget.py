"""Enforce one store's size limit, or *budget*, on one node (R157).

A node counts its writes in flight, and reports them to the other nodes together with the sizes of its partitions. It
sends a report every `REFRESH_S`, or sooner after a large change. When the store is nearly full, the cluster's
unreported changes total less than `1 / _PRECISION` of the budget.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable
from math import inf
from typing import Final

from kvclient.wire.status import BudgetStatus
from kvnode.server import messages as m
from kvnode.server.cluster.rpc import RpcTable
from kvnode.server.coordinator.budget.eviction import Evictor
from kvnode.server.coordinator.budget.gauge import REFRESH_S, Gauge
from kvnode.server.coordinator.budget.lock_allowance import LockAllowance
from kvnode.server.coordinator.request import Request
from kvnode.server.runtime import Clock
from kvnode.server.storage.engine import Engine

POLL_S: Final = 0.005
_MARGIN: Final = 0.05
_MARGIN_BYTES_MIN: Final = 8 * 1024
"""Minimum number of bytes by which an evicting store may exceed its size limit before writes must wait.

The actual margin is the larger of this value and the fraction `_MARGIN` of the limit.
"""
_PRECISION: Final = 50
_MESSAGE_S: Final = 0.005
"""Seconds per cluster node between two size reports, while a store's size changes only slightly.

The interval is this value times the number of nodes, so a node in a larger cluster does not receive more reports.
"""
_REFUSING_S: Final = 60.0
"""How long STATUS shows a store as refusing writes after it has refused one.

The status clears earlier if the store has room for that write again.
"""
_LOWERED_S: Final = 600.0
"""How long STATUS shows that a store was already larger than its size limit when the limit was set."""

_log: Final = logging.getLogger("kvnode")


class _InFlight:
    """A running total of the bytes that writes in flight add or free. A write counts from admission until its reply."""

    def __init__(self) -> None:
        self._writes: deque[tuple[Request, int]] = deque()
        self._bytes = 0
        self._answered_bytes = 0

    def add(self, request: Request, size_bytes: int) -> None:
        self._writes.append((request, size_bytes))
        self._bytes += size_bytes

    def recent_bytes(self) -> int:
        """Return the bytes of the writes in flight, and of those answered in this tick or the previous one."""
        return self._bytes + self._answered_bytes

    def open_bytes(self) -> int:
        """Return the total bytes of the writes in flight.

        An answered write still counts until all writes that were admitted before it are answered too.
        """
        while self._writes:
            oldest, size_bytes = self._writes[0]
            if oldest.is_open:
                break
            self._writes.popleft()
            self._bytes -= size_bytes
        return self._bytes

    def tick(self) -> None:
        self._writes = deque([(request, size_bytes) for request, size_bytes in self._writes if request.is_open])
        open_bytes = sum([size_bytes for _, size_bytes in self._writes])
        self._bytes, self._answered_bytes = open_bytes, self._bytes - open_bytes


class StoreBudget:
    """One node's state for enforcing the size limit of one store: its size, its writes in flight and its eviction."""

    def __init__(
        self,
        gauge: Gauge,
        locks: LockAllowance,
        rpcs: RpcTable,
        clock: Clock,
        engine: Engine,
        send: Callable[[m.BudgetReport], None],
    ) -> None:
        self.gauge = gauge
        self.locks = locks
        self.evictor: Evictor | None = None
        self.is_stopped = False
        self._rpcs = rpcs
        self._clock = clock
        self._send = send
        self._engine = engine
        self._meta_name = f"budget/{gauge.store.name}"
        """The metadata entry with the last limit that was checked, so that a restart does not make it look new."""
        self._growing = _InFlight()
        self._shrinking = _InFlight()
        self._tolerated_excess_bytes = -1
        """The extra bytes by which the store may exceed its size limit before writes wait, or -1 if not measured yet.

        This allowance keeps writes from waiting while the store shrinks to a lowered limit. It is the smallest excess
        that was measured since the settings changed.
        """
        self._sent = m.BudgetReport(
            gauge.store.name,
            m.BUDGET_BEHIND,
            [],
            growing_bytes=0,
            shrinking_bytes=0,
            leaving_bytes=0,
            unlisted_bytes=0,
            oldest=[],
        )
        self._sent_bytes = 0
        self._sent_s = -inf
        self._sent_led: set[int] = set()
        self._is_armed = self._is_polling = False
        self._checked_bytes_max = 0
        """The size limit for which `_check_new_budget` last ran, so that it warns only once for each limit."""
        self._lowered_from_bytes = 0
        self._lowered_s = -inf
        self._refused_bytes = 0
        self._refused_s = -inf

    def on_settings(self) -> None:
        """React to a change of the store's settings or of the ring.

        The next tick sends a budget report, and measures again how far the store is over its size limit.
        """
        self._tolerated_excess_bytes = -1
        self._sent_s = -inf

    def stop(self) -> None:
        """React to the removal of the store's size limit."""
        self.is_stopped = True
        self._engine.remove_meta(self._meta_name, sync=False, callback=None)

    # -- writes

    @property
    def ceiling_bytes(self) -> int:
        """The store size beyond which writes wait: the budget, plus a margin if the store evicts."""
        if self.evictor is None:
            return self.gauge.bytes_max
        margin_bytes = max(_MARGIN_BYTES_MIN, int(_MARGIN * self.gauge.bytes_max))
        return self.gauge.bytes_max + margin_bytes + max(0, self._tolerated_excess_bytes)

    def _growing_bytes(self) -> int:
        """Return the bytes that this node's writes in flight add to the store.

        If the store refuses writes when it is full, a write also counts for a short time after its reply, until the
        size reports include it. Such a store needs the extra caution because it cannot evict keys to undo an excess.
        """
        return self._growing.recent_bytes() if self.evictor is None else self._growing.open_bytes()

    def must_wait(self, size_bytes: int, growth_bytes: int) -> bool:
        """Return whether a write must wait for other writes to finish, because their outcome decides whether it fits.

        `size_bytes` is the store's size, and `growth_bytes` is what the write adds. `growth_bytes` is ignored if the
        store evicts, because eviction makes room only after the write.

        Other nodes report their writes in flight with a delay. Each is therefore assumed to have, on average, at least
        as many bytes in flight as this node.
        """
        reports = self.gauge.reports
        if self.evictor is None:
            size_bytes += growth_bytes
            if size_bytes > self.gauge.bytes_max:
                freed_bytes = self._shrinking.recent_bytes() + sum([each.report.shrinking_bytes for each in reports])
                return size_bytes - freed_bytes <= self.gauge.bytes_max
        own_bytes = self._growing_bytes()
        others_bytes = max((self.gauge.nodes - 1) * own_bytes, sum([each.report.growing_bytes for each in reports]))
        return size_bytes + own_bytes + others_bytes > self.ceiling_bytes

    def on_admitted(self, request: Request, growth_bytes: int) -> None:
        """Count an admitted write as in flight until it is answered. `growth_bytes` is negative if it frees space."""
        if growth_bytes > 0:
            self._growing.add(request, growth_bytes)
        elif self.evictor is None:
            self._shrinking.add(request, -growth_bytes)
        self.wake()

    def on_refused(self, growth_bytes: int) -> None:
        """Record for STATUS that a write of `growth_bytes` was refused because the store was full."""
        self._refused_bytes = growth_bytes
        self._refused_s = self._clock.monotonic_s()

    # -- reports and eviction

    def on_report(self, index: int, report: m.BudgetReport) -> None:
        """Handle the budget report of node `index`. Raises MessageError."""
        before_bytes = self.gauge.size_bytes()
        if self.gauge.on_report(index, report, self._clock.monotonic_s()):
            self._sent_s = -inf
        if (evictor := self.evictor) is not None:
            if self.gauge.size_bytes() > before_bytes:
                evictor.on_other_write()
            self.wake()

    def tick(self, now_s: float, *, is_behind: bool, is_cut_off: bool) -> None:
        """Update the store's size, evict keys if it is over its budget, and send a budget report if one is due.

        `is_behind` means that this node may have missed writes. `is_cut_off` means that it cannot reach a quorum.
        """
        gauge = self.gauge
        gauge.tick(now_s, is_behind=is_behind or is_cut_off)
        self._growing.tick()
        self._shrinking.tick()
        size_bytes = gauge.size_bytes()
        excess_bytes = max(0, size_bytes - gauge.bytes_max)
        if (
            self._tolerated_excess_bytes < 0
            or excess_bytes < self._tolerated_excess_bytes
            or is_behind
            or gauge.awaits_reports
        ):
            self._tolerated_excess_bytes = excess_bytes
        self._check_new_budget()
        if self.evictor is not None:
            self.evictor.tick(now_s)
        sent = self._sent
        has_changed = gauge.own_bytes != self._sent_bytes or bool(sent.growing_bytes or sent.shrinking_bytes)
        wait_s = REFRESH_S
        if gauge.state != sent.state or gauge.led is not self._sent_led:
            wait_s = 0.0
        elif (has_changed or (excess_bytes and self.evictor is not None)) and size_bytes > gauge.bytes_max // 2:
            wait_s = min(REFRESH_S, _MESSAGE_S * gauge.nodes)
        if now_s >= self._sent_s + wait_s or self._is_report_urgent():
            self._report()

    def wake(self) -> None:
        """Schedule a check in the next loop iteration, which evicts keys and reports the store's size if necessary.

        Several calls share one check.
        """
        if not self._is_armed:
            self._is_armed = True
            self._rpcs.pause(self._on_wake, 0.0)

    def _on_wake(self) -> None:
        self._is_armed = False
        if self.is_stopped or self._rpcs.is_stopped:
            return
        self._check_new_budget()
        if self.evictor is not None:
            self.evictor.evict()
        if self._is_report_urgent():
            self._report()
        # Other nodes' writes may wait for the reported ones, whose answers cause no event here.
        if self.evictor is not None and self._sent.growing_bytes and not self._is_polling:
            self._is_polling = True
            self._rpcs.pause(self._on_poll, POLL_S)

    def _on_poll(self) -> None:
        self._is_polling = False
        if self._growing_bytes() or self._is_report_urgent():
            self.wake()

    def _is_report_urgent(self) -> bool:
        gauge = self.gauge
        sent = self._sent
        room_bytes = gauge.bytes_max - gauge.size_bytes()
        changed_bytes = abs(gauge.own_bytes - self._sent_bytes) + abs(self._growing_bytes() - sent.growing_bytes)
        if gauge.nodes * changed_bytes > max(gauge.bytes_max // _PRECISION, abs(room_bytes) // 2):
            return True
        # A client that deletes a key from a full store may at once write another one through another node.
        shrinking_bytes = self._shrinking.recent_bytes()
        if shrinking_bytes <= 2 * sent.shrinking_bytes:
            return False
        room_bytes -= self._growing_bytes() + sum([each.report.growing_bytes for each in gauge.reports])
        return room_bytes < shrinking_bytes + gauge.bytes_max // _PRECISION

    def _report(self) -> None:
        gauge = self.gauge
        now_s = self._clock.monotonic_s()
        growing_bytes = self._growing_bytes()
        shrinking_bytes = self._shrinking.recent_bytes()
        report = m.BudgetReport(
            gauge.store.name,
            gauge.state,
            gauge.led_sizes(),
            growing_bytes,
            shrinking_bytes,
            leaving_bytes=0,
            unlisted_bytes=0,
            oldest=[],
        )
        if self.evictor is not None:
            self.evictor.offer(report, now_s)
        self._sent = report
        self._sent_bytes = gauge.own_bytes
        self._sent_s = now_s
        self._sent_led = gauge.led
        self._send(report)

    # -- status

    def _check_new_budget(self) -> None:
        """Log a warning, once for each size limit, if the store is already well above it. Call this before evicting."""
        gauge = self.gauge
        if self._checked_bytes_max == gauge.bytes_max or gauge.awaits_reports or gauge.state == m.BUDGET_BEHIND:
            return
        size_bytes = gauge.size_bytes()
        is_above = size_bytes > (1 + 2 * _MARGIN) * gauge.bytes_max
        if not is_above and gauge.state == m.BUDGET_COUNTING:
            return
        limit = str(gauge.bytes_max).encode()
        is_known = not self._checked_bytes_max and self._engine.load_meta(self._meta_name) == limit
        self._checked_bytes_max = gauge.bytes_max
        if is_known:
            return
        self._engine.put_meta(self._meta_name, limit, sync=False, callback=None)
        self._lowered_from_bytes = size_bytes if is_above else 0
        self._lowered_s = self._clock.monotonic_s()
        if is_above:
            _log.warning(
                "store %r holds %d bytes, which is more than its budget of bytes_max = %d, so it %s; if that is not"
                ' intended, raise bytes_max, which counts bytes unless it has a unit such as "512 MiB"',
                gauge.store.name,
                size_bytes,
                gauge.bytes_max,
                "refuses the writes that grow it" if self.evictor is None else "evicts the difference",
            )

    def stats(self, now_s: float) -> BudgetStatus:
        """Return the store's fields of STATUS."""
        size_bytes = self.gauge.size_bytes()
        bytes_max = self.gauge.bytes_max
        is_recent = now_s < self._refused_s + _REFUSING_S
        if self.evictor is None:
            is_refusing = size_bytes + (self._refused_bytes if is_recent else 1) > bytes_max
        else:
            is_refusing = is_recent and size_bytes > self.ceiling_bytes
        return {
            "bytes": size_bytes,
            "bytes_max": bytes_max,
            "when_full": self.gauge.store.when_full,
            "is_measured": self._checked_bytes_max == bytes_max,
            "is_refusing": is_refusing,
            "lowered_from_bytes": self._lowered_from_bytes if now_s < self._lowered_s + _LOWERED_S else 0,
        }
