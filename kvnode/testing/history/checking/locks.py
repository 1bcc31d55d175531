"""Checks that the holders of one lock do not overlap, and that their fencing tokens rise (R81)."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from kvnode.testing.checker.operation import Operation
from kvnode.testing.history.recording.merge import Call, Key
from kvnode.testing.history.recording.records import Hold, shown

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
    ends_last: Hold | None = None
    highest: Hold | None = None
    for hold in holds:
        # A grant can be so late that its lease is already over, and another holder has come in between.
        is_exclusive = not may_overlap and hold.until_ns > hold.granted_ns
        if ends_last and is_exclusive and hold.granted_ns < ends_last.until_ns:
            return LEASES, [held(ends_last), held(hold)]
        if highest and hold.token <= highest.token:
            if is_exclusive or hold.token == highest.token or highest.granted_ns < hold.asked_ns:
                return TOKENS, [held(highest), held(hold)]
        else:
            highest = hold
        if ends_last is None or hold.until_ns > ends_last.until_ns:
            ends_last = hold
    return None
