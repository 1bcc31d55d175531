"""Each row of the manual's table of guarantees rejects a history, and accepts its neighbour at a weaker level."""

from __future__ import annotations

from dataclasses import replace

import pytest
from unit.checkers.histories import at, broken_rule

from kvnode.testing.checker.operation import KEEP_TTL
from kvnode.testing.checker.rules import Setup

OLD = at(0, "strong write", 1, saw_etag="E1")
ON_THE_OLD_VALUE = [
    at(2, "quorum read", saw=1),
    at(2, "strong read", saw=1),
    at(2, "strong cas", 3, etag="E1"),
    at(2, "strong delete", etag="E1"),
    at(2, "strong create", 3, result=False, saw=1),
    at(2, "strong incr", 10, saw=11),
    at(2, "strong pop", saw=1),
    at(2, "strong update", 3, saw=1),
    at(2, "strong touch"),
    at(2, "quorum exists", saw=1),
]


def final(value):
    return at(100, "strong read", saw=value, is_final=True)


@pytest.mark.parametrize("call", ON_THE_OLD_VALUE, ids=str)
def test_no_call_misses_an_earlier_quorum_write(call) -> None:
    """R31, R114."""
    delete = at(1, "quorum delete")
    assert broken_rule([OLD, delete, call]) == "quorum"
    assert broken_rule([OLD, at(1, "eventual delete", copies=2), call]) == "quorum"
    assert not broken_rule([OLD, at(1, "eventual delete"), call])
    assert not broken_rule([OLD, at(2, "quorum delete"), call])
    assert not broken_rule([OLD, delete.as_unknown(), call])


def test_a_condition_with_an_unknown_outcome_does_not_erase_a_quorum_write() -> None:
    calls = [OLD, at(1, "quorum write", 2), at(2, "strong incr", 10).as_unknown()]
    assert broken_rule([*calls, final(11)]) == "quorum"
    assert not broken_rule([*calls, final(12)])


def test_quorum_reads_may_go_back_only_while_the_write_is_incomplete() -> None:
    write, back = at(1, "quorum write", 2).as_unknown(), at(3, "quorum read", saw=1)
    assert not broken_rule([OLD, write, at(2, "quorum read", saw=2), back])
    assert broken_rule([OLD, write, at(2, "strong read", saw=2), back]) == "quorum"


@pytest.mark.parametrize("n", range(1, 6))
def test_a_read_follows_a_write_exactly_if_their_quorums_overlap(n) -> None:
    for w in range(n + 1):
        for r in range(1, n + 1):
            calls = [at(1, "eventual write", 1, copies=w), at(2, "eventual read", copies=r)]
            assert bool(broken_rule(calls, Setup(n))) == (w + r > n)


@pytest.mark.parametrize("misses", [[at(3, "eventual read", saw=1)], [at(3, "eventual write", 3), final(2)]])
def test_with_n_of_one_a_default_call_can_miss_only_an_intent(misses) -> None:
    """R56."""
    intent = at(1, "strong write", 2, may_be_intent=True)
    assert not broken_rule([OLD, intent, *misses], Setup(1))
    assert broken_rule([OLD, at(1, "strong write", 2), *misses], Setup(1)) == "quorum"
    assert broken_rule([OLD, intent, at(2, "strong read", saw=2), *misses], Setup(1)) == "quorum"
    assert broken_rule([OLD, intent, replace(misses[0], mode="quorum"), *misses[1:]], Setup(1)) == "quorum"


def test_one_replica_shows_a_conditional_write_only_if_the_stores_w_is_n() -> None:
    assert broken_rule([at(1, "eventual create", 1, copies=3), at(2, "eventual read")]) == "overlap"
    assert not broken_rule([at(1, "strong write", 1), at(2, "eventual read")], Setup(3, 1, 3))


@pytest.mark.parametrize(
    ("write", "read", "sizes", "rule"),
    [
        ("quorum", "strong", (3, 1, 3), ""),
        ("quorum", "strong", (3, 2, 3), ""),
        ("strong", "quorum", (3, 1, 3), "quorum"),
        ("strong", "quorum", (3, 3, 1), ""),
        ("strong", "strong", (3, 3, 1), "linear"),
        ("quorum", "strong", (4, 2, 3), "quorum"),
    ],
)
def test_levels_are_ordered_if_the_strong_quorums_overlap_every_majority(write, read, sizes, rule) -> None:
    assert broken_rule([at(1, f"{write} write", 1), at(2, f"{read} read")], Setup(*sizes)) == rule


@pytest.mark.parametrize(
    ("level", "client", "rule"), [("quorum", "", "quorum"), ("eventual", "a", "client"), ("eventual", "b", "")]
)
def test_a_write_loses_only_to_an_earlier_write_that_it_need_not_know(level, client, rule) -> None:
    """R50, R178."""
    seen = at(1, "eventual read", saw=1, client="a")
    assert broken_rule([OLD, seen, at(2, f"{level} write", 2, client=client), final(1)]) == rule


def test_a_session_includes_its_clients_write() -> None:
    """R49."""
    write = at(1, "strong write", 2, client="a")
    assert broken_rule([OLD, write, at(2, "eventual read", saw=1, client="a", session="s")]) == "sessions"
    assert not broken_rule([OLD, write, at(2, "eventual read", saw=1, client="b", session="s")])


def test_a_computed_value_replaces_nothing() -> None:
    """R205."""
    compute = at(1, "strong compute", 5, took_s=3)
    assert broken_rule([at(0, "quorum write", 2), compute]) == "quorum"
    assert broken_rule([at(0, "eventual write", 2), compute, final(5)]) == "computed"
    assert broken_rule([compute, at(2, "quorum delete", client="b"), final(5)]) == "computed"
    assert broken_rule([at(0, "eventual write", 2), replace(compute, status="fail"), final(None)]) == "superseded"
    assert not broken_rule([at(0, "eventual write", 2), compute, final(2)])


def test_expiry_eviction_and_touch_replace_no_later_write() -> None:
    """R109, R131."""
    later, evicts_old = at(1, "quorum write", 2), Setup(may_evict=lambda write, read: write.value == 1)
    assert broken_rule([replace(OLD, ttl_ms=1000), later, final(None)])
    assert broken_rule([OLD, later, final(None)], evicts_old)
    assert not broken_rule([OLD, final(None)], evicts_old)
    assert broken_rule([OLD, later, at(1, "strong touch"), final(1)])


@pytest.mark.parametrize(
    "calls",
    [
        [replace(OLD, ttl_ms=9000)],
        [OLD, at(1, "strong touch", ttl_ms=9000)],
        [replace(OLD, ttl_ms=9000), at(1, "strong write", 2, ttl_ms=KEEP_TTL), at(2, "strong incr", 1, saw=3)],
    ],
)
def test_a_value_expires_no_earlier_than_its_ttl_and_does_not_return(calls) -> None:
    """R63, R106."""
    setup, gone = Setup(clock_error_s=1), at(20, "strong read")
    assert broken_rule([*calls, at(5, "strong read")], setup)
    assert not broken_rule([*calls, gone], setup)
    assert broken_rule([*calls, gone, at(21, "strong exists", saw=1)], setup)
    assert broken_rule([*calls, at(3, "strong write", 7), gone], setup)


def test_a_touch_cannot_expire_a_value_that_was_written_after_it() -> None:
    touch, later = at(1, "strong touch", ttl_ms=1), at(2, "strong write", 2)
    assert broken_rule([OLD, touch, later, final(None)])
    assert not broken_rule([OLD, touch.as_unknown(), later, final(None)])


@pytest.mark.parametrize(
    ("change", "expires_s"),
    [
        (at(1, "strong touch", ttl_ms=90_000), 91),
        (at(1, "strong touch"), 0),
        (at(1, "strong write", 1), 0),
        (at(1, "strong write", 1, ttl_ms=KEEP_TTL), 50),
        (at(1, "strong incr", 0, saw=1), 50),
    ],
    ids=str,
)
def test_a_value_has_the_expiry_that_was_last_set(change, expires_s) -> None:
    """R106."""
    calls, setup = [replace(OLD, ttl_ms=50_000), change], Setup(clock_error_s=1)
    reads = {each: at(2, "strong read", saw=1, expires_ns=each * 10**9) for each in (0, 50, 91)}
    assert [each for each, read in reads.items() if not broken_rule([*calls, read], setup)] == [expires_s]
    assert bool(broken_rule([*calls, at(60, "strong read")], setup)) == (expires_s != 50)


def test_an_increment_of_an_existing_key_creates_none() -> None:
    assert broken_rule([at(1, "strong incr", 5, saw=5, etag="*")]) == "origin"
