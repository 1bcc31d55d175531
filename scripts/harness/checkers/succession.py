"""Check that the later of two eventual writes through the same node wins, so no write or delete is undone.

Clocks normally decide between two eventual writes. If one node timestamped both, however, the order is fixed: its HLC
timestamps increase, also across restarts, and its base version never decreases (R3, R7, R29). A write therefore cannot
be the final value if the same node later acknowledged a different write to the key. `superseded` covers strong writes.

The recorder must name a node only if that node coordinates the request: it is a replica of the key, and the client
knows no other node.
"""

from __future__ import annotations

from typing import Final

from scripts.harness.checkers.keyed import KeyHistory, returned_ns, reveals_value, value_after
from scripts.harness.checkers.operation import Operation, describe
from scripts.harness.checkers.report import Finding

NAME: Final = "succession"


def check(history: KeyHistory) -> Finding | None:
    """Return a finding for the first final read whose possible writers were all overwritten through the same node."""
    for read in history.operations:
        if read.is_final and reveals_value(read):
            writers = history.writers.get(read.saw, [])
            followed = [(writer, _successor(history, writer, read)) for writer in writers]
            evidence = [(writer, later) for writer, later in followed if later is not None]
            if writers and len(evidence) == len(writers):
                return _finding(history, read, *evidence[0])
    return None


def _successor(history: KeyHistory, writer: Operation, read: Operation) -> Operation | None:
    """Return a later eventual write of another value through the node of `writer`, acknowledged before `read`.

    Return None if there is none, or if `writer` is strong or unacknowledged.
    """
    if not (_is_acknowledged_eventual(writer) and writer.node):
        return None
    for later in history.changes:
        is_between = later.call_ns > returned_ns(writer) and returned_ns(later) < read.call_ns
        is_other = later.node == writer.node and value_after(later) != read.saw
        if is_between and is_other and _is_acknowledged_eventual(later):
            return later
    return None


def _is_acknowledged_eventual(change: Operation) -> bool:
    return change.is_ok and not change.is_strong


def _finding(history: KeyHistory, read: Operation, writer: Operation, later: Operation) -> Finding:
    message = f"final read {read.index}, {describe(read)}, returned the value of operation {writer.index}, "
    message += (
        f"{describe(writer)}, although {later.node} later acknowledged operation {later.index}, {describe(later)}"
    )
    return Finding(NAME, history.key, message, [writer, later, read])
