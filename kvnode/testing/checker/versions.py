"""Check ETags: each identifies one value, and versions increase from one strong response to the next.

The rules ignore versions, so that they do not trust the server's own ordering. Versions are checked here:

- An ETag never identifies two values (R7: unique and never reused).
- A strong write gets a greater version than any that a strong operation returned before the write began, and no strong
  response returns a smaller one (P1). The scan is D. Rystsov's and is linear apart from sorting. A key that may have
  been absent in between is exempt, because it may have been purged and recreated with a lower version (R8).
- No write succeeds against an ETag that was never returned.

ETags that are not kvnode versions are compared for equality only.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from collections.abc import Iterable, Iterator
from itertools import accumulate
from typing import Final, NamedTuple

from kvclient.wire.values import Version, parse_etag
from kvnode.testing.checker.keyed import (
    ABSENT,
    NEVER_NS,
    KeyHistory,
    etag_value,
    returned_ns,
    reveals_value,
)
from kvnode.testing.checker.operation import ANY_ETAG, Operation, describe
from kvnode.testing.checker.report import Finding

NAME: Final = "versions"
PROMISE: Final = "An ETag identifies one value, and versions increase."


def applies(history: KeyHistory) -> bool:
    """Return whether a key's history has ETags."""
    return any(operation.etag or operation.saw_etag for operation in history.operations)


def check(history: KeyHistory) -> Finding | None:
    """Return the first finding about a key's ETags, or None."""
    return next((finding for rule in (_two_values, _unknown_etag, _not_increasing) for finding in rule(history)), None)


def _two_values(history: KeyHistory) -> Iterator[Finding]:
    named: dict[str, Operation] = {}
    for operation in history.operations:
        if operation.saw_etag is not None:
            first = named.setdefault(operation.saw_etag, operation)
            one = etag_value(first)
            other = etag_value(operation)
            if one != other:
                message = f"ETag {operation.saw_etag} identifies two values, {one!r} and {other!r}"
                yield Finding(NAME, history.key, message, [first, operation])


def _unknown_etag(history: KeyHistory) -> Iterator[Finding]:
    for change in history.changes:
        if change.is_ok and change.etag not in (None, ANY_ETAG) and change.etag not in history.etags:
            message = f"operation {change.index}, {describe(change)}, succeeded against an ETag that was never returned"
            yield Finding(NAME, history.key, message, [change])


class _Response(NamedTuple):
    version: Version
    operation: Operation


def _not_increasing(history: KeyHistory) -> Iterator[Finding]:
    responses = [response for response in _responses(history) if response.operation.is_strong]
    by_return = deque(sorted(responses, key=lambda response: returned_ns(response.operation)))
    greatest: _Response | None = None  # among those that returned before `operation` began
    absent_intervals = AbsentIntervals(operation for operation in history.operations if _may_be_absent(operation))
    for version, operation in responses:
        while by_return and returned_ns(by_return[0].operation) < operation.call_ns:
            ended = by_return.popleft()
            if greatest is None or ended.version > greatest.version:
                greatest = ended
        if greatest is None or version > greatest.version or (version == greatest.version and not operation.may_change):
            continue
        earlier = greatest.operation
        if not absent_intervals.may_lie_between(earlier, operation):
            message = (
                f"operation {operation.index}, {describe(operation)}, returned a version no greater than the one that"
                f" operation {earlier.index}, {describe(earlier)}, returned earlier"
            )
            yield Finding(NAME, history.key, message, [earlier, operation])


class AbsentIntervals:
    """The intervals in which a key may have been absent, because of a delete, an expiry or a read that
    found nothing.
    """

    def __init__(self, absent: Iterable[Operation]) -> None:
        """`absent` holds the operations that removed the key or found it absent, in invocation order."""
        absent = list(absent)
        self._begun_ns = [operation.call_ns for operation in absent]
        self._ended_ns = list(accumulate(map(_ended_ns, absent), max))

    def may_lie_between(self, one: Operation, other: Operation) -> bool:
        """Return whether the key may have been absent after `one` took effect and before `other` did."""
        begun = bisect_left(self._begun_ns, other.call_ns)
        return begun > 0 and self._ended_ns[begun - 1] > one.call_ns


def _ended_ns(operation: Operation) -> int:
    """Return the latest time at which an operation can make the key absent. A TTL has no bound, because
    clocks differ.
    """
    return NEVER_NS if operation.ttl_ms > 0 else returned_ns(operation)


def _may_be_absent(operation: Operation) -> bool:
    is_delete = operation.may_change and operation.f in ("delete", "pop")
    return is_delete or operation.ttl_ms > 0 or (reveals_value(operation) and operation.saw is ABSENT)


def _responses(history: KeyHistory) -> Iterator[_Response]:
    for operation in history.operations:
        version = None if operation.saw_etag is None else parse_etag(operation.saw_etag)
        if version is not None:
            yield _Response(version, operation)
