"""An answer of a client's memory stood there within `max_age`, and knows what the client had written (R78).

So it is judged as a strong read that was asked for so much earlier; and by the changes of its own client alone, as one
that was asked for when it was.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from scripts.harness.checkers import superseded
from scripts.harness.checkers.keyed import KeyHistory
from scripts.harness.checkers.operation import Operation
from scripts.harness.checkers.report import Finding
from scripts.harness.checkers.sessions import own_changes_are_seen

NAME: Final = "cached"


def check(history: KeyHistory) -> Finding | None:
    """Return the first answer from memory that was too old, or did not know a write of its own client."""
    finding = superseded.check(history.part(map(_as_asked_earlier, history.operations)))
    if finding is not None and any(map(_may_be_old, finding.evidence)):
        return replace(finding, checker=NAME)
    for client in sorted({operation.client for operation in history.operations if _may_be_old(operation)}):
        own = [each for each in history.operations if each.client == client and (_may_be_old(each) or not each.is_read)]
        if finding := own_changes_are_seen(NAME, history, own):
            return finding
    return None


def _may_be_old(operation: Operation) -> bool:
    """Return whether an answer may be old, but was strong: a session's has promises of its own (`sessions`)."""
    return operation.max_age_ms > 0 and not operation.session


def _as_asked_earlier(operation: Operation) -> Operation:
    if not _may_be_old(operation):
        return operation
    return replace(operation, mode="strong", call_ns=operation.call_ns - operation.max_age_ms * 1_000_000)
