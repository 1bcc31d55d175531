"""Checks that a node lists and counts the same keys with its name index as without it (R198)."""

from __future__ import annotations

from copy import copy
from itertools import product

from kvnode.server import messages as m
from kvnode.server.coordinator.count import count_keys
from kvnode.server.coordinator.page import PageReader
from kvnode.server.replica.live_rows import LiveRows
from kvnode.server.replica.register_cache import Registers
from kvnode.server.storage.memory import MemoryEngine
from kvnode.testing.simulation.world import SimHost


def listing(registers: Registers, scan: m.Scan) -> list[tuple[str, bytes]]:
    """Return the rows of all pages of `scan`, including expired ones."""
    rows, scan = [], copy(scan)
    while True:
        reader = PageReader(registers, scan, 0, may_pause=True)
        more = reader.read()
        rows += reader.rows
        if not more:
            return rows
        if reader.reached:
            setattr(scan, "before" if scan.options & m.SCAN_REVERSE else "after", reader.reached)


def difference(engine: MemoryEngine, registers: Registers, scan: m.Scan) -> str:
    """Describe how the index changes the result of `scan`, or return "" if it does not."""
    had_index, results = engine.has_index, []
    for has_index in (True, False):
        engine.has_index = has_index
        count = count_keys(registers, LiveRows(registers), scan, 0, False, [])
        is_complete = count.finished == len(scan.partitions)
        results.append((listing(registers, scan), (count.keys, count.undecided) if is_complete else None))
    engine.has_index = had_index
    (indexed, indexed_count), (merged, plain_count) = results
    if indexed != merged:
        return f"{scan} lists {indexed}, but {merged} without the index"
    is_miscounted = plain_count is not None and indexed_count != plain_count
    return f"{scan} counts {indexed_count}, but {plain_count} without the index" if is_miscounted else ""


def first_difference(host: SimHost) -> str:
    """Compare a node's scans of all stores, also reversed and without values, and describe the first difference."""
    view = host.node.view
    for store, option in product(view.stores, (0, m.SCAN_REVERSE, m.SCAN_HEADERS)):
        scan = m.Scan(0, store, "", list(range(view.partitions)), "", 7, m.SCAN_VALUES | m.SCAN_MARKS | option)
        if found := difference(host.engine, host.node.registers, scan):
            return f"{host.name}: {found}"
    return ""
