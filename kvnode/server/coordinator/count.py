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
    prefix = scan.prefix.encode()
    after = scan.after.encode()
    keys = 0
    steps = 0
    row_count = 0
    size_steps = 0
    # A listing of one partition would load the values too, and a count that is under way would lose its progress.
    may_decline = may_decline and len(scan.partitions) > 1 and not after
    lists_undecided = scan.options & m.SCAN_MARKS
    undecided: list[tuple[str, bytes]] = []
    occupied = _occupied(registers, reading, scan)
    for finished, partition in enumerate(scan.partitions):
        if occupied is not None and partition not in occupied:
            continue
        if steps >= STEPS:
            return KeyCount(keys, finished, after="", undecided=undecided)
        store_start = partition_prefix(partition) + scan.store.encode() + b"\0"
        # `after` is where the previous reply stopped, so it applies only to the first partition.
        continues_partition = finished == 0 and after != b"" and after >= prefix
        start = after + b"\0" if continues_partition else prefix
        token_counter = store_start + _TOKENS if has_locks else b""
        key_at = len(store_start)
        steps += _SEEK_STEPS
        stopped_at = ""
        with closing(reading.rows(store_start + start, store_start + prefix + _AFTER_PREFIX)) as rows:
            for row_key, key_state in rows:
                if registers.scans.needs_recovery(row_key, key_state):
                    unrecovered.append(row_key)
                body = registers.scans.visible(row_key, key_state, now_ms)
                # Listings hide these keys of locks too.
                is_hidden = row_key == token_counter or (
                    _QUEUE_MARK in row_key and is_queue_key(row_key[key_at:].decode())
                )
                if not is_hidden and lists_undecided and registers.scans.may_hide(row_key, key_state):
                    # This replica alone cannot tell whether the key exists, so the client finds out.
                    header = body and body_without_payload(body)
                    undecided.append((row_key[key_at:].decode(), m.UNDECIDED_MARK + header))
                    steps += _UNDECIDED_STEPS
                elif body and not is_hidden:  # it is empty if the key is deleted or has expired
                    keys += 1
                row_steps = held_bytes(key_state) // _STEP_BYTES
                row_count += 1
                size_steps += row_steps
                steps += 1 + row_steps
                if steps >= STEPS:
                    stopped_at = row_key[key_at:].decode()
                    break
        if may_decline and size_steps >= max(_DECLINED_STEPS_MIN, _LARGE_STEPS * row_count):
            if _has_headers(registers, scan):
                mark("count-declines-large-values")
                return KeyCount(keys=0, finished=0, after="", undecided=[])
            may_decline = False
        if stopped_at:
            return KeyCount(keys, finished, after=stopped_at, undecided=undecided)
    return KeyCount(keys, finished=len(scan.partitions), after="", undecided=undecided)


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
