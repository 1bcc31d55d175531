"""Handles `Scan` requests: checks that this node may answer, and replies with a page of keys, a count or store names.

`page`, `count` and `store_names` read the rows.

A page reflects the current state of the local replica. The client sends each partition's scan to that partition's first
replica, and merges the pages. Long runs of deleted keys are skipped without being read (R96).
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from kvclient.wire import codes
from kvnode.config import Limits
from kvnode.core.marks import mark
from kvnode.server import messages as m
from kvnode.server.cluster.peers import Link
from kvnode.server.cluster.rpc import MOVED_S, NEXT_REPLY, Rpc, RpcTable, Steps, sleep
from kvnode.server.cluster.view import Placement
from kvnode.server.coordinator import ring_check
from kvnode.server.coordinator.count import count_keys
from kvnode.server.coordinator.eventual.lww import Eventual
from kvnode.server.coordinator.page import PageReader
from kvnode.server.coordinator.partition_sets import PartitionSets
from kvnode.server.coordinator.request import Request, RequestHandlers
from kvnode.server.coordinator.scheduling.backlog import Backlog
from kvnode.server.coordinator.store_names import StoreNames
from kvnode.server.coordinator.strong.recovery import Recovery
from kvnode.server.replica.live_rows import LiveRows
from kvnode.server.replica.register_cache import Registers
from kvnode.server.runtime import Runtime

_CAUGHT_UP_PART: Final = 0.25
"""Maximum fraction of a scan's timeout that is spent waiting for this node to receive the writes that it missed.

The same limit applies to the wait for other replicas to confirm that this node's ring is current.
"""
_NOT_CONFIRMED: Final = (
    "no quorum: a complete scan needs more replicas to confirm that this node is up to date; start the"
    " nodes that are down (see `kvnode status`) and retry"
)
_ELSEWHERE: Final = "some of these partitions have moved to other nodes; retry the scan"
"""Error text for a scan of partitions that this node no longer replicates.

An empty page would wrongly say that they have no keys.
"""
_NO_KEYS: Final[list[tuple[bytes]]] = []


class Scans:
    """Handles SCAN requests."""

    def __init__(
        self, rpcs: RpcTable, registers: Registers, recovery: Recovery, backlog: Backlog,
        runtime: Runtime, limits: Limits, send_ring: Callable[[Link], bool], eventual: Eventual,
    ) -> None:  # fmt: skip
        """Create the handler for SCAN requests.

        The callback `send_ring` sends the current ring to a client that lacks it. It returns False if sending fails.
        """
        self._send_ring = send_ring
        self._eventual = eventual
        self._rpcs = rpcs
        self._view = rpcs.peers.view
        self._partitions = PartitionSets(self._view)
        self._registers = registers
        self._recovery = recovery
        self._backlog = backlog
        self._errors = rpcs.errors
        self._clock = runtime.clock
        self._timeout_s = limits.timeout_s
        self._page_max = limits.scan_page_max
        self._store_names = StoreNames(registers, runtime, self._errors)

    def requests(self) -> RequestHandlers:
        """Return the handler of `Scan`."""
        return {m.Scan: self._queue}

    def _queue(self, request: Request, scan: m.Scan) -> None:
        request.sample_weight = 1
        self._backlog.take_slow(request, partial(self.scan, request, scan), is_short=bool(scan.store))

    def scan(self, request: Request, scan: m.Scan) -> None:
        """Reply with one sorted page of keys from the requested partitions. If `scan.store` is empty, list store names.

        The work for one page is limited. A page that reaches the limit is sent even if it is empty, and carries the
        last examined key as a cursor. A restarted node first waits to receive the writes that it missed (R65).
        """
        if not self._partitions.resolve(scan):
            request.fail(codes.INVALID_REQUEST, f"partition numbers must be 0 to {self._view.partitions - 1}")
            return
        if "\0" in scan.store:  # it would match keys of another store
            request.fail(codes.INVALID_REQUEST, f"invalid store name {scan.store!r:.80}")
            return
        if not 0 < scan.limit <= self._page_max:
            text = f"limit must be 1 to {self._page_max} (scan_page_max), got {scan.limit}"
            request.fail(codes.INVALID_REQUEST, text)
            return
        if (scan.before or scan.options & m.SCAN_REVERSE) and (scan.options & m.SCAN_COUNT or not scan.store):
            request.fail(codes.INVALID_REQUEST, "only a listing of keys can have an upper bound or be reversed")
            return
        if scan.store in self._view.tagged:
            request.statistics.sample_tag(f"{scan.store}\0{scan.prefix}".encode(), 1)
        resume = partial(self._errors.run, request, partial(self._scan, request, scan))
        self._recovery.when_caught_up(request.started_s + _CAUGHT_UP_PART * self._timeout_s, resume)

    def _scan(self, request: Request, scan: m.Scan) -> None:
        if scan.options & m.SCAN_COMPLETE and not self._is_confirmed_by_client(scan):
            rpc = self._rpcs.begin(request)
            rpc.run(self._confirm_ring(rpc, request, scan))
        elif self._view.membership.is_joint and (leaving := self._leaving(scan)):
            resume = partial(self._backlog.take_slow, request, partial(self._read, request, scan))
            ring_check.check(self._rpcs, request, leaving, self._timeout_s, resume)
        else:
            self._read(request, scan)

    def _leaving(self, scan: m.Scan) -> list[Placement]:
        """Return the placements for which this node must check its ring before it lists them (R41)."""
        placements = self._view.of_store(scan.store)
        return [placements[number] for number in scan.partitions if ring_check.is_due(self._view, placements[number])]

    def _is_confirmed_by_client(self, scan: m.Scan) -> bool:
        """Return whether this node can skip asking other nodes to confirm its ring before it serves `scan` (R164).

        It can if the client uses the same ring and no change is in progress. The client collects replies from a quorum
        of each partition, and those replies confirm the ring just as well.
        """
        view = self._view
        is_stable = view.is_active and not view.membership.is_joint and not view.is_fenced(scan.store)
        return is_stable and scan.epoch == view.epoch

    def _confirm_ring(self, rpc: Rpc, request: Request, scan: m.Scan) -> Steps:
        """Ask the other replicas whether they use this node's ring, and continue the scan once enough confirm it.

        Their replies prove that no write has completed in a newer ring (J18 in docs/development/correctness.md).
        """
        view = self._view
        until_s = self._clock.monotonic_s() + _CAUGHT_UP_PART * self._timeout_s
        while self._check_serves(request, scan):
            placements = view.of_store(scan.store)
            others_by_voters = {placements[number].voters: placements[number].others for number in scan.partitions}
            others = tuple(sorted({index for indexes in others_by_voters.values() for index in indexes}))
            lacking = set(others_by_voters)
            agreeing = view.local_bit
            outstanding = len(others)
            is_changing = False
            rpc.epoch = view.membership.number
            rpc.send(others, until_s, m.ReadBatch, _NO_KEYS)  # only nodes in this epoch reply (R40)
            while (lacking := {voters for voters in lacking if not voters.can_scan(agreeing)}) and outstanding:
                index, reply = yield NEXT_REPLY
                outstanding -= 1
                if isinstance(reply, m.BatchReply):
                    agreeing |= 1 << index
                is_changing = is_changing or rpc.ring_changed(reply)
            if not lacking and view.is_active and not view.is_fenced(scan.store):
                self._backlog.take_slow(request, partial(self._read, request, scan))
                return
            is_cut_off = bool([voters for voters in lacking if not voters.old.can_scan(agreeing)]) and not is_changing
            if is_cut_off or self._clock.monotonic_s() >= until_s:
                mark("scan-ring-unconfirmed")
                request.fail(codes.QUORUM_UNREACHABLE, _NOT_CONFIRMED)
                return
            mark("scan-waits-for-ring")
            yield from sleep(MOVED_S)

    def _check_serves(self, request: Request, scan: m.Scan) -> bool:
        """Return whether this node replicates all requested partitions. If it does not, fail the request."""
        has_ring = self._send_ring(request.link)  # the client needs the ring to know how many replicas to read [J18]
        if has_ring and self._partitions.are_local(scan):
            return True
        mark("scan-at-former-replica")
        request.fail(codes.QUORUM_UNREACHABLE, _ELSEWHERE)
        return False

    def _read(self, request: Request, scan: m.Scan, attempted: frozenset[bytes] = frozenset(), pauses: int = 0) -> None:
        """Read the rows. A scan returns here after each wait, because this node may have lost its partitions."""
        if not self._check_serves(request, scan):
            return
        if not scan.store:
            self._store_names.submit(request, scan)
        elif scan.options & m.SCAN_COUNT:
            self._count(request, scan, attempted)
        else:
            self._make_page(request, scan, attempted, pauses)

    def _make_page(self, request: Request, scan: m.Scan, attempted: frozenset[bytes], pauses: int) -> None:
        """Build a page and reply with it.

        The local state of some keys may be stale, for example after a restart. Those keys are checked with the other
        replicas, and the page is then built again. The keys in `attempted` have already been checked, and are not
        retried (R65). `pauses` counts the attempts that found only where large rows are (R192).
        """
        reader = PageReader(self._registers, scan, self._clock.wall_ms(), pauses < len(scan.partitions))
        more = reader.read()
        page = reader.rows
        if more and not reader.reached:
            self._backlog.take_slow(request, partial(self._read, request, scan, attempted, pauses + 1))
            return
        if reader.unrecovered and (fresh := frozenset(reader.unrecovered) - attempted):
            mark("scan-waits-for-recovery")
            self._recover(request, scan, fresh, attempted)
            return
        if scan.options & m.SCAN_TIMESTAMPS:
            page = [(listed, self._stamp(f"{scan.store}\0{listed}".encode())) for listed, _ in page]
        if more == m.MORE_AFTER_CURSOR:
            page.append((reader.reached, b""))
        request.reply(m.Page(request.number, page, more))

    def _stamp(self, name: bytes) -> bytes:
        """Return a stamp for an eventual write of the key `name`, or empty bytes if none can be issued now."""
        return self._eventual.stamp_if_clear(self._view.of(name).prefix + name)

    def _count(self, request: Request, scan: m.Scan, attempted: frozenset[bytes]) -> None:
        """Reply with the number of keys that `scan` selects, up to the work limit (R107).

        Keys whose local state may be stale, as after a restart, are first checked with the other replicas. The keys in
        `attempted` have already been checked, and are not retried.
        """
        unrecovered: list[bytes] = []
        has_locks = self._view.of_partition(scan.store, 0).store.type == "value"
        reading = LiveRows(self._registers)
        now_ms = self._clock.wall_ms()
        count = count_keys(self._registers, reading, scan, now_ms, has_locks, unrecovered, may_decline=True)
        reading.finish()
        if fresh := frozenset(unrecovered) - attempted:
            mark("count-waits-for-recovery")
            self._recover(request, scan, fresh, attempted)
        elif count.undecided:
            mark("count-finds-undecided-key")
            request.reply(m.CountedInPart(request.number, count.keys, count.finished, count.after, count.undecided))
        else:
            request.reply(m.Counted(request.number, count.keys, count.finished, count.after))

    def _recover(self, request: Request, scan: m.Scan, keys: frozenset[bytes], attempted: frozenset[bytes]) -> None:
        def on_recovered(are_known: bool) -> None:
            if are_known or not scan.options & m.SCAN_COMPLETE:
                again = partial(self._backlog.take_slow, request, partial(self._read, request, scan, attempted | keys))
                self._errors.run(request, again)
            else:
                mark("scan-recovery-fails")
                request.fail(codes.QUORUM_UNREACHABLE, _NOT_CONFIRMED)

        self._recovery.learn_all(sorted(keys), request.started_s + self._timeout_s, on_recovered)
