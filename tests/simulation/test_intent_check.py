"""The oracle's checks of two-phase commit, with made-up records (R54, R55)."""

from __future__ import annotations

import pytest

from kvclient.wire.values import body_pack
from kvnode.core.model.dedup import ENTRY_BYTES
from kvnode.core.model.intents import Intent, encode_txn_state, make_commit_record
from kvnode.core.model.record import Record
from kvnode.core.model.version import ballot_make, version_strong
from scripts.harness.simulator.intent_check import IntentChecker
from scripts.harness.simulator.violation import Violation

NAME = b"series", 1
OLD, NEW = (body_pack(version_strong(ballot_make(n << 32, 1, 1, n), 0), 0, 0, b"\0%d" % n) for n in (1, 2))
INTENT = Intent(*NAME, 0, 0, 0, 0, 0, b"digest", b"primary", NEW)
STEPS = {
    "lock": (b"secondary", Record(OLD, encode_txn_state(INTENT, {}, ENTRY_BYTES))),
    "apply": (b"secondary", Record(NEW, b"")),
    "discard": (b"secondary", Record(OLD, b"")),
    "commit": (
        b"primary",
        Record(NEW, encode_txn_state(None, {NAME: make_commit_record(*NAME, [b"secondary"])}, ENTRY_BYTES)),
    ),
    "forget": (b"primary", Record(NEW, b"")),
}


def violation(steps: str) -> str:
    checker = IntentChecker(lambda key: ())
    try:
        for step in steps.split():
            checker.on_chosen(*STEPS[step])
    except Violation as error:
        return str(error).partition(":")[0]
    return ""


def test_a_resolution_may_be_noticed_while_the_commit_is_checked() -> None:
    """A change of the ring can make both records chosen at once."""
    unnoticed = [STEPS["apply"]]

    def outcomes_at(key):
        if key == b"secondary" and unnoticed:
            checker.on_chosen(*unnoticed.pop())
        return [NAME]

    checker = IntentChecker(outcomes_at)
    for step in ("lock", "commit", "forget"):
        checker.on_chosen(*STEPS[step])
    assert unnoticed == []


@pytest.mark.parametrize(
    ("steps", "expected"),
    [
        ("lock commit apply forget", ""),
        ("lock discard", ""),
        ("commit", "transaction commits without a lock"),
        ("lock discard commit", "transaction commits without a lock"),
        ("lock apply", "intent was applied without a commit"),
        ("lock commit discard", "intent of a committed transaction was discarded"),
        ("lock commit forget", "commit record was dropped before the intents were resolved"),
    ],
)
def test_only_the_orders_of_two_phase_commit_pass(steps, expected) -> None:
    assert violation(steps) == expected
