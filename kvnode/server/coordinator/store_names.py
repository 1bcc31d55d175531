"""Lists the stores that have keys on this node, for a `Scan` that names no store.

Store names are derived from the rows, because a separate catalogue could become stale. A store therefore disappears as
soon as its last key is deleted or expires. Rows are ordered by partition, store and key, so a seek past the last
possible key of a store finds the next store. Listing stores therefore costs one seek of about 40 us per partition and
store. A few seeks run in each event-loop iteration, for one request at a time.
"""

from __future__ import annotations

import heapq
from collections import deque
from contextlib import closing
from functools import partial
from itertools import islice
from typing import Final

from kvnode.core.model.row_key import name_of, partition_prefix, store_of
from kvnode.server import messages as m
from kvnode.server.cluster.error_boundary import ErrorBoundary
from kvnode.server.coordinator.request import Request
from kvnode.server.replica.live_rows import LiveRows
from kvnode.server.replica.register_cache import Registers
from kvnode.server.runtime import Runtime

SEEKS: Final = 16
"""Maximum number of disk seeks in one event-loop iteration while listing stores."""
ROWS: Final = 64
"""Maximum number of deleted or expired rows that one seek examines while listing stores.

The listing then saves its position, and continues with a later seek.
"""


class _Listing:
    """The progress of one request for store names: a k-way merge over partitions, up to `limit` names."""

    def __init__(self, request: Request, scan: m.Scan) -> None:
        prefix = scan.prefix.encode()
        after = scan.after.encode()
        self.request = request
        self.end = prefix + b"\xff"  # names are UTF-8, which never contains this byte
        self.limit = scan.limit
        self.with_undecided = bool(scan.options & m.SCAN_UNDECIDED)
        self.names: list[bytes] = []
        self.known: set[bytes] = set()
        self.more = 0
        start = max(prefix, _after_store(after)) if after else prefix
        self.pending_seeks = [(partition_prefix(number), start) for number in sorted(set(scan.partitions))]
        """The partitions in which the next store name must still be found, as tuples of (partition, start key)."""
        self.heads: list[tuple[bytes, bytes]] = []
        """Heap of (next store name, partition) for the partitions whose next store has already been found."""

    def reply(self) -> None:
        """Reply with the names found."""
        names = [(name.decode(), b"") for name in self.names]
        self.request.reply(m.Page(self.request.number, names, self.more))

    def take(self) -> bool:
        """Move the smallest name from the heap to the result. Return False if there is none, or if the page is full."""
        if not self.heads:
            return False
        name, partition = heapq.heappop(self.heads)
        if not self.names or self.names[-1] != name:
            if len(self.names) == self.limit:
                self.more = 1
                return False
            self.names.append(name)
        self.pending_seeks.append((partition, _after_store(name)))
        return True


def _after_store(name: bytes) -> bytes:
    """Return a seek position after all keys of store `name` (prefix `name + 0x00`) and before later stores."""
    return name + b"\x01"


class StoreNames:
    """Lists the stores that have keys on this node."""

    def __init__(self, registers: Registers, runtime: Runtime, errors: ErrorBoundary) -> None:
        self._registers = registers
        self._runtime = runtime
        self._errors = errors
        self._open: deque[_Listing] = deque()  # bounded by the limit on requests in flight

    def submit(self, request: Request, scan: m.Scan) -> None:
        """Reply with a sorted page of the names of the stores that have a key in the scan's partitions."""
        self._open.append(_Listing(request, scan))
        if len(self._open) == 1:
            self._runtime.timers.call_soon(self._work)

    def _work(self) -> None:
        listing = self._open[0]
        self._errors.run(listing.request, partial(self._advance, listing))
        if not listing.request.is_open:
            self._open.popleft()
        if self._open:
            self._runtime.timers.call_soon(self._work)

    def _advance(self, listing: _Listing) -> None:
        reading = LiveRows(self._registers)
        for _ in range(SEEKS):
            if listing.pending_seeks:
                self._seek(reading, listing, *listing.pending_seeks.pop())
            elif not listing.take():
                reading.finish()
                listing.reply()
                return
        reading.finish()

    def _seek(self, reading: LiveRows, listing: _Listing, partition: bytes, start: bytes) -> None:
        """Find the next store in `partition` that has a readable key, and add it to `listing`.

        If `ROWS` rows contain no such key, save the position in `listing` so that a later call continues there.
        """
        now_ms = self._runtime.clock.wall_ms()
        key = b""
        with closing(reading.rows(partition + start, partition + listing.end)) as rows:
            for key, key_state in islice(rows, ROWS):
                name = store_of(key)
                is_there = name in listing.known or self._registers.scans.visible(key, key_state, now_ms)
                may_be = listing.with_undecided and self._registers.scans.may_hide(key, key_state)
                # A scan of the store's keys will find out whether a doubtful key exists.
                if is_there or may_be or self._registers.scans.needs_recovery(key, key_state):
                    listing.known.add(name)
                    heapq.heappush(listing.heads, (name, partition))
                    return
            if next(rows, None) is not None:
                listing.pending_seeks.append((partition, name_of(key) + b"\0"))
