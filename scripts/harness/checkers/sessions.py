"""Check session guarantees: read-your-writes and monotonic reads (R49).

A session's own writes are checked like acknowledged strong writes, but only against that session's reads. Monotonic
reads are checked by version, because versions increase along chosen writes. A key that may have been absent between two
reads is exempt: it may have been purged and recreated with a lower version. A client that resumes a session from a
token records the same session name.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Final

from kvclient.wire.values import NO_VERSION, Version, parse_etag
from scripts.harness.checkers import superseded
from scripts.harness.checkers.keyed import KeyHistory, etag_value, returned_ns, reveals_value
from scripts.harness.checkers.operation import Operation, describe
from scripts.harness.checkers.report import Finding
from scripts.harness.checkers.versions import AbsentIntervals, may_leave_absent

NAME: Final = "sessions"


def check(history: KeyHistory) -> Finding | None:
    """Return a finding for the first session response that is older than an earlier response in the same session."""
    for session in sorted({operation.session for operation in history.operations} - {""}):
        own = [operation for operation in history.operations if operation.session == session]
        if finding := check_read_your_writes(NAME, history, own) or _check_monotonic_reads(history, own):
            return finding
    return None


def check_read_your_writes(name: str, history: KeyHistory, own: list[Operation]) -> Finding | None:
    """Check read-your-writes within the operations `own`, treating all other writes as unacknowledged.

    A finding is attributed to the checker `name`.
    """
    numbers = {operation.index for operation in own}
    finding = superseded.check(
        history.part(
            replace(operation, mode="strong" if operation.is_read else operation.mode)
            if operation.index in numbers
            else replace(operation, status="info" if operation.may_change else "fail")
            for operation in history.operations
        )
    )
    return finding and replace(finding, checker=name)


def _check_monotonic_reads(history: KeyHistory, own: Iterable[Operation]) -> Finding | None:
    absent_intervals = AbsentIntervals(filter(may_leave_absent, history.operations))
    received: list[tuple[Version, Operation]] = []
    for response in own:
        if not response.is_ok:
            continue
        version = parse_etag(response.saw_etag or "") or NO_VERSION
        if reveals_value(response):
            ended = replace(
                response, call_ns=returned_ns(response)
            )  # the read may reflect operations concurrent with it
            for before, earlier in received:
                is_past = returned_ns(earlier) < response.call_ns and before > version
                made = replace(earlier, call_ns=_made_ns(history, earlier))
                if is_past and not absent_intervals.may_lie_between(made, ended):
                    message = f"operation {response.index}, {describe(response)}, is older than its session's earlier "
                    message += f"operation {earlier.index}, {describe(earlier)}"
                    return Finding(NAME, history.key, message, [earlier, response])
        if version:
            received.append((version, response))
    return None


def _made_ns(history: KeyHistory, response: Operation) -> int:
    """Return the earliest time at which the value in a response may have been written.

    The value may have been deleted long before it was returned, because a session read is served by one replica, which
    may lag, or from the cache (R49, R78).
    """
    return min((writer.call_ns for writer in history.writers.get(etag_value(response), ())), default=0)
