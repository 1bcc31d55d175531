"""Counts the keys of this node's replicas, for a scan with SCAN_COUNT (R107).

Unlike a listing, a count needs no sorted order, so it reads one partition after the other. This avoids the cost of
seeking in every partition and merging the rows for each page. If the name index (R198) shows that the prefix has few
keys, only their partitions are read.
"""

from __future__ import annotations

from contextlib import closing
from typing import Final

from kvclient.wire.lock_keys import TOKENS, is_queue_key
from kvclient.wire.values import body_without_payload
from kvnode.core.model.row_key import partition_of, partition_prefix
from kvnode.server import messages as m
from kvnode.server.replica.live_rows import LiveRows
from kvnode.server.replica.register_cache import Registers
from kvnode.server.replica.row_traits import held_bytes

STEPS: Final = 2048
"""Work limit for one reply to a key count. Each row costs one step, plus one for every `_STEP_BYTES` of its size."""
_STEP_BYTES: Final = 16 * 1024
_SEEK_STEPS: Final = 16
_NAMES_MIN: Final = 32
"""The fewest keys to read from the name index, which is enough for it to notice a run of purged keys."""
_UNDECIDED_STEPS: Final = 4
"""Extra steps charged against a count's work limit for each key that has a write in progress.

The reply lists these keys individually, so the charge keeps the reply below half a megabyte.
"""
_TOKENS: Final = TOKENS.encode()
_QUEUE_MARK: Final = b"\x1f"


def count_keys(
    registers: Registers, reading: LiveRows, scan: m.Scan, now_ms: int, has_locks: bool, unrecovered: list[bytes]
) -> tuple[int, int, str, list[tuple[str, bytes]]]:
    """Count the keys that `scan` selects, up to the work limit. The auxiliary keys of locks are not counted.

    Return a tuple of four values:

    - the count;
    - the number of finished partitions;
    - the key after which to continue;
    - the keys that were not counted because a write is in progress, each with its metadata.

    A key is appended to `unrecovered` if its local state may be stale, as after a restart (R65).
    """
    prefix = scan.prefix.encode()
    after = scan.after.encode()
    keys = 0
    steps = 0
    with_marks = scan.options & m.SCAN_MARKS
    undecided: list[tuple[str, bytes]] = []
    occupied = _occupied(registers, reading, scan)
    for finished, partition in enumerate(scan.partitions):
        if occupied is not None and partition not in occupied:
            continue
        if steps >= STEPS:
            return keys, finished, "", undecided
        base = partition_prefix(partition) + scan.store.encode() + b"\0"
        start = after + b"\0" if after and after >= prefix and not finished else prefix
        tokens = base + _TOKENS if has_locks else b""
        steps += _SEEK_STEPS
        with closing(reading.rows(base + start, base + prefix + b"\xff" * 8)) as rows:
            for row_key, key_state in rows:
                if registers.scans.needs_recovery(row_key, key_state):
                    unrecovered.append(row_key)
                body = registers.scans.visible(row_key, key_state, now_ms)
                if row_key == tokens or (_QUEUE_MARK in row_key and is_queue_key(row_key[len(base) :].decode())):
                    pass
                elif with_marks and registers.scans.may_hide(row_key, key_state):
                    header = body and body_without_payload(body)
                    undecided.append((row_key[len(base) :].decode(), m.UNDECIDED_MARK + header))
                    steps += _UNDECIDED_STEPS
                elif body:
                    keys += 1
                steps += 1 + held_bytes(key_state) // _STEP_BYTES
                if steps >= STEPS:
                    return keys, finished, row_key[len(base) :].decode(), undecided
    return keys, len(scan.partitions), "", undecided


def _occupied(registers: Registers, reading: LiveRows, scan: m.Scan) -> set[int] | None:
    """Return the partitions that have rows with the scan's prefix, or None if the name index does not tell cheaply."""
    if scan.after or (len(scan.partitions) < 2 and not scan.prefix):
        return None
    start = f"{scan.store}\0{scan.prefix}".encode()
    count = min(max(_NAMES_MIN, 4 * len(scan.partitions)), STEPS // 2)
    found = registers.scans.keys_by_name(start, start + b"\xff", False, count)
    reading.expects_removals = found is None
    if found is None or found[1] < found[2]:
        return None
    return {partition_of(key) for key in found[0]}
