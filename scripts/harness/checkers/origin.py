"""Check that every returned value was written by an operation that had already been invoked and did not fail.

Eventual reads are checked too. They return committed values or eventual writes, never an unchosen proposal
(docs/protocol.md, section 3).
"""

from __future__ import annotations

from scripts.harness.checkers.keyed import ABSENT, KeyHistory, returned_ns, shows
from scripts.harness.checkers.operation import Operation, Value, describe
from scripts.harness.checkers.report import Finding

NAME = "origin"


def check(history: KeyHistory) -> Finding | None:
    """Return a finding for the first response with a value that no operation could have written by then."""
    if history.has_lost_sums:
        return None
    for shown in history.operations:
        if shows(shown) and shown.saw is not ABSENT:
            writers = history.writers.get(shown.saw, ())
            if not any(writer.call_ns <= returned_ns(shown) for writer in writers):
                return _finding(history, shown)
    return None


def _finding(history: KeyHistory, shown: Operation) -> Finding:
    suspects = [operation for operation in history.operations if _asked_for(operation, shown.saw)]
    what = f"operation {shown.index}, {describe(shown)}, returned a value that "
    if not suspects:
        what += "was never written"
    elif suspects[0].may_change:
        what += f"was written only later, by operation {suspects[0].index}"
    else:
        what += f"operation {suspects[0].index}, {describe(suspects[0])}, reportedly did not write"
    return Finding(NAME, history.key, what, [*suspects[:1], shown])


def _asked_for(operation: Operation, value: Value) -> bool:
    return operation.f in ("write", "cas", "create") and operation.value == value
