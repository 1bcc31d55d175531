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
from scripts.harness.checkers.sessions import check_read_your_writes

NAME: Final = "cached"


def check(history: KeyHistory) -> Finding | None:
    """Return a finding for the first cached read that is too stale or misses a write of its own client."""
    finding = superseded.check(history.part(map(_as_earlier_strong_read, history.operations)))
    if finding is not None and any(map(_is_cached_strong_read, finding.evidence)):
        return replace(finding, checker=NAME)
    for client in sorted({operation.client for operation in history.operations if _is_cached_strong_read(operation)}):
        own = [
            each
            for each in history.operations
            if each.client == client and (_is_cached_strong_read(each) or not each.is_read)
        ]
        if finding := check_read_your_writes(NAME, history, own):
            return finding
    return None


def _is_cached_strong_read(operation: Operation) -> bool:
    """Return whether this is a strong read that may come from the cache. Session reads are checked by `sessions`."""
    return operation.max_age_ms > 0 and not operation.session


def _as_earlier_strong_read(operation: Operation) -> Operation:
    if not _is_cached_strong_read(operation):
        return operation
    return replace(operation, mode="strong", call_ns=operation.call_ns - operation.max_age_ms * 1_000_000)
