"""Tests that each known violation is caught by the right checker, with evidence.

A checker must also raise no false alarms, so borderline valid histories are tested too. Real versions are used where
their order matters.
"""

from __future__ import annotations

from dataclasses import replace

import pytest
from unit.checkers.histories import (
    counted,
    created,
    deleted,
    eventual_delete,
    eventual_read,
    eventual_write,
    final_read,
    good_history,
    hard_history,
    history,
    read,
    refused,
    swapped,
    wrote,
)

from kvclient.wire.values import Version, format_etag
from kvnode.testing.checker.check import check_history
from kvnode.testing.checker.history import Operation


def version(number: int) -> str:
    return format_etag(Version(number.to_bytes(44, "big")))


def etagged(operation: Operation, number: int) -> Operation:
    return replace(operation, saw_etag=version(number))


def session_read(saw: str | None, call: int, ret: int, number: int = 0) -> Operation:
    """Return a read in the session "s1"."""
    return eventual_read(saw, call, ret, session="s1", saw_etag=version(number) if number else None)


VIOLATIONS = {
    "a stale read": (["linear"], [wrote("a", 0, 1), wrote("b", 2, 3), read("a", 4, 5)]),
    "a lost write": (["linear"], [wrote("a", 0, 1), read(None, 2, 3)]),
    "a resurrection": (["linear"], [wrote("a", 0, 1), deleted(2, 3), read("a", 4, 5)]),
    "a resurrection in a final read": (["superseded"], [wrote("a", 0, 1), deleted(2, 3), final_read("a", 9, "n1")]),
    "a lost write in a final read": (["superseded"], [wrote("a", 0, 1), final_read(None, 9, "n1")]),
    "an old write in a final read": (["superseded"], [wrote("a", 0, 1), wrote("b", 2, 3), final_read("a", 9, "n1")]),
    "a lost eventual write": (["superseded"], [eventual_write("a", 0, 1), final_read(None, 9, "n1")]),
    "an eventual write that overrides a later strong write": (
        ["mixed"],
        [eventual_write("w", 0, 1), wrote("a", 2, 3), read("w", 4, 5)],
    ),
    "an eventual delete undone in a final read": (
        ["succession"],
        [eventual_write("a", 0, 1, node="n1"), eventual_delete(2, 3, node="n1"), final_read("a", 9, "n2")],
    ),
    "an eventual write undone in a final read": (
        ["succession"],
        [eventual_write("a", 0, 1, node="n1"), eventual_write("b", 2, 3, node="n1"), final_read("a", 9, "n2")],
    ),
    "an old delete that wins": (
        ["succession"],
        [
            eventual_write("a", 0, 1),
            eventual_delete(2, 3, node="n1"),
            eventual_write("b", 4, 5, node="n1"),
            final_read(None, 9, "n2"),
        ],
    ),
    "a value out of thin air": (["origin"], [read("a", 0, 1)]),
    "a value of a failed write": (["origin"], [wrote("a", 0, 1, status="fail"), read("a", 2, 3)]),
    "a dirty read": (["origin"], [wrote("a", 0, 1, status="fail"), eventual_read("a", 0, 1)]),
    "a value before it was written": (["origin"], [eventual_read("a", 0, 1), eventual_write("a", 2, 3)]),
    "a refused value": (
        ["origin"],
        [wrote("a", 0, 1), refused("create", "b", 2, 3, "a"), read("b", 4, 5)],
    ),
    "an unchosen value that was read": (
        ["chosen"],
        [wrote("a", 0, 1), wrote("b", 2, None), eventual_read("b", 3, 4), read("a", 5, 6)],
    ),
    "one ETag, two winners": (
        ["unique"],
        [wrote("a", 0, 1, "A"), swapped("A", "b", 2, 9, "B"), swapped("A", "c", 2, 9, "C")],
    ),
    "two creates": (["unique"], [created("a", 0, 9), created("b", 0, 9)]),
    "three creates, one delete": (
        ["unique"],
        [created("a", 0, 9), created("b", 0, 9), created("c", 0, 9), deleted(0, 9)],
    ),
    "an ETag with two values": (["versions"], [wrote("a", 0, 1, "A"), wrote("b", 2, 3, "A")]),
    "an ETag that was never returned": (["versions"], [wrote("a", 0, 1, "A"), swapped("X", "b", 2, 3, "B")]),
    "a decreasing version": (["versions"], [etagged(wrote("a", 0, 1), 9), etagged(wrote("b", 2, 3), 8)]),
    "a reused version": (["versions"], [etagged(wrote("a", 0, 1), 9), etagged(wrote("a", 2, 3), 9)]),
    "a read of an older version": (
        ["versions"],
        [
            etagged(wrote("a", 0, 3), 8),
            etagged(read("b", 4, 5), 9),
            etagged(wrote("b", 0, 9), 9),
            etagged(read("a", 6, 7), 8),
        ],
    ),
    "a session that reads an older version": (
        ["sessions"],
        [
            etagged(wrote("a", 0, 1), 1),
            etagged(wrote("b", 2, 3), 2),
            session_read("b", 4, 5, 2),
            session_read("a", 6, 7, 1),
        ],
    ),
    "a session that misses a value it had read": (
        ["sessions"],
        [etagged(wrote("a", 0, 1), 1), session_read("a", 2, 3, 1), session_read(None, 4, 5)],
    ),
    "a session that misses its own delete": (
        ["sessions"],
        [etagged(wrote("a", 0, 1), 1), deleted(2, 3, session="s1"), session_read("a", 4, 5, 1)],
    ),
    "a cached read that is too stale": (
        ["cached"],
        [wrote("a", 0, 1), wrote("b", 2, 3), eventual_read("a", 1_000_004, 1_000_005, max_age_ms=1)],
    ),
    "a cached read that misses its client's write": (
        ["cached"],
        [wrote("a", 0, 1), wrote("b", 2, 3, client="c"), eventual_read("a", 4, 5, client="c", max_age_ms=9)],
    ),
    "a lost increment": (["counters"], [counted(1, 0, 1), counted(1, 2, 3)]),
    "an increment that counts twice": (["origin"], [counted(1, 0, 1), read(2, 2, 3)]),
    "an unknown increment that counts twice": (
        ["origin"],
        [counted(1, 0, 1), counted(None, 2, None), read(3, 4, 5)],
    ),
    "an add that counts twice within the bounds": (
        ["origin"],
        [counted(1, 0, 1), counted(5, 2, 3, by=4), counted(None, 4, None, by=16), read(9, 5, 6)],
    ),
    "a refused add that counts": (
        ["origin"],
        [counted(1, 0, 1), refused("incr", 4, 2, 3, 1), counted(None, 4, None, by=16), read(5, 5, 6)],
    ),
    "a final read that misses an increment": (
        ["superseded", "convergence"],
        [counted(1, 0, 1), counted(2, 2, 3), final_read(1, 9, "n1"), final_read(2, 9, "n2")],
    ),
    "replicas that differ": (
        ["convergence"],
        [eventual_write("a", 0, 1), eventual_write("b", 0, 1), final_read("a", 9, "n1"), final_read("b", 9, "n2")],
    ),
    "replicas with two versions": (
        ["convergence"],
        [wrote("a", 0, 1), final_read("a", 9, "n1", "A"), final_read("a", 9, "n2", "B")],
    ),
}


@pytest.mark.parametrize("name", VIOLATIONS)
def test_violation_is_caught_by_the_expected_checkers(name: str) -> None:
    caught_by, operations = VIOLATIONS[name]
    report = check_history(history(*operations))
    caught = {finding.checker for finding in report.findings}
    assert not report.is_ok
    assert set(caught_by) <= caught, str(report)


@pytest.mark.sampled(10)
@pytest.mark.parametrize("name", VIOLATIONS)
def test_violation_is_found_among_valid_operations(name: str) -> None:
    """The history also contains many valid operations on another key."""
    caught_by, operations = VIOLATIONS[name]
    others = [replace(one, key="other") for one in good_history(1, 100)]
    violation = [replace(one, key="planted") for one in operations]
    report = check_history(history(*others, *violation))
    assert {finding.key for finding in report.findings} == {"planted"}
    assert set(caught_by) <= {finding.checker for finding in report.findings}
    assert all({one.key for one in finding.evidence} == {"planted"} for finding in report.findings)


@pytest.mark.parametrize(
    "operations",
    [
        pytest.param([wrote("a", 0, 1), wrote("b", 2, 5), read("a", 4, 5)], id="a concurrent write"),
        pytest.param([wrote("a", 0, None), wrote("b", 2, 3), read("a", 4, 5)], id="an unknown write that comes late"),
        pytest.param([wrote("a", 0, 1), deleted(2, None), read(None, 4, 5)], id="an unknown delete"),
        pytest.param([wrote("a", 0, 1, ttl_ms=5), read(None, 4, 5)], id="an expiry"),
        pytest.param([created("a", 0, 1, ttl_ms=5), created("b", 2, 3)], id="a create after an expiry"),
        pytest.param([created("a", 0, 1), eventual_delete(2, None), created("b", 4, 5)], id="a create after a delete"),
        pytest.param(
            [eventual_write("a", 0, 1), eventual_write("b", 2, 3), final_read("a", 9, "n1")], id="a slow clock"
        ),
        pytest.param(
            [eventual_write("a", 0, 1, node="n1"), eventual_delete(2, 3, node="n2"), final_read("a", 9, "n1")],
            id="a delete with a slow clock",
        ),
        pytest.param(
            [eventual_write("a", 0, 5, node="n1"), eventual_delete(2, 3, node="n1"), final_read("a", 9, "n1")],
            id="a delete at the same time",
        ),
        pytest.param(
            [eventual_write("a", 0, 1, node="n1"), eventual_delete(2, None, node="n1"), final_read("a", 9, "n1")],
            id="an unknown eventual delete",
        ),
        pytest.param(
            [eventual_write("a", 0, 1, node="n1"), eventual_delete(2, 3, node="n1"), eventual_read("a", 4, 5)],
            id="a stale read of a deleted key",
        ),
        pytest.param(
            [
                eventual_delete(0, 1, node="n1"),
                eventual_write("a", 2, 3, node="n1"),
                eventual_delete(2, 5),
                final_read(None, 9, "n1"),
            ],
            id="another delete",
        ),
        pytest.param([wrote("a", 0, 1), eventual_read(None, 2, 3)], id="a stale eventual read"),
        pytest.param(
            [etagged(wrote("a", 0, 1), 1), etagged(wrote("b", 2, 3, session="s2"), 2), session_read("a", 4, 5, 1)],
            id="a session that had not seen the newer write",
        ),
        pytest.param(
            [
                etagged(wrote("a", 0, 1), 2),
                session_read("a", 2, 3, 2),
                deleted(4, 9),
                session_read(None, 4, 5),
                session_read("a", 4, 5, 1),
            ],
            id="a session that encounters a delete",
        ),
        pytest.param(
            [
                etagged(wrote("a", 0, 1, ttl_ms=9), 2),
                session_read("a", 2, 3, 2),
                session_read(None, 10_000_000, 10_000_001),
            ],
            id="a session that encounters an expiry",
        ),
        pytest.param(
            [
                etagged(wrote("a", 0, 1, client="d"), 1),
                deleted(2, 3),
                session_read("a", 4, 5, 1),
                session_read(None, 6, 7),
            ],
            id="a session that reads a deleted value from a lagging replica",
        ),
        pytest.param(
            [wrote("a", 0, 1), wrote("b", 2, 3, client="d"), eventual_read("a", 4, 5, client="c", max_age_ms=9)],
            id="a cached read within max_age",
        ),
        pytest.param([eventual_write("a", 0, 1), read(None, 2, 3), final_read("a", 9, "n1")], id="C1"),
        pytest.param([counted(1, 0, 1), counted(None, 2, None), final_read(1, 9, "n1")], id="an unknown increment"),
        pytest.param([etagged(wrote("a", 0, 3), 9), etagged(wrote("b", 2, 5), 8)], id="concurrent versions"),
        pytest.param(
            [etagged(wrote("a", 0, 1), 9), deleted(2, 3), etagged(wrote("b", 4, 5), 8)],
            id="a lower version after a purge",
        ),
        pytest.param(
            [
                etagged(eventual_write("a", 0, 1, ttl_ms=9), 9),
                etagged(read("a", 3_000_000_000, 3_000_000_001), 9),
                etagged(wrote("b", 4_000_000_000, 4_000_000_001), 8),
            ],
            id="a lower version after an expiry delayed by a slow clock",
        ),
        pytest.param(
            [eventual_write("a", 0, 1), eventual_write("a", 0, 1), final_read("a", 9, "n1")], id="a value written twice"
        ),
        pytest.param(
            [wrote("a", 0, 1), final_read("a", 9, "n1"), wrote("b", 10, 11), final_read("b", 12, "n2")],
            id="a change between final reads",
        ),
        pytest.param(
            [wrote("a", 0, 1, "A"), refused("cas", "b", 2, 3, "c", etag="A"), swapped("A", "c", 2, None)],
            id="a failed condition that reveals an unknown swap",
        ),
    ],
)
def test_borderline_valid_history_passes(operations: list[Operation]) -> None:
    report = check_history(history(*operations))
    assert report.is_ok, str(report)
    assert not report.unknown


@pytest.mark.sampled(9)
@pytest.mark.parametrize("seed", range(30))
def test_random_valid_histories_pass(seed: int) -> None:
    report = check_history(good_history(seed, 150, clients=2 + seed % 6, unknown=0.05, weak=0.25 * (seed % 2)))
    assert report.is_ok, str(report)
    assert not report.unknown


def test_exhausted_search_budget_is_reported_as_unknown() -> None:
    report = check_history(hard_history(), steps_max=1000)
    [linear] = [checker for checker in report.checkers if checker.name == "linear"]
    assert linear.verdict == "unknown"
    assert ("linear", "k") in report.unknown
    assert "k: unknown: too many unknown outcomes" in str(report)


@pytest.mark.slow
def test_hard_keys_share_the_total_search_budget() -> None:
    hard = [replace(one, key=f"k{key}") for key in range(50) for one in hard_history()]
    report = check_history(history(*hard), steps_max=1000, steps_in_all_max=2000)
    assert len([name for name, _ in report.unknown if name == "linear"]) == 50


def test_empty_history_has_nothing_to_check() -> None:
    report = check_history([])
    assert report.is_ok
    assert {checker.verdict for checker in report.checkers} == {"nothing to check"}


def test_report_converts_to_json() -> None:
    caught_by, operations = VIOLATIONS["a stale read"]
    report = check_history(history(*operations)).as_json()
    assert report["ok"] is False
    [linear] = [checker for checker in report["checkers"] if checker["name"] == "linear"]
    assert [one["text"] for one in linear["findings"][0]["evidence"]] == [
        "write(a) -> ok",
        "write(b) -> ok",
        "read -> a",
    ]
    assert caught_by[0] == linear["name"]
