"""Check convergence: all final reads of a key return the same value and version, whichever node serves them.

The recorder marks a read as final when all faults have ended, no operation is in flight, and the replicas have been
repaired (for read repair: by one strong read and one eventual read with R = N). A key that was modified after its first
final read is skipped.
"""

from __future__ import annotations

from typing import Final

from kvnode.testing.checker.keyed import KeyHistory
from kvnode.testing.checker.operation import Operation
from kvnode.testing.checker.report import Finding

NAME: Final = "convergence"
PROMISE: Final = "All replicas converge."


def applies(history: KeyHistory) -> bool:
    """Return whether a key has final reads to compare."""
    return len(final_reads(history)) > 1


def final_reads(history: KeyHistory) -> list[Operation]:
    """Return a key's successful final reads, or none if the key was modified after the first one began."""
    reads = [operation for operation in history.operations if operation.is_final and operation.is_read]
    if reads and history.changes and history.changes[-1].call_ns >= reads[0].call_ns:
        return []
    return [read for read in reads if read.is_ok]


def check(history: KeyHistory) -> Finding | None:
    """Return a finding if two final reads differ."""
    reads = final_reads(history)
    for read in reads[1:]:
        first = reads[0]
        etags = {etag for etag in (first.saw_etag, read.saw_etag) if etag is not None}
        if read.saw != first.saw or len(etags) > 1:
            message = (
                f"final reads differ: {_where(first)} returned {first.saw!r}, {_where(read)} returned {read.saw!r}"
            )
            message += "" if read.saw != first.saw else " with a different ETag"
            return Finding(NAME, history.key, message, [first, read])
    return None


def _where(read: Operation) -> str:
    return f"{read.node or 'a node'} (operation {read.index})"
