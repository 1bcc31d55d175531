"""Check that a cached read is at most `max_age` stale and reflects its own client's writes (R78).

Each cached read is checked twice: against all writes, as a strong read invoked `max_age` earlier, and against its own
client's writes, as a strong read invoked at its actual time.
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
    """Return a finding for the first cached read that is too stale or misses a write of its own client."""
    finding = superseded.check(history.part(map(_as_asked_earlier, history.operations)))
    if finding is not None and any(map(_may_be_old, finding.evidence)):
        return replace(finding, checker=NAME)
    for client in sorted({operation.client for operation in history.operations if _may_be_old(operation)}):
        own = [each for each in history.operations if each.client == client and (_may_be_old(each) or not each.is_read)]
        if finding := own_changes_are_seen(NAME, history, own):
            return finding
    return None


def _may_be_old(operation: Operation) -> bool:
    """Return whether this is a strong read that may come from the cache. Session reads are checked by `sessions`."""
    return operation.max_age_ms > 0 and not operation.session


def _as_asked_earlier(operation: Operation) -> Operation:
    if not _may_be_old(operation):
        return operation
    return replace(operation, mode="strong", call_ns=operation.call_ns - operation.max_age_ms * 1_000_000)
