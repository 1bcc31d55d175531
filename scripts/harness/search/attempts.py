"""Join the attempts of one operation id into one operation, which the checker lets take effect only once (R22-R24)."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from kvnode.testing.checker.keyed import returned_ns
from kvnode.testing.checker.operation import Operation
from scripts.harness.simulator.violation import fail_check


def join_attempts(attempts: list[Operation], *, has_one_sum: bool) -> Iterator[Operation]:
    """Yield a replacement for each attempt on one key. Raises Violation if a retry contradicts an earlier success.

    A success may follow a refusal, because the nodes do not record the refusal of a first attempt (R17).
    """
    applied = sorted((each for each in attempts if each.is_ok and each.result), key=returned_ns)
    denied = [each for each in attempts if each.status == "fail" or not each.result]
    denied_ns = max((each.call_ns for each in denied), default=-1)
    if applied and returned_ns(applied[0]) < denied_ns:
        fail_check("retry", f"key {applied[0].key}: {applied[0]}, but its retry reports {denied[-1]}")
    if has_one_sum and len({each.saw for each in applied if each.f == "incr"}) > 1:
        fail_check("retry", f"key {applied[0].key}: one increment returns the sums {[each.saw for each in applied]}")
    # A definite failure of a retry also covers the attempts before it.
    undecided = [each for each in attempts if each.status == "info" and each.call_ns > denied_ns]
    effective = (applied or undecided)[:1]
    for attempt in attempts:
        if attempt in denied or attempt in effective:
            joined = replace(attempt, call_ns=attempts[0].call_ns, client="", session="")
            # A retried update does not tell which run of its function was stored.
            yield replace(joined, f="write") if attempt.f == "update" else joined
        elif attempt.saw_etag in [each.saw_etag for each in effective]:
            yield replace(attempt, status="fail", saw_etag=None)  # the checker would take it for the ETag of no value
        else:
            yield replace(attempt, status="fail")
