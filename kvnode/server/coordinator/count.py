"""Counts the keys of this node's replicas, for a scan with SCAN_COUNT (R107).

Unlike a listing, a count needs no sorted order, so it reads one partition after the other. This avoids the cost of
seeking in every partition and merging the rows for each page. If the name index (R198) shows that the prefix has few
keys, only their partitions are read.

One reply does a limited amount of work. For example, a count of the partitions [3, 8, 9] may stop at the key "m" of
partition 8. Its reply has `finished` = 1 and `after` = "m", and the client then asks for [8, 9] after "m".

Reading a partition loads its values, whereas a listing finds the headers in the name index (R252). If the first
partitions have large values, the node therefore *declines*: it replies without progress, and the client lists the keys.
"""

from __future__ import annotations

from contextlib import closing
from typing import ClassVar, Final

from kvclient.wire.lock_keys import TOKENS, is_queue_key
from kvclient.wire.values import body_without_payload
from kvnode.core.marks import mark
from kvnode.core.model.row_key import partition_of, partition_prefix
from kvnode.core.model.value_object import ValueObject
from kvnode.server import messages as m
from kvnode.server.replica.live_rows import LiveRows
from kvnode.server.replica.register_cache import Registers
from kvnode.server.replica.row_traits import held_bytes

STEPS: Final = 2048
"""Work limit for one reply to a key count. Each row costs one step, plus one for every `_STEP_BYTES` of its size."""
_STEP_BYTES: Final = 16 * 1024
_SEEK_STEPS: Final = 16
"""The cost of starting to read a partition."""
_LARGE_STEPS: Final = 2
_DECLINED_STEPS_MIN: Final = 32
"""A node declines once the sizes of the rows have cost this many steps, and `_LARGE_STEPS` for the average row."""
_NAMES_MIN: Final = 32
"""The fewest keys to read from the name index, which is enough for it to notice a run of purged keys."""
_UNDECIDED_STEPS: Final = 4
"""Extra steps charged against a count's work limit for each key that has a write in progress.

The reply lists these keys individually, so the charge keeps the reply below half a megabyte.
"""
_NAMES_PER_PARTITION: Final = 4
"""How many keys to read from the name index for each partition whose seek that could save."""
_TOKENS: Final = TOKENS.encode()
_QUEUE_MARK: Final = b"\x1f"
"""A byte in every key of a lock's queue. Testing for it saves decoding nearly all other keys."""
_AFTER_PREFIX: Final = b"\xff" * 8
"""With a prefix, this is above all keys that start with it, because UTF-8 never has the byte ff."""


class KeyCount(ValueObject):
    """The result of counting up to the work limit, with the place at which the client's next request continues."""

    __slots__ = ("after", "finished", "keys", "undecided")
    __match_args__: ClassVar[tuple[str, ...]] = ("keys", "finished", "after", "undecided")

    def __init__(self, keys: int, finished: int, after: str, undecided: list[tuple[str, bytes]]) -> None:
        self.keys = keys
        self.finished = finished
        """How many of the scan's partitions have been counted completely."""
        self.after = after
        """The last key that was examined in the next partition, or "" if that partition has not been begun."""
        self.undecided = undecided
        """The keys that were not counted because a write is in progress, each with its metadata."""


def count_keys(
    registers: Registers, reading: LiveRows, scan: m.Scan, now_ms: int, has_locks: bool, unrecovered: list[bytes],
    *, may_decline: bool = False,
) -> KeyCount:  # fmt: skip
    """Count the keys that `scan` selects, up to the work limit. The auxiliary keys of locks are not counted.

    A key is appended to `unrecovered` if its local state may be stale, as after a restart (R65).
    """
    counter = _Counter(registers, reading, scan, now_ms, has_locks, unrecovered)
    # A listing of one partition would load the values too, and a count that is under way would lose its progress.
    may_decline = may_decline and len(scan.partitions) > 1 and not scan.after
    occupied = _occupied(registers, reading, scan)
    for finished, partition in enumerate(scan.partitions):
        if occupied is not None and partition not in occupied:
            continue
        if counter.steps >= STEPS:
            return KeyCount(counter.keys, finished, after="", undecided=counter.undecided)
        # `after` is where the previous reply stopped, so it applies only to the first partition.
        stopped_at = counter.count_partition(partition, scan.after.encode() if finished == 0 else b"")
        if may_decline and counter.has_large_values():
            if _has_headers(registers, scan):
                mark("count-declines-large-values")
                return KeyCount(keys=0, finished=0, after="", undecided=[])
            may_decline = False
        if stopped_at:
            return KeyCount(counter.keys, finished, after=stopped_at, undecided=counter.undecided)
    return KeyCount(counter.keys, finished=len(scan.partitions), after="", undecided=counter.undecided)


class _Counter:
    """The keys that one reply has counted so far, and the work that this has taken."""

    def __init__(
        self,
        registers: Registers,
        reading: LiveRows,
        scan: m.Scan,
        now_ms: int,
        has_locks: bool,
        unrecovered: list[bytes],
    ) -> None:
        self._scans = registers.scans
        self._reading = reading
        self._store: bytes = scan.store.encode()
        self._prefix: bytes = scan.prefix.encode()
        self._lists_undecided = bool(scan.options & m.SCAN_MARKS)
        self._now_ms = now_ms
        self._has_locks = has_locks
        self._unrecovered = unrecovered
        self.keys = 0
        self.undecided: list[tuple[str, bytes]] = []
        self.steps = 0
        self._rows = 0
        self._size_steps = 0
        """The part of `steps` that is due to the sizes of the rows."""

    def count_partition(self, partition: int, after: bytes) -> str:
        """Count a partition's keys behind `after`. Return the key at which the work limit was reached, or ""."""
        scans = self._scans
        prefix = self._prefix
        store_start = partition_prefix(partition) + self._store + b"\0"
        start = after + b"\0" if after and after >= prefix else prefix
        token_counter = store_start + _TOKENS if self._has_locks else b""
        key_at = len(store_start)
        self.steps += _SEEK_STEPS
        stopped_at = ""
        with closing(self._reading.rows(store_start + start, store_start + prefix + _AFTER_PREFIX)) as rows:
            for row_key, key_state in rows:
                if scans.needs_recovery(row_key, key_state):
                    self._unrecovered.append(row_key)
                body = scans.visible(row_key, key_state, self._now_ms)
                # Listings hide these keys of locks too.
                is_hidden = row_key == token_counter or (
                    _QUEUE_MARK in row_key and is_queue_key(row_key[key_at:].decode())
                )
                if not is_hidden and self._lists_undecided and scans.may_hide(row_key, key_state):
                    # This replica alone cannot tell whether the key exists, so the client finds out.
                    header = body and body_without_payload(body)
                    self.undecided.append((row_key[key_at:].decode(), m.UNDECIDED_MARK + header))
                    self.steps += _UNDECIDED_STEPS
                elif body and not is_hidden:  # it is empty if the key is deleted or has expired
                    self.keys += 1
                row_steps = held_bytes(key_state) // _STEP_BYTES
                self._rows += 1
                self._size_steps += row_steps
                self.steps += 1 + row_steps
                if self.steps >= STEPS:
                    stopped_at = row_key[key_at:].decode()
                    break
        return stopped_at

    def has_large_values(self) -> bool:
        """Return whether the rows so far are so large that a listing of their headers would be cheaper."""
        return self._size_steps >= max(_DECLINED_STEPS_MIN, _LARGE_STEPS * self._rows)


def _has_headers(registers: Registers, scan: m.Scan) -> bool:
    """Return whether the name index has headers for the scan's first keys. That of SQLite never has."""
    start = f"{scan.store}\0{scan.prefix}".encode()
    headers: dict[bytes, bytes] = {}
    found = registers.scans.keys_by_name(start, start + b"\xff", reverse=False, count=_NAMES_MIN, headers=headers)
    return found is not None and bool(headers)


def _occupied(registers: Registers, reading: LiveRows, scan: m.Scan) -> set[int] | None:
    """Return the partitions that have rows with the scan's prefix, or None if the name index does not tell cheaply."""
    if scan.after:  # the previous reply stopped at the work limit, so the keys are not few
        return None
    if len(scan.partitions) < 2 and not scan.prefix:  # the index would list the whole store to save one seek
        return None
    start = f"{scan.store}\0{scan.prefix}".encode()
    count = min(max(_NAMES_MIN, _NAMES_PER_PARTITION * len(scan.partitions)), STEPS // 2)
    found = registers.scans.keys_by_name(start, start + b"\xff", reverse=False, count=count)
    reading.expects_removals = found is None  # the index gives up if it meets many purged keys
    if found is None or found.has_more:  # the keys that were not listed could be in any partition
        return None
    return {partition_of(key) for key in found.keys}
