"""Check that at most one write succeeds against a given ETag, and at most one create each time a key is absent.

Sources: protocol rule R7 (an ETag is never reused) and counterexample C7 (how a condition can succeed twice).
"""

from __future__ import annotations

from scripts.harness.checkers.keyed import ABSENT, KeyHistory
from scripts.harness.checkers.operation import Operation
from scripts.harness.checkers.report import Finding

NAME = "unique"


def check(history: KeyHistory) -> Finding | None:
    """Return a finding if two writes succeeded against one ETag, or more creates succeeded than deletes allow."""
    winners: dict[str, Operation] = {}
    creates: list[Operation] = []
    for change in history.changes:
        if not change.is_ok:
            continue
        if change.f == "create":
            creates.append(change)
        if change.etag is not None:
            first = winners.setdefault(change.etag, change)
            if first is not change:
                message = f"operations {first.index} and {change.index} both succeeded against ETag {change.etag}"
                return Finding(NAME, history.key, message, [first, change])
    ends = history.writers.get(ABSENT, [])
    if len(creates) > 1 + len(ends):
        message = f"{len(creates)} creates succeeded, but the key was deleted or expired at most {len(ends)} times"
        return Finding(NAME, history.key, message, sorted([*creates, *ends], key=lambda operation: operation.call_ns))
    return None
