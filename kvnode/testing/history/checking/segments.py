"""Checks a key with many calls in segments, because the cost of one search grows with the square of their number.

A cut divides the calls so that none of the later segment ended before one of the earlier began. Rules only order a call
after those that ended before it began, so none points backwards across the cut. If the earlier segment has an order
that ends with some value, and the later one an order that starts from it, then the two together explain the history.

Versions suggest the cuts, but are not trusted. A segment without an order may have a bad cut, so it proves nothing.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import islice
from typing import Final

from kvnode.testing.checker import versions
from kvnode.testing.checker.guarantees import KeyCheck
from kvnode.testing.checker.keyed import NEVER_NS, KeyHistory, by_key, etag_value, returned_ns
from kvnode.testing.checker.operation import Operation
from kvnode.testing.checker.rules import Rule, Setup
from kvnode.testing.history.recording.merge import Call

_CUTS_MAX: Final = 3
"""The number of cuts that are tried for each segment."""
_CANDIDATES_MAX: Final = 100
"""The number of calls, evenly spread, that are considered as the end of a segment."""
_CUT: Final = "a cut"
_BARRIER: Final = Rule("cut", "No call crosses a cut.", lambda a, b: _CUT in (a.client, b.client))


def is_explained(calls: Sequence[Call], setup: Setup, size_max: int) -> bool:
    """Return whether segments of at most `size_max` calls prove that the prepared `calls` obey the rules."""
    [whole] = by_key(call.operation for call in calls)
    # A computed value is ordered by when its call began, so that rule can point backwards across a cut.
    if versions.check(whole) or {"compute", "delete"} <= {each.f for each in whole.operations}:
        return False
    setup = replace(setup, extra_rules=(*setup.extra_rules, _BARRIER))

    def has_order(segment: Sequence[Call], *ends: Operation) -> bool:
        operations = [*(call.operation for call in segment), *ends]
        return KeyCheck(replace(whole, operations=operations), setup).has_order()

    start: list[Operation] = []
    while len(calls) > size_max:
        for last, earlier, later in islice(_cuts(calls, size_max), _CUTS_MAX):
            if has_order(earlier, *start, _last_read(last)):
                calls = later
                start = [_first_write(last, later[0].operation.call_ns - 1, whole)]
                break
        else:
            return False
    return has_order(calls, *start)


def _cuts(calls: Sequence[Call], size_max: int) -> Iterator[tuple[Operation, list[Call], list[Call]]]:
    """Yield calls whose value may end a segment, each with that segment and the remaining calls."""
    near = calls[:size_max]
    far = calls[size_max:]
    size_min = size_max // 5
    candidates = [call for call in near[size_min:] if call.operation.saw_etag]
    stride = len(candidates) // _CANDIDATES_MAX + 1
    for last in candidates[::stride]:
        earlier: list[Call] = []
        later: list[Call] = []
        for call in near:
            if _is_up_to(call, last):
                earlier.append(call)
            else:
                later.append(call)
        first_end_ns = min((returned_ns(call.operation) for call in later), default=NEVER_NS)
        if earlier[-1].operation.call_ns <= first_end_ns:
            yield last.operation, earlier, [*later, *far]


def _is_up_to(call: Call, last: Call) -> bool:
    """Guess whether `call` belongs to the segment that `last` ends."""
    version = call.wrote or call.found
    limit = last.wrote or last.found
    if version and version != limit:
        return version < limit
    return call.wrote == limit or call.operation.call_ns <= last.operation.call_ns


def _last_read(last: Operation) -> Operation:
    """Return a read after all other calls, which forces a segment's order to end with the value of `last`."""
    at_ns = NEVER_NS - 1
    value = etag_value(last)
    return Operation(
        index=0, process=0, f="read", key=last.key, saw=value, call_ns=at_ns, return_ns=at_ns, status="ok", client=_CUT
    )


def _first_write(last: Operation, at_ns: int, whole: KeyHistory) -> Operation:
    """Return a write of the value of `last`. If its TTL is in doubt it has none, which makes the check stricter."""
    origin = next((each for each in whole.changes if each.saw_etag == last.saw_etag), None)
    ttl_ms = 0
    if origin and origin.ttl_ms > 0 and all(each.f != "touch" for each in whole.operations):
        ttl_ms = max(1, origin.ttl_ms - (at_ns - origin.call_ns) // 1_000_000)
    return Operation(
        index=0,
        process=0,
        f="write",
        key=last.key,
        value=etag_value(last),
        call_ns=at_ns,
        return_ns=at_ns,
        status="ok",
        ttl_ms=ttl_ms,
        client=_CUT,
    )
