"""Prepares the calls on one key for the checker, which expects a key to start absent and prefers unique values.

Versions tell which write a call has found. Two puts of "tea" become `"tea" #3` and `"tea" #8`, after the numbers of
their calls. Where a version is missing, the value keeps its plain name, and the checker tries each write of it.

A value that no recorded call wrote is from before the recording if its version is below that of the first recorded
write. It then gets a write at the start, which no replica is sure to have. Otherwise another client has written it, and
the key cannot be checked.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final

from kvclient.wire.values import parse_etag
from kvnode.testing.checker.events import amount
from kvnode.testing.checker.keyed import ABSENT, NEVER_NS, returned_ns, value_after
from kvnode.testing.checker.operation import ANY_ETAG, KEEP_TTL, Operation, Value
from kvnode.testing.checker.rules import Rule
from kvnode.testing.history.recording.merge import Call, Key
from kvnode.testing.history.recording.records import ANY_TTL_MS, Reason

EARLIER_VALUES_MAX: Final = 100
"""A key that shows more values before its first recorded write has a writer that is not recorded."""
_EARLIER: Final = "before the recording"
_UNSEEN: Final = "(some value)"
FOREIGN: Final = Reason("unrecorded", "a change came from no recorded call; record every client that writes the key")
_AMBIGUOUS: Final = Reason(
    "unrecorded", "a value is from a failed write or from before the recording; write the key first"
)
REPLACES_EARLIER: Final = Rule(
    "earlier",
    "A write replaces what the key held before the recording.",
    lambda a, b: a.client == _EARLIER and b.is_write,
)


class UncheckableError(Exception):
    """A key cannot be checked."""

    def __init__(self, reason: Reason) -> None:
        super().__init__(reason.text)
        self.reason = reason


def prepared(key: Key, zero_ns: int) -> list[Call]:
    """Return a key's calls as the checker needs them, in the order in which they began. Raises UncheckableError."""
    # An update whose function has not run has nothing to write.
    calls = [call for call in key.calls if call.operation.f != "update" or call.operation.value is not ABSENT]
    calls.sort(key=lambda call: call.operation.call_ns)
    _check_unchanged_before_first_write(key, calls)
    _weaken_unknown_etags(calls)
    writers = {(value_after(call.operation), call.wrote): call for call in calls if has_exact_version(call)}
    # For each value from before the recording: whether every recorded write replaces it.
    earlier = dict.fromkeys(_implied_values(calls), True) | _seen_values(calls, writers)
    _number_repeats(calls, writers)
    return [*_earlier_writes(key, earlier, zero_ns), *calls] if earlier else calls


def _earlier_writes(key: Key, earlier: dict[Value, bool], zero_ns: int) -> list[Call]:
    """Return a write for each value from before the recording. `earlier` says if every recorded write replaces it."""
    may_expire = key.has_expiry or _UNSEEN in earlier
    writes = [
        Operation(
            index=-number,
            process=0,
            f="delete" if value is ABSENT else "write",
            key=key.name,
            value=value,
            mode="eventual",
            copies=0,
            call_ns=zero_ns - 1,
            return_ns=zero_ns,
            status="ok",
            ttl_ms=ANY_TTL_MS if may_expire and value is not ABSENT else 0,
            client=_EARLIER if is_replaced else "",
        )
        # What a call has seen may be a stale copy of a deleted key.
        for number, (value, is_replaced) in enumerate({**earlier, ABSENT: True}.items(), 2)
    ]
    return [Call(write, method="") for write in writes]


def first_calls(calls: Sequence[Call], count: int) -> Sequence[Call]:
    """Return prepared calls as they were when the first call beyond `count` began."""
    if len(calls) <= count:
        return calls
    first = [replace(call) for call in calls[:count]]
    for call in first:
        if returned_ns(call.operation) > calls[count].operation.call_ns:  # it may have seen a write that is left out
            call.operation = replace(call.operation.as_unknown(), result=True, saw=None, saw_etag=None)
    _weaken_unknown_etags(first)
    return first


def has_exact_version(call: Call) -> bool:
    """Return whether `call` is a write whose reply had its version."""
    return bool(call.wrote and call.operation.saw_etag)


def shows_state(operation: Operation) -> bool:
    """Return whether `operation.saw` is the value, or the absence, that the call found."""
    return operation.is_ok and (operation.f in ("read", "pop", "update") or not operation.result)


def _check_unchanged_before_first_write(key: Key, calls: Sequence[Call]) -> None:
    """Raise UncheckableError if strong reads saw a key change before its first recorded write, which may be a loss."""
    operations = [call.operation for call in calls]
    began_ns = min((each.call_ns for each in operations if not each.is_read), default=NEVER_NS)
    states = {each.saw for each in operations if each.is_strong and shows_state(each) and returned_ns(each) < began_ns}
    if key.has_expiry or key.settings.evicts:
        states.discard(ABSENT)
    if len(states) > 1:
        raise UncheckableError(FOREIGN)


def _weaken_unknown_etags(calls: Sequence[Call]) -> None:
    """Reduce a condition to "the key exists" if its ETag is from a scan, a watch or the time before the recording."""
    known = {call.operation.saw_etag for call in calls}
    for call in calls:
        etag = call.operation.etag
        # In a shared commit, the ETag may be that of a value which was never stored, and whose caller has left.
        if etag is not None and etag not in known and (call.method == "atomically" or parse_etag(etag) is not None):
            call.operation = replace(call.operation, etag=ANY_ETAG)


def _implied_values(calls: Sequence[Call]) -> Iterator[Value]:
    """Yield the earlier values that calls may have found without returning them, such as 5 if `incr` returned 6."""
    operations = [call.operation for call in calls]
    strong_writes = (each for each in operations if each.is_strong and each.may_change)
    replaced_ns = min(map(returned_ns, strong_writes), default=NEVER_NS)
    for each in operations:
        if each.is_strong and each.call_ns > replaced_ns:
            continue
        was_deleted_since = each.f == "create" and not each.result and each.saw is ABSENT
        hides_what_it_kept = each.ttl_ms == KEEP_TTL and each.f != "update"  # an update reports what it found
        if each.f == "incr" and each.result and isinstance(each.saw, int):
            yield each.saw - amount(each)
        elif each.f in ("exists", "touch") or each.etag == ANY_ETAG or hides_what_it_kept or was_deleted_since:
            yield _UNSEEN


def _seen_values(calls: Sequence[Call], writers: dict[tuple[Value, bytes], Call]) -> dict[Value, bool]:
    """Return the earlier values that calls have returned, and whether all recorded writes have greater versions.

    Suppose that the first recorded put gets version 5, and a get returns a value that no recorded call has tried to
    write. With version 3, it is an earlier value. With version 7, it is another client's, so the key is uncheckable.
    """
    writes = [call for call in calls if not call.operation.is_read]
    versions = [call.wrote for call in writes if call.wrote]
    lowest = min(versions, default=b"")
    began_ns = min((call.operation.call_ns for call in writes), default=NEVER_NS)
    tried = {value_after(call.operation) for call in writes}
    failed = [call.operation for call in writes if call.operation.status == "fail"]
    first_failure_ns = {each.value: each.call_ns for each in reversed(failed)}
    applied = {value_after(call.operation) for call in writes if call.operation.may_change}
    has_unknown_sums = any(call.operation.f == "incr" and not call.operation.is_ok for call in writes)
    earlier: dict[Value, bool] = {}
    for call in sorted(calls, key=lambda call: returned_ns(call.operation)):
        value = call.operation.saw
        if not call.found or (value, call.found) in writers or value in earlier:
            continue
        precedes_all_writes = returned_ns(call.operation) < began_ns
        if precedes_all_writes or not versions or call.found < versions[0]:
            if first_failure_ns.get(value, NEVER_NS) < returned_ns(call.operation) and value not in applied:
                raise UncheckableError(_AMBIGUOUS)
            earlier[value] = call.found < lowest
        elif value not in tried and not (has_unknown_sums and isinstance(value, int)):
            raise UncheckableError(FOREIGN)
    if len(earlier) > EARLIER_VALUES_MAX:
        raise UncheckableError(FOREIGN)
    return earlier


def _number_repeats(calls: Sequence[Call], writers: dict[tuple[Value, bytes], Call]) -> None:
    """Give each write of a repeated value its own name, if the versions tell all its readers apart."""
    functions = {call.operation.f for call in calls}
    if "touch" in functions:  # it gives a value a version that no reply shows
        return
    readers = [call for call in calls if shows_state(call.operation)]
    counts = Counter(call.operation.value for call in calls if call.operation.may_change)
    counts.update({call.operation.saw for call in readers if (call.operation.saw, call.found) not in writers})
    unversioned = {call.operation.saw for call in readers if not call.found}
    has_increments = "incr" in functions  # an integer must then stay a number
    names = {
        (value, version): f"{value} #{call.operation.index}"
        for (value, version), call in writers.items()
        if counts[value] > 1 and value not in unversioned and not (has_increments and isinstance(value, int))
    }
    for call in calls:
        if name := names.get((call.operation.saw, call.found)):
            call.operation = replace(call.operation, saw=name)
        if has_exact_version(call) and (name := names.get((call.operation.value, call.wrote))):
            call.operation = replace(call.operation, value=name)
