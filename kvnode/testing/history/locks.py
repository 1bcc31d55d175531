"""Checks the holders of one lock (R81), and finds the writes that a holder made after it had lost the lock."""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import Final

from kvnode.testing.checker.operation import ANY_ETAG, Operation
from kvnode.testing.history.merge import Call, Key, Recording, call_of
from kvnode.testing.history.records import Entry, Hold, shown

LEASES: Final = "leases"
TOKENS: Final = "tokens"
PROMISES: Final = {
    LEASES: "A lock has one holder at a time.",
    TOKENS: "Each holder of a lock has a greater token than those before it.",
}
HOLD: Final = "lock"
ACQUIRE: Final = "acquire"


def held(hold: Hold) -> Call:
    """Return a hold as a call that lasts as long as its lease, for reports."""
    operation = Operation(
        hold.number,
        hold.origin.callers[0],
        "write",
        shown(hold.name),
        hold.token,
        call_ns=hold.granted_ns,
        return_ns=max(hold.granted_ns, hold.until_ns),
        status="ok",
        client=hold.client,
    )
    return Call(operation, HOLD, site=hold.origin.site)


def acquisition(hold: Hold) -> Call:
    """Return a hold as a call that ends when the lock is granted."""
    call = held(hold)
    return replace(
        call, operation=replace(call.operation, call_ns=hold.asked_ns, return_ns=hold.granted_ns), method=ACQUIRE
    )


def is_disturbed(key: Key) -> bool:
    """Return whether the program has changed a lock's key itself, as it does to break the lock."""
    changes = (call for call in key.calls if call.operation.may_change or call.operation.f == "touch")
    return any(call.entry and not call.entry.origin.is_lock for call in changes)


def violation(holds: Sequence[Hold], *, may_overlap: bool) -> tuple[str, list[Call]] | None:
    """Return the name of a promise that two of `holds` break, and those two. They are in the order of their grants.

    With `may_overlap`, a wrong clock or the program may have ended a lease early. Tokens must rise even then.
    """
    longest: Hold | None = None
    greatest: Hold | None = None
    for hold in holds:
        # A grant can be so late that its lease is already over, and another holder has come in between.
        is_exclusive = not may_overlap and hold.until_ns > hold.granted_ns
        if longest and is_exclusive and hold.granted_ns < longest.until_ns:
            return LEASES, [held(longest), held(hold)]
        if greatest and hold.token <= greatest.token:
            if is_exclusive or hold.token == greatest.token or greatest.granted_ns < hold.asked_ns:
                return TOKENS, [held(greatest), held(hold)]
        else:
            greatest = hold
        if longest is None or hold.until_ns > longest.until_ns:
            longest = hold
    return None


def unfenced_writes(recording: Recording, matters: Callable[[str], bool]) -> Iterator[tuple[Hold, Call]]:
    """Yield each hold whose caller began a blind write after the loss, with the first on a key that matters."""
    lost = [hold for hold in recording.holds if hold.until_ns < min(hold.left_ns, recording.end_ns)]
    if not lost:
        return
    writes: dict[int, list[Entry]] = defaultdict(list)
    for entry in _blind_writes(recording.entries):
        for caller in entry.origin.callers:
            writes[caller].append(entry)
    for hold in lost:
        own = writes[hold.origin.callers[0]]
        first = bisect_right(own, hold.until_ns, key=lambda entry: entry.call_ns)
        beyond = bisect_right(own, hold.left_ns, key=lambda entry: entry.call_ns)
        for entry in own[first:beyond]:
            if entry.lease != (hold.name, hold.token) and matters(entry.name):
                yield hold, call_of(entry, shown(entry.name))
                break


def _blind_writes(entries: Sequence[Entry]) -> Iterator[Entry]:
    """Yield the program's acknowledged writes that no comparison of fencing tokens can have guarded."""
    # A token in one key guards all keys of its transaction.
    guarded = {entry.transaction for entry in entries if entry.transaction and _may_check_token(entry)}
    for entry in entries:
        has_written = entry.status == "ok" and entry.result and entry.f not in ("read", "exists")
        is_guarded = _may_check_token(entry) or entry.transaction in guarded
        if has_written and not is_guarded and not entry.origin.is_lock:
            yield entry


def _may_check_token(entry: Entry) -> bool:
    """Return whether a call takes effect only on a state that the program has seen, and so could have rejected."""
    has_unrecorded_steps = entry.excluded is not None and entry.excluded.name == "steps"
    return entry.f in ("update", "create", "exists") or entry.etag not in (None, ANY_ETAG) or has_unrecorded_steps
