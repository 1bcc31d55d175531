"""The registers in memory: a bounded cache over the engine's rows.

Decides: which rows stay decoded, and what must be kept of one that leaves.  Leaves to others: the rules of a register.

Bounds: `registers_max` rows and `register_bytes_max` bytes.  A row leaves by second chance (used again since it was
loaded or last passed), never while it has rows on their way to disk.  What leaves takes nothing with it that matters:
- a commit that is only in memory is written first (it need not be synced: R12).  Commits are written after
  `_UNWRITTEN_S`, and from `_UNWRITTEN_MAX` on, oldest first and many at a time, so that it is writers who pay for them
  and not whoever reads next; a key that is written again before that never needs it, for its next row carries the
  commit.  What is not written when the node is killed is in doubt afterwards (R65);
- a promise that no row carries is folded into `promise_base` of its partition, which every row loaded later starts
  from; promising more than was asked can only refuse (R11).
"""

from __future__ import annotations

import heapq
from collections import OrderedDict
from collections.abc import Callable, Generator
from contextlib import closing
from itertools import islice
from math import inf
from operator import itemgetter
from typing import Final

from kvclient.wire.messages import MessageError
from kvclient.wire.values import (
    BALLOT_BYTES,
    BODY_HEADER_BYTES,
    EMPTY_CRDT,
    NO_BALLOT,
    Ballot,
    body_expires_ms,
    body_is_absent,
)
from kvnode.config import Limits
from kvnode.core.model.dedup import has_write_intent
from kvnode.core.model.record import EMPTY_KEY_STATE, KeyState, Record
from kvnode.core.paxos.register import Register, Verdict, make_digest, visible_body
from kvnode.storage.engine import Engine

MISSED: Final = Ballot(b"\xff" * BALLOT_BYTES)
"""Above every ballot: stands for whatever may have been chosen while this node was down."""
_NOTHING: Final = "nothing"
"""A meta value that never is."""
_FLOORS: Final = "floor/"
"""Meta values: the floor of a partition, by its number."""
_EVICT_STEPS_MAX: Final = 8
"""Rows looked at per load: the cache may stand over its bound for a moment, but no request pays for a full pass."""
_UNWRITTEN_MAX: Final = 16_384
"""Commits that are only in memory: a row for each of them is what a shutdown has to write."""
_UNWRITTEN_S: Final = 2.0
"""How long a commit may be in memory only."""
_SWEPT_MAX: Final = 16
"""Of these written in one sweep, if they are small: 300 a second, at 20 us of processor time each, so that a busy node
hardly notices.  What is left when it is killed costs one question."""
_SWEPT_BYTES: Final = 256 * 1024
_WRITTEN_TOGETHER: Final = 64
"""Rows written when there are more: half a millisecond of one turn."""
_ROW_OVERHEAD_BYTES: Final = 600
"""Python objects of one decoded row, measured with `sys.getsizeof` over an accepted and a committed record."""


OnChange = Callable[[bytes, KeyState, KeyState], None]
"""Is called with a row key, and what this node knew and knows of it."""


class Undecided:
    """The proposals that this node has accepted and does not know to be chosen: row key -> since when the latest is
    here, in the order in which the keys came.

    One dictionary operation per accept and one per commit is all that requests pay for it.  Beyond `keys_max` keys an
    accept is not noted, and the walk over all rows finds it if it stays undecided.
    """

    __slots__ = ("_keys_max", "_since_s", "now_s", "overflowed")

    def __init__(self, keys_max: int) -> None:
        self._keys_max = keys_max
        self._since_s: dict[bytes, float] = {}
        self.now_s = 0.0
        """The monotonic clock as of the last sweep: precise enough, and costs requests nothing."""
        self.overflowed = 0
        """Accepts that were not noted."""

    def __len__(self) -> int:
        return len(self._since_s)

    def __contains__(self, key: bytes) -> bool:
        """Return whether a key's proposal is young."""
        return self._since_s.get(key, -inf) > -inf

    def note(self, key: bytes) -> None:
        """Note that a proposal was accepted."""
        if len(self._since_s) < self._keys_max:
            self._since_s[key] = self.now_s
        else:
            self.overflowed += 1

    def hurry(self, key: bytes) -> None:
        """Let a proposal that stands in somebody's way be the next that is looked into, unless it is young."""
        if key not in self._since_s and len(self._since_s) < self._keys_max:
            self._since_s[key] = -inf

    def forget(self, key: bytes) -> None:
        """Note that the key's proposal is decided."""
        self._since_s.pop(key, None)

    def oldest(self, before_s: float, count: int) -> list[bytes]:
        """Take out and return the keys, of the `count` noted first, whose proposal was accepted before `before_s`."""
        first = list(islice(self._since_s.items(), count))
        old = [key for key, since_s in first if since_s < before_s]
        for key in old:
            del self._since_s[key]
        return old


class CachedRegister(Register):
    """A register with what the cache notes of it."""

    __slots__ = ("dirty_s", "is_dirty", "is_used", "key", "needs_recovery", "size_bytes")

    def __init__(self, key: bytes, image: KeyState, promised: Ballot, floor: Ballot) -> None:
        Register.__init__(self, image, promised, floor)
        self.key = key
        self.is_used = False
        self.is_dirty = False
        """True while it has a commit that no row carries."""
        self.dirty_s = 0.0
        """Since when."""
        self.needs_recovery = image.accepted_ballot
        """Unless this is empty the key is in doubt (R65): a proposal that its row held when it was read, which may have
        been chosen, and shown, before this node was killed; or MISSED."""
        self.size_bytes = _size_bytes(image)


class Registers:
    """Row key -> Register, loaded on demand."""

    def __init__(
        self,
        engine: Engine,
        is_row_key: Callable[[bytes], bool],
        limits: Limits,
        restart_promise: Ballot,
    ) -> None:
        """`is_row_key` says whether a key may name a row: another node may send anything."""
        self._engine = engine
        self.is_row_key = is_row_key
        self.owns: Callable[[bytes], bool] = lambda key: True
        """Whether this node is an owner of a key, or is to be one."""
        self._registers_max = limits.registers_max
        self._register_bytes_max = limits.register_bytes_max
        self._cache: OrderedDict[bytes, CachedRegister] = OrderedDict()  # a plain dict finds its first key in O(n)
        self._total_bytes = 0
        self._dirty: OrderedDict[bytes, CachedRegister] = OrderedDict()
        """Those with a commit that no row carries, the oldest such commit first."""
        self._rowless: dict[bytes, set[bytes]] = {}
        """By partition, keys that became known to be chosen before this node's disk had any row of them."""
        self._restart_promise = restart_promise
        self.promise_base: dict[bytes, Ballot] = {}
        self.listeners: list[OnChange] = []
        """Hear of every change of a committed record, an overlay or `settled`, at once: its row may not be on disk yet.
        That a purged key is removed is no change (R38)."""
        self.floors = {_partition_of(name): Ballot(floor) for name, floor in engine.scan_meta(_FLOORS)}
        """The floor of each partition that has one (R36), as it is on disk or on its way there."""
        self.behind = 0
        """Nodes, as bits, that may still owe this one what it missed before it was started."""
        self.has_missed = False
        """True: there was no room here for something that nobody will send again by himself."""
        self.undecided = Undecided(limits.undecided_max)

    def get(self, key: bytes) -> CachedRegister:
        """Return the register of a row key.  Raises DamagedRow, and MessageError for what is no row key."""
        register = self._cache.get(key)
        if register is None:
            return self._load(key)
        register.is_used = True
        return register

    def peek(self, key: bytes) -> CachedRegister | None:
        """Return the register if it is in memory, without using it."""
        return self._cache.get(key)

    def known(self, key: bytes) -> KeyState:
        """Return what this node knows of a key, without keeping it in memory.  Raises DamagedRow."""
        register = self._cache.get(key)
        return register.latest if register is not None else self._engine.load(key) or EMPTY_KEY_STATE

    def durable(self, key: bytes) -> KeyState:
        """Return what this node shows of a key (R6), without keeping it in memory.  Raises DamagedRow."""
        register = self._cache.get(key)
        return register.durable if register is not None else self._engine.load(key) or EMPTY_KEY_STATE

    def is_in_doubt(self, key: bytes, stored: KeyState) -> bool:
        """Return whether a key whose row holds `stored` may have shown something else before this node was killed
        (R65)."""
        register = self._cache.get(key)
        return bool(stored.accepted_ballot if register is None else register.needs_recovery)

    def may_hide(self, key: bytes, stored: KeyState) -> bool:
        """Return whether a key whose row holds `stored` may have an acknowledged write that it does not show (R71): in
        a proposal, in an intent, or among operations that merge and add up to nothing here."""
        register = self._cache.get(key)
        image = stored if register is None else register.durable
        overlay, tag_at = image.overlay, 1 + BODY_HEADER_BYTES
        if image.accepted_ballot or has_write_intent(image):
            return True
        return len(overlay) > tag_at and overlay[tag_at] >= EMPTY_CRDT

    def visible(self, key: bytes, stored: KeyState, now_ms: int) -> bytes:
        """Return the body that a reader sees of a key (R8) whose row holds `stored`; empty if it is absent.

        Memory is ahead of the rows on disk.
        """
        register = self._cache.get(key)
        body = visible_body(stored if register is None else register.durable)
        if body_is_absent(body) or 0 < body_expires_ms(body) <= now_ms:
            return b""
        return body

    def rows(self, start: bytes, end: bytes) -> Generator[tuple[bytes, KeyState], None, None]:
        """Yield the rows with start <= key < end, all of one partition, in key order, like `Engine.scan`.

        A key that two other disks have made chosen before this one had its first row is among them, with an empty
        image: who lists keys sees what he has just written, as who reads it does.
        """
        scan = self._engine.scan(start, end)
        rowless = self._rowless.get(start[:2])
        return scan if rowless is None else _with(scan, [key for key in sorted(rowless) if start <= key < end])

    def some_rows(
        self, start: bytes, end: bytes, rows_max: int, bytes_max: int, *, durable_only: bool = False
    ) -> tuple[list[tuple[bytes, KeyState]], bool]:
        """Return the next rows with start <= key < end, and whether they are the last: so many at most, and none after
        so many bytes of records and entries.

        Each is what this node knows, or shows (R6): memory is ahead of the rows on disk.  A key without a row there is
        not met.  Raises DamagedRow.
        """
        rows: list[tuple[bytes, KeyState]] = []
        size_bytes = 0
        with closing(self._engine.scan(start, end)) as scan:
            for key, image in scan:
                size_bytes += held_bytes(image)  # a killed node has values that were accepted only
                register = self._cache.get(key)
                if register is not None:
                    image = register.durable if durable_only else register.latest
                rows.append((key, image))
                if len(rows) == rows_max or size_bytes > bytes_max:
                    return rows, False
        return rows, True

    def _load(self, key: bytes) -> CachedRegister:
        if not self.is_row_key(key):
            raise MessageError(f"a key of {len(key)} bytes is not the partition and name of any key")
        promised = self._restart_promise
        if self.promise_base:
            promised = max(promised, self.promise_base.get(key[:2], NO_BALLOT))
        floor = self.floors.get(key[:2], NO_BALLOT)
        register = CachedRegister(key, self._engine.load(key) or EMPTY_KEY_STATE, promised, floor)
        if self.behind:
            register.needs_recovery = MISSED
        self._total_bytes += register.size_bytes
        self._evict()  # before it is in the cache itself: its caller is about to use it
        self._cache[key] = register
        return register

    def commit(self, key: bytes, ballot: Ballot, record: Record) -> tuple[Register, Verdict]:
        """Mark a chosen ballot, in memory: no row need carry it before the key's next one (R12).

        A record that this replica did not hold is written, unsynced: scans go over rows, and a repair should last.
        Of a key that this node owns no more it takes none: nobody would ever remove it (R43).
        """
        register = self.get(key)
        before = register.latest
        was_held = before.accepted_ballot == ballot
        if not was_held and ballot > before.committed_ballot and not self.owns(key):
            return register, Verdict.REPEAT
        verdict = register.commit(ballot, record)
        if verdict is Verdict.DONE:
            self.notify(key, before, register.latest)
            self.undecided.forget(key)
            if register.needs_recovery and register.needs_recovery <= ballot:
                register.needs_recovery = NO_BALLOT
            if not register.is_dirty:
                register.is_dirty = True
                register.dirty_s = self.undecided.now_s
                self._dirty[key] = register
            if not was_held:
                self._write(register)
            elif len(self._dirty) > _UNWRITTEN_MAX:
                self._write_oldest(_WRITTEN_TOGETHER)
            if not before.committed_ballot and register.pins:
                self._rowless.setdefault(key[:2], set()).add(key)
        return register, verdict

    def notify(self, key: bytes, before: KeyState, after: KeyState) -> None:
        """Tell the listeners of a change."""
        for listener in self.listeners:
            listener(key, before, after)

    def digest(self, register: Register) -> bytes:
        """Return the digest of what a register shows, from its cache."""
        if not register.digest:
            register.digest = make_digest(register.durable, register.floor)
        return register.digest

    def on_put(self, register: CachedRegister) -> None:
        """Note that a row with everything that the register has is on its way."""
        register.pins += 1
        if register.is_dirty:
            register.is_dirty = False
            del self._dirty[register.key]
        size_bytes = _size_bytes(register.latest)
        self._total_bytes += size_bytes - register.size_bytes
        register.size_bytes = size_bytes

    def promise_all(self, base: Ballot) -> None:
        """Count every key as promised up to `base` (R42)."""
        self._restart_promise = max(self._restart_promise, base)
        for register in self._cache.values():
            register.promised = max(register.promised, base)

    def promised(self) -> Ballot:
        """Return a ballot that is not below any promise which no row carries."""
        cached = max([register.promised for register in self._cache.values()], default=NO_BALLOT)
        return max(self._restart_promise, cached, *self.promise_base.values())

    def drop(self, key: bytes) -> None:
        """Forget a key that this node does not own any more, and its row."""
        register = self._cache.pop(key, None)
        if register is not None:
            self._total_bytes -= register.size_bytes
            if register.is_dirty:
                del self._dirty[key]
        self.undecided.forget(key)
        self._engine.remove(key, sync=False, callback=None)

    def remove(self, register: CachedRegister, then: Callable[[], None]) -> None:
        """Remove the row of a purged key, after its floor, in one order for every crash (R36)."""
        prefix = register.key[:2]
        self.floors[prefix] = floor = max(register.floor, self.floors.get(prefix, NO_BALLOT))
        self._engine.put_meta(_floor_name(prefix), floor, sync=True, callback=None)
        self.on_put(register)

        def on_durable() -> None:
            register.on_removed()
            then()

        self._engine.remove(register.key, sync=True, callback=on_durable)

    def tick(self, now_s: float) -> None:
        """Write commits that have been in memory only for long: a node that is killed then knows them still."""
        if self._rowless:
            self._forget_rowless()
        before_s, left_bytes = now_s - _UNWRITTEN_S, _SWEPT_BYTES
        for register in list(islice(self._dirty.values(), _SWEPT_MAX)):
            if register.dirty_s > before_s or left_bytes < 0:
                return
            left_bytes -= register.size_bytes
            self._write(register)

    def _forget_rowless(self) -> None:
        """Keep those whose rows are still on their way; rows are written in the order in which they were put."""
        for partition, keys in list(self._rowless.items()):
            keys -= {key for key in keys if (register := self._cache.get(key)) is None or not register.pins}
            if not keys:
                del self._rowless[partition]

    def when_written(self, then: Callable[[], None]) -> None:
        """Call `then` once every row that was put until now is on disk: groups complete in order."""
        self._engine.remove_meta(_NOTHING, sync=False, callback=then)

    def flush(self) -> None:
        """Write every commit that is only in memory."""
        self._write_oldest(len(self._dirty))

    def _write_oldest(self, count: int) -> None:
        for register in list(islice(self._dirty.values(), count)):
            self._write(register)

    def _write(self, register: CachedRegister) -> None:
        image = register.latest
        self.on_put(register)
        self._engine.put(register.key, image, sync=False, callback=lambda: register.on_durable(image))

    def _evict(self) -> None:
        cache = self._cache
        for _ in range(_EVICT_STEPS_MAX):
            if not cache or (len(cache) < self._registers_max and self._total_bytes <= self._register_bytes_max):
                return
            key, register = cache.popitem(last=False)
            if register.pins or register.is_used or register.is_dirty:
                cache[key] = register  # the last one now
                register.is_used = False
                if register.is_dirty:
                    self._write(register)
                    self._write_oldest(_WRITTEN_TOGETHER)
            else:
                self._forget(key, register)

    def _forget(self, key: bytes, register: CachedRegister) -> None:
        self._total_bytes -= register.size_bytes
        if register.promised > register.latest.promised:
            partition = key[:2]
            self.promise_base[partition] = max(register.promised, self.promise_base.get(partition, NO_BALLOT))


def _with(
    scan: Generator[tuple[bytes, KeyState], None, None], keys: list[bytes]
) -> Generator[tuple[bytes, KeyState], None, None]:
    """Yield the rows of a scan, and an empty one for each of these keys that it lacks."""
    last = b""
    try:
        for key, image in heapq.merge(scan, ((key, EMPTY_KEY_STATE) for key in keys), key=itemgetter(0)):
            if key != last:
                yield key, image
            last = key
    finally:
        scan.close()


def is_expiring(body: bytes, at: int = 0) -> bool:
    """Return whether a body, which begins at `at`, is a tombstone or will expire."""
    tag_at = at + BODY_HEADER_BYTES
    return len(body) <= tag_at or body[tag_at] >= EMPTY_CRDT or body_expires_ms(body, at) > 0


def _floor_name(prefix: bytes) -> str:
    return f"{_FLOORS}{int.from_bytes(prefix, 'big')}"


def _partition_of(floor_name: str) -> bytes:
    return int(floor_name[len(_FLOORS) :]).to_bytes(2, "big")


def held_bytes(image: KeyState) -> int:
    """Return the size of what an image holds: its records, with their windows, and its entry."""
    accepted, committed = image.accepted, image.committed
    records_bytes = len(accepted.body) + len(accepted.window) + len(committed.body) + len(committed.window)
    return records_bytes + len(image.overlay)


def _size_bytes(image: KeyState) -> int:
    """Return the size of a row in memory."""
    return _ROW_OVERHEAD_BYTES + held_bytes(image)
