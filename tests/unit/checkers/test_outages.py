"""The promises of the default level that depend on faults are checked wherever the outages settle them."""

from __future__ import annotations

from dataclasses import replace

import pytest
from unit.checkers.histories import at, broken_rule

from kvclient import InvalidRequest, KvError, StoreFull
from kvnode.testing.checker.rules import Setup
from scripts.harness.call_log import Failure
from scripts.harness.checkers.outages import Conditions, Kind, Outage

HEALTHY = Conditions()
FINAL = at(100, "strong read", saw=1, is_final=True)


def during(kind, began_s=10, ended_s=20):
    return Conditions([Outage(kind, began_s, ended_s, ended_s + 5)])


def broken(calls, conditions=HEALTHY):
    return broken_rule(calls, Setup(extra_rules=conditions.rules))


@pytest.mark.parametrize(
    "call",
    [
        at(10.2, "strong incr", 5, saw=5),
        at(10.2, "strong create", 3),
        at(10.2, "strong read"),
        at(10.2, "eventual read", session="s"),
        at(10.2, "strong touch", result=False),
    ],
    ids=str,
)
def test_a_strong_call_sees_its_clients_write_unless_the_only_copy_is_out_of_reach(call) -> None:
    """R111."""
    calls = [at(9.99, "eventual write", 2, client="a"), replace(call, client="a")]
    assert broken(calls) == broken(calls, during(Kind.SLOW)) == "own calls"
    assert not broken(calls, during(Kind.UNREACHABLE))
    assert not broken([calls[0], call])


@pytest.mark.parametrize("level", ["strong", "eventual"])
@pytest.mark.parametrize("from_s", [11, 12])
def test_only_a_strong_call_may_skip_a_slow_node_and_only_while_that_reports_no_quorum(level, from_s) -> None:
    """R111."""
    calls = [at(10.5, "eventual write", 2, client="a"), at(11.2, f"{level} read", client="a")]
    conditions = replace(during(Kind.SLOW), no_quorum_s=[(from_s, from_s + 0.5)])
    assert bool(broken(calls, conditions)) == ((level, from_s) != ("strong", 11))


def test_a_strong_delete_supersedes_an_eventual_write_even_if_a_disk_is_full() -> None:
    """R68, R110."""
    later = [at(12, "strong delete"), FINAL]
    assert broken([at(11, "eventual write", 1), *later], during(Kind.OTHER)) == "mixed"
    assert broken([at(11, "eventual write", 1), *later], during(Kind.FULL_DISK)) == "mixed"


@pytest.mark.parametrize("level", ["strong", "eventual"])
def test_a_strong_delete_supersedes_an_unknown_write_that_is_no_longer_on_its_way(level) -> None:
    """R110."""
    calls = [at(1, f"{level} write", 1).as_unknown(), at(3, "strong delete"), FINAL]
    assert broken(calls, Conditions(arrived_s={1: 2})) == "final delete"
    assert not broken(calls, Conditions(arrived_s={1: 4}))


@pytest.mark.parametrize(
    ("kind", "written_s", "level", "is_accepted"),
    [
        (Kind.UNREACHABLE, 9.9, "eventual", True),
        (Kind.UNREACHABLE, 9.9, "quorum", False),
        (Kind.UNREACHABLE, 5, "eventual", False),
        (Kind.UNREACHABLE, 12, "eventual", False),
        (Kind.CUT_OFF, 9.9, "eventual", False),
        (Kind.SLOW, 9.9, "eventual", False),
        (Kind.OTHER, 12, "quorum", True),
    ],
)
def test_a_read_may_go_back_only_if_no_copy_is_reachable(kind, written_s, level, is_accepted) -> None:
    """R112."""
    put = at(written_s, f"{level} write", 1, client="a")
    assert broken([put, at(15, "eventual read", client="a")], during(kind)) == ("" if is_accepted else "own calls")
    assert broken([put, at(30, "eventual read", client="a")], during(kind)) == "own calls"


def test_a_read_does_not_go_back_behind_an_earlier_read() -> None:
    calls = [at(2, "eventual write", 1), at(2, "eventual read", saw=1, client="a")]
    assert broken([*calls, at(2.1, "eventual read", client="a")]) == "own calls"
    assert not broken([*calls, at(2.1, "eventual read", client="c")])


@pytest.mark.parametrize("f", ["read", "delete"])
def test_a_node_that_returns_is_not_used_without_its_backlog(f) -> None:
    """R113. A write at the start of the outage may be on the cut-off node alone."""
    later = [at(20.1, f"eventual {f}"), FINAL]
    assert broken([at(15, "strong write", 1), *later], during(Kind.CUT_OFF)) == "replication"
    assert not broken([at(10.5, "eventual write", 1), *later], during(Kind.CUT_OFF))


@pytest.mark.parametrize("f", ["read", "delete"])
def test_a_long_fault_excuses_a_missed_write_for_only_ten_seconds(f) -> None:
    """R185."""
    old, recent = ([at(at_s, "strong write", 1), at(30, f"eventual {f}"), FINAL] for at_s in (19, 21))
    full, other = during(Kind.FULL_DISK, 10, 60), during(Kind.OTHER, 10, 60)
    assert broken(old, full) == broken(recent) == "replication"
    assert not broken(recent, full)
    assert not broken(old, other)
    assert broken(old, replace(other, held_s=lambda write: 19.5)) == "replication"


def test_with_two_nodes_down_only_a_write_after_a_recent_strong_one_may_fail() -> None:
    """R7. No call may be rejected as invalid."""

    def is_wrong(call, *earlier, error=KvError):
        return any(during(Kind.TWO_DOWN).wrong_failures([Failure(call, "default", 15.1, error("failed"))], earlier))

    put, recent = at(15, "eventual write", 2, status="fail"), at(9.9, "strong write", 1)
    assert is_wrong(put, at(5, "strong write", 1))
    assert is_wrong(replace(put, f="read"), recent)
    assert is_wrong(put.as_unknown(), recent)
    assert not is_wrong(put, recent)
    assert not is_wrong(replace(put, mode="quorum"))
    assert is_wrong(replace(put, mode="quorum"), error=InvalidRequest)


@pytest.mark.parametrize(
    ("put_s", "strong_s", "is_wrong"),
    [(9.99, 9.9, False), (11, 9.9, True), (11, 10.9, True), (11, 5, True), (13, 12.9, True)],
)
def test_a_write_is_left_in_doubt_only_as_the_outage_begins(put_s, strong_s, is_wrong):
    """R224."""
    failure = Failure(at(put_s, "eventual write", 2).as_unknown(), "default", 15.1, KvError("timed out"))
    assert any(during(Kind.TWO_DOWN).wrong_failures([failure], [at(strong_s, "strong write", 1)])) == is_wrong


@pytest.mark.parametrize(
    ("held", "budget", "is_wrong"),
    [(28_193, 20_000, False), (28_192, 20_000, True), (1_050_001, 1_000_000, False), (1_050_000, 1_000_000, True)],
)
def test_the_last_node_refuses_a_write_only_beyond_the_margin_of_the_budget(held, budget, is_wrong):
    error = StoreFull(f"it holds about {held} bytes, the write adds 24, and its budget is bytes_max = {budget}; ...")
    failure = Failure(at(15, "eventual write", 2, status="fail"), "default", 15.1, error)
    assert any(during(Kind.TWO_DOWN).wrong_failures([failure], [])) == is_wrong
