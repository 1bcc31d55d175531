"""Which keys a node holds, page by page, and which stores.

Decides: how a page is put together, and how stores are found.  Leaves to others: the pages of other nodes (the client
asks each for the partitions that it is first for).  A page shows what this replica has now.

Stores: nothing is kept for them, so nothing can be wrong, and a store whose last key is deleted or expires is gone at
once.  Rows lie in the order of partition, store, key: a look behind the last possible key of a store finds the next
one, whatever the stores hold.  That makes one look for each partition and store in it, some 40 us each; only a store of
which nothing but deletes is left is walked through.  A few looks are taken in each turn of the event loop, for one
question at a time.
"""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import Callable, Generator
from functools import partial
from itertools import islice
from typing import Final

from kvclient.wire import messages as m
from kvnode.cluster.error_boundary import ErrorBoundary
from kvnode.cluster.peers import Link
from kvnode.cluster.rpc import MOVED_S, Rpc, RpcTable, Steps
from kvnode.config import Limits
from kvnode.coordinator.request import Request
from kvnode.coordinator.slow_requests import SlowRequestQueue
from kvnode.coordinator.strong.recovery import Recovery
from kvnode.replica.register_cache import Registers, held_bytes
from kvnode.runtime import Runtime

_PAGE_BYTES: Final = 1 << 20
"""A page with values ends after this much, so that a page always fits into a frame."""
_STEPS: Final = 1024
"""Work on one page: one for each row that is looked at, and one for every `_STEP_BYTES` of it.  Over 256 partitions
that is some 30 ms, a third of it for finding the beginnings."""
_STEP_BYTES: Final = 16 * 1024

_CAUGHT_UP_PART: Final = 0.25
"""Of its time a scan waits so long for what this node has missed, and as long again for the other owners."""
_IN_DOUBT: Final = (
    "too few replicas answer to say whether this node has everything, and a complete scan was asked for; start the"
    " other nodes (kvnode status shows them) and try again"
)
_ELSEWHERE: Final = "other nodes own some of these partitions by now"
"""Without rows of them a page would say that there are no keys."""
_NO_KEYS: Final[list[bytes]] = []
LOOKS: Final = 16
"""Of one turn."""
ROWS: Final = 64
"""Rows that one look may pass which show nothing."""


class Scans:
    """Answers SCAN."""

    def __init__(
        self, rpcs: RpcTable, registers: Registers, decisions: Recovery, questions: SlowRequestQueue,
        runtime: Runtime, limits: Limits, tell_ring: Callable[[Link], bool],
    ) -> None:  # fmt: skip
        """`tell_ring` sends a client the present ring unless it has that; False if it cannot."""
        self._tell_ring = tell_ring
        self._rpcs = rpcs
        self._view = rpcs.peers.view
        self._registers = registers
        self._decisions = decisions
        self._questions = questions
        self._defects = rpcs.errors
        self._clock = runtime.clock
        self._timeout_s = limits.timeout_s
        self._page_max = limits.scan_page_max
        self._stores = Stores(registers, runtime, self._defects)

    def scan(self, request: Request, scan: m.Scan) -> None:
        """Answer with one page of keys, in order, over the partitions asked for; of no store: with names of stores.

        The page ends after `_STEPS`, whatever it has found, with the key that it has reached.  Who does not understand
        that (SCAN_STEPS) is answered when something was found.  A restarted node gets first what it has missed (R65).
        """
        if not all(0 <= number < self._view.partitions for number in scan.partitions):
            request.fail("invalid-request", f"partitions are numbers from 0 to {self._view.partitions - 1}")
            return
        if "\0" in scan.store:  # else it would be a part of another store
            request.fail("invalid-request", f"{scan.store!r:.80} is no name of a store")
            return
        if not 0 < scan.limit <= self._page_max:
            text = f"the limit is {scan.limit}; allowed: 1 to {self._page_max} (scan_page_max)"
            request.fail("invalid-request", text)
            return
        go_on = partial(self._defects.run, request, partial(self._scan, request, scan))
        self._decisions.when_caught_up(request.started_s + _CAUGHT_UP_PART * self._timeout_s, go_on)

    def _scan(self, request: Request, scan: m.Scan) -> None:
        if scan.options & m.SCAN_COMPLETE:
            rpc = self._rpcs.begin(request)
            rpc.run(self._confirm_ring(rpc, request, scan))
        else:
            self._look(request, scan)

    def _confirm_ring(self, rpc: Rpc, request: Request, scan: m.Scan) -> Steps:
        """Go on once so many owners say that they go by this node's ring that no later one has taken a write [J18]."""
        view, until_s = self._view, self._clock.monotonic_s() + _CAUGHT_UP_PART * self._timeout_s
        while self._check_serves(request, scan):
            placements = [view.of_partition(scan.store, number) for number in set(scan.partitions)]
            others = tuple(sorted({index for placement in placements for index in placement.others}))
            lacking = {placement.voters for placement in placements}
            agreeing, silent, is_changing = view.local_bit, len(others), False
            rpc.epoch = view.membership.number
            rpc.send(others, until_s, m.ReadMany, _NO_KEYS)  # answered in this epoch alone (R40)
            while (lacking := {voters for voters in lacking if not voters.can_scan(agreeing)}) and silent:
                index, answer = yield
                silent -= 1
                if isinstance(answer, m.Digests):
                    agreeing |= 1 << index
                is_changing = is_changing or rpc.has_moved(answer)
            if not lacking and view.is_active:
                self._questions.ask(request, partial(self._look, request, scan))
                return
            is_cut_off = bool([voters for voters in lacking if not voters.old.can_scan(agreeing)]) and not is_changing
            if is_cut_off or self._clock.monotonic_s() >= until_s:
                request.fail("quorum-unreachable", _IN_DOUBT)
                return
            yield MOVED_S

    def _look(self, request: Request, scan: m.Scan) -> None:
        if scan.store:
            self._make_page(request, scan, frozenset())
        elif self._check_serves(request, scan):
            self._stores.ask(request, scan)

    def _check_serves(self, request: Request, scan: m.Scan) -> bool:
        """Return whether this node has the rows of all partitions that are asked for; refuse the request if not."""
        is_told = self._tell_ring(request.link)  # the ring says how many replicas the client must read [J18]
        if is_told and all(self._view.of_partition(scan.store, number).is_local for number in scan.partitions):
            return True
        request.fail("quorum-unreachable", _ELSEWHERE)
        return False

    def _make_page(self, request: Request, scan: m.Scan, told: frozenset[bytes]) -> None:
        """Make a page.  If keys in doubt are met the others are asked for them, and it is made anew; of what is `told`
        nobody can say more (R65)."""
        if not self._check_serves(request, scan):
            return
        with_values = scan.options & m.SCAN_VALUES
        doubtful: list[bytes] = []
        streams = [self._keys(number, scan, doubtful) for number in sorted(set(scan.partitions))]
        page: list[tuple[str, bytes]] = []
        size, steps, more, reached = 0, 0, m.NO_MORE, b""
        for key, body, row_bytes in heapq.merge(*streams, key=lambda row: row[0]):
            if len(page) == scan.limit or size > _PAGE_BYTES:
                more = m.MORE
                break
            if steps >= _STEPS:
                more = m.MORE_AFTER_CURSOR
                break
            steps += 1 + row_bytes // _STEP_BYTES
            reached = key
            if body is not None:
                page.append((key.decode(), body if with_values else b""))
                size += len(key) + (len(body) if with_values else 0)
        for stream in streams:
            stream.close()
        if fresh := frozenset(doubtful) - told:
            self._learn(request, scan, fresh, told)
            return
        if more == m.MORE_AFTER_CURSOR:
            if scan.options & m.SCAN_STEPS:
                page.append((reached.decode(), b""))
            elif page:
                more = m.MORE
            else:
                scan.after = reached.decode()
                self._questions.ask(request, partial(self._make_page, request, scan, told))
                return
        request.reply(m.Page(request.number, page, more))

    def _learn(self, request: Request, scan: m.Scan, keys: frozenset[bytes], told: frozenset[bytes]) -> None:
        def on_told(are_known: bool) -> None:
            if are_known or not scan.options & m.SCAN_COMPLETE:
                again = partial(self._questions.ask, request, partial(self._make_page, request, scan, told | keys))
                self._defects.run(request, again)
            else:
                request.fail("quorum-unreachable", _IN_DOUBT)

        self._decisions.learn_all(keys, request.started_s + self._timeout_s, on_told)

    def _keys(
        self, partition: int, scan: m.Scan, doubtful: list[bytes]
    ) -> Generator[tuple[bytes, bytes | None, int], None, None]:
        """Yield the keys of one partition that a scan asks for, each with the body that it shows (None: it is absent;
        empty: see SCAN_UNDECIDED) and the size of its row; note those in doubt."""
        prefix, after, with_undecided = scan.prefix.encode(), scan.after.encode(), scan.options & m.SCAN_UNDECIDED
        base = partition.to_bytes(2, "big") + scan.store.encode() + b"\0"
        start = base + (after + b"\0" if after >= prefix and after else prefix)
        now_ms = self._clock.wall_ms()
        rows = self._registers.rows(start, base + prefix + b"\xff" * 8)
        try:
            for row_key, image in rows:
                if self._registers.is_in_doubt(row_key, image):
                    doubtful.append(row_key)
                if with_undecided and self._registers.may_hide(row_key, image):
                    body: bytes | None = b""
                else:
                    body = self._registers.visible(row_key, image, now_ms) or None
                yield row_key[len(base) :], body, held_bytes(image)
        finally:
            rows.close()


class _Names:
    """The first `limit` names after `after`, over some partitions; what it has found so far."""

    __slots__ = ("end", "heads", "known", "limit", "more", "names", "request", "todo", "with_undecided")

    def __init__(self, request: Request, scan: m.Scan) -> None:
        prefix, after = scan.prefix.encode(), scan.after.encode()
        self.request = request
        self.end = prefix + b"\xff"  # a name is UTF-8, which has no such byte
        self.limit = scan.limit
        self.with_undecided = bool(scan.options & m.SCAN_UNDECIDED)
        self.names: list[bytes] = []
        self.known: set[bytes] = set()
        self.more = 0
        start = max(prefix, _behind(after)) if after else prefix
        self.todo = [(number.to_bytes(2, "big"), start) for number in sorted(set(scan.partitions))]
        """Partitions, and from where on each is to be looked through."""
        self.heads: list[tuple[bytes, bytes]] = []
        """The next name of the other partitions, each with its partition."""

    def answer(self) -> None:
        """Answer with what was found."""
        names = [(name.decode(), b"") for name in self.names]
        self.request.reply(m.Page(self.request.number, names, self.more))

    def take(self) -> bool:
        """Take the least name of all partitions; return False if that was all."""
        if not self.heads:
            return False
        name, partition = heapq.heappop(self.heads)
        if not self.names or self.names[-1] != name:
            if len(self.names) == self.limit:
                self.more = 1
                return False
            self.names.append(name)
        self.todo.append((partition, _behind(name)))
        return True


def _behind(name: bytes) -> bytes:
    """Return what no key of a store reaches, and every later store does: names end with a zero byte."""
    return name + b"\x01"


class Stores:
    """Answers who asks for them."""

    def __init__(self, registers: Registers, runtime: Runtime, defects: ErrorBoundary) -> None:
        self._registers = registers
        self._runtime = runtime
        self._defects = defects
        self._open: deque[_Names] = deque()  # each is a request in flight, of which there is a greatest number

    def ask(self, request: Request, scan: m.Scan) -> None:
        """Answer with a PAGE of names, in order, of stores with a key in the partitions of a scan."""
        self._open.append(_Names(request, scan))
        if len(self._open) == 1:
            self._runtime.timers.call_soon(self._work)

    def _work(self) -> None:
        question = self._open[0]
        self._defects.run(question.request, partial(self._advance, question))
        if not question.request.is_open:
            self._open.popleft()
        if self._open:
            self._runtime.timers.call_soon(self._work)

    def _advance(self, question: _Names) -> None:
        for _ in range(LOOKS):
            if question.todo:
                self._look(question, *question.todo.pop())
            elif not question.take():
                question.answer()
                return

    def _look(self, question: _Names, partition: bytes, start: bytes) -> None:
        """Find the next store of a partition of which something can be read, or how far that was looked for."""
        now_ms = self._runtime.clock.wall_ms()
        rows = self._registers.rows(partition + start, partition + question.end)
        key = b""
        try:
            for key, image in islice(rows, ROWS):
                name = key[2 : key.index(b"\0", 2)]
                is_there = name in question.known or self._registers.visible(key, image, now_ms)
                may_be = question.with_undecided and self._registers.may_hide(key, image)
                if is_there or may_be or self._registers.is_in_doubt(key, image):  # a scan will find out
                    question.known.add(name)
                    heapq.heappush(question.heads, (name, partition))
                    return
            if next(rows, None) is not None:
                question.todo.append((partition, key[2:] + b"\0"))
        finally:
            rows.close()
