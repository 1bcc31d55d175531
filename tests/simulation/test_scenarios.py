"""Tests of scenario generation, fault states and the oracle."""

from __future__ import annotations

import random
from collections import Counter

import pytest

from kvclient.wire.values import NO_BALLOT, Ballot, body_pack
from kvnode.core.model.record import EMPTY_KEY_STATE, Record, entry_make
from kvnode.core.model.version import ballot_make, version_eventual, version_strong
from scripts.harness.simulator.faults import KINDS, PERMANENT, FaultState, combine_faults
from scripts.harness.simulator.nemesis import ONE_SHOT_ACTIONS
from scripts.harness.simulator.oracle import Oracle
from scripts.harness.simulator.scenario import Cluster, Fault
from scripts.harness.simulator.swarm import CALL_WEIGHTS, SHAPES, draw
from scripts.harness.simulator.violation import Violation

SEEDS = range(400)
FIVE = Cluster(nodes=5, replicas=5, q1=3, q2=3)


@pytest.mark.slow
def test_seeds_cover_every_fault_call_and_cluster_shape() -> None:
    scenarios = [draw(seed) for seed in SEEDS]
    faults = Counter(fault.kind for scenario in scenarios for fault in scenario.faults)
    assert set(faults) == set(KINDS)
    calls = {act.f if act.strong else f"weak {act.f}" for s in scenarios for acts in s.clients for act in acts}
    assert calls == {f for kind in CALL_WEIGHTS.values() for f in kind} | {
        "sum",
        "watch",
        "lock",
        "ledger",
        "join",
        "weak join",
        "watch prefix",
        "canary",
        "backup",
        "promise",
        "outage",
        "strong burst",
        "weak write burst",
    }
    assert {(s.cluster.nodes, s.cluster.replicas, s.cluster.q1, s.cluster.q2) for s in scenarios} == set(SHAPES)


@pytest.mark.slow
def test_no_more_nodes_are_damaged_than_the_quorums_tolerate() -> None:
    for seed in SEEDS:
        scenario = draw(seed)
        cluster = scenario.cluster
        damaged = {node for fault in scenario.faults if fault.kind in PERMANENT for node in fault.nodes}
        assert len(damaged) <= cluster.replicas - max(cluster.q1, cluster.q2)


def test_overlapping_fault_stays_in_effect_when_another_ends() -> None:
    cut = Fault("one-way", 0, 10, (0, 3))
    parted = Fault("partition", 0, 20, (0, 1))
    assert (0, 3) in combine_faults([cut], FIVE, 2).blocked
    both = combine_faults([cut, parted], FIVE, 2).blocked
    assert both == combine_faults([parted], FIVE, 2).blocked
    assert combine_faults([], FIVE, 2) == FaultState()


@pytest.mark.parametrize("seed", range(50))
def test_fault_state_is_independent_of_fault_order(seed: int) -> None:
    rng = random.Random(seed)
    drawn = [Fault(kind, 0, 1, *KINDS[kind].draw(rng, FIVE, 2)) for kind in rng.sample(tuple(KINDS), 8)]
    state = combine_faults(drawn, FIVE, 2)
    assert combine_faults(drawn[::-1], FIVE, 2) == state
    for fault in drawn:
        assert combine_faults([fault], FIVE, 2).blocked <= state.blocked


@pytest.mark.slow
def test_every_drawn_ongoing_fault_has_an_effect() -> None:
    one_shot = set(ONE_SHOT_ACTIONS) - {"crash", "power loss"}
    for seed in SEEDS:
        scenario = draw(seed)
        clear = combine_faults([], scenario.cluster, len(scenario.clients))
        for fault in scenario.faults:
            if fault.kind not in one_shot and not (
                fault.kind == "steered" and len(fault.nodes) == scenario.cluster.nodes
            ):
                assert combine_faults([fault], scenario.cluster, len(scenario.clients)) != clear, fault


def test_partition_can_also_separate_clients() -> None:
    blocked = combine_faults([Fault("partition", 0, 1, (0,), 0b01)], FIVE, 2).blocked
    first, second = 5, 6
    assert (first, 1) in blocked
    assert (first, 0) not in blocked
    assert (second, 0) in blocked
    assert (second, 1) not in blocked


def test_each_node_reaches_a_majority_in_a_ring_partition() -> None:
    blocked = combine_faults([Fault("ring", 0, 1, (0,))], FIVE, 0).blocked
    for node in range(5):
        assert sum((node, other) not in blocked for other in range(5)) == 3


def test_bridge_node_reaches_both_sides() -> None:
    blocked = combine_faults([Fault("bridge", 0, 1, (2, 0, 1))], FIVE, 0).blocked
    assert not any(2 in pair for pair in blocked)
    assert {(0, 3), (3, 0), (1, 4), (4, 1)} <= blocked
    assert (0, 1) not in blocked


# -- the oracle, with hand-written rows

KEY = b"\0\0default\0k"


def accepted(content: bytes, number: int) -> tuple[Ballot, Record]:
    """Return a ballot and a record with `content` proposed at that ballot."""
    ballot = ballot_make(1000 << 16, 1, 1, number)
    return ballot, Record(body_pack(version_strong(ballot, 0), 0, 0, content), b"")


def test_oracle_detects_two_records_with_one_ballot() -> None:
    oracle = Oracle(2)
    ballot, one = accepted(b"\0one", 1)
    _, other = accepted(b"\0other", 1)
    key_state = EMPTY_KEY_STATE._replace(promised=ballot, accepted_ballot=ballot, accepted=one)
    oracle.on_durable(0, KEY, key_state)
    with pytest.raises(Violation, match="two records with one ballot"):
        oracle.on_durable(1, KEY, key_state._replace(accepted=other))


def test_a_watch_but_no_get_may_lag_behind_a_write_that_its_node_has_acknowledged() -> None:
    """R29: a stand-in has stored the write, and the coordinator's own disk has not."""
    oracle = Oracle(2)
    old, new = (version_strong(accepted(b"", number)[0], 0) for number in (1, 2))
    oracle.on_own_write(0, KEY, new)
    oracle.on_local_read(0, KEY, old, is_recovered=True, is_watch=True)
    with pytest.raises(Violation, match="went backwards"):
        oracle.on_local_read(0, KEY, old, is_recovered=True, is_watch=False)


def test_committed_record_must_be_chosen() -> None:
    oracle = Oracle(2)
    ballot, record = accepted(b"\0one", 1)
    held = EMPTY_KEY_STATE._replace(promised=ballot, accepted_ballot=ballot, accepted=record)
    marked = EMPTY_KEY_STATE._replace(promised=ballot, committed_ballot=ballot, committed=record)
    oracle.on_durable(0, KEY, held)
    with pytest.raises(Violation, match="never chosen"):
        oracle.on_durable(2, KEY, marked)
    oracle.on_durable(1, KEY, held)
    oracle.on_durable(2, KEY, marked)
    oracle.check_strong_write(KEY, record.version)


def test_replica_is_permanently_bound_by_its_promises() -> None:
    oracle = Oracle(2)
    low, record = accepted(b"\0low", 1)
    high, _ = accepted(b"\0high", 2)
    oracle.on_promised(0, KEY, high)
    with pytest.raises(Violation, match="accepted below a promise"):
        oracle.on_durable(0, KEY, EMPTY_KEY_STATE._replace(promised=low, accepted_ballot=low, accepted=record))
    with pytest.raises(Violation, match="promise was lost"):
        oracle.on_start(0, low)
    oracle.on_start(0, high)
    oracle.on_start(0, low, past_ring_keys={KEY})  # R39: the replica never votes on that key again


def test_unchosen_proposal_must_not_be_returned() -> None:
    oracle = Oracle(2)
    ballot, record = accepted(b"\0one", 1)
    oracle.on_durable(0, KEY, EMPTY_KEY_STATE._replace(promised=ballot, accepted_ballot=ballot, accepted=record))
    with pytest.raises(Violation, match="not chosen"):
        oracle.check_read(KEY, record.version, is_strong=True)


def test_eventual_write_is_lost_only_if_every_disk_that_had_it_is_lost() -> None:
    """R114: the write is durable on W disks, and may be lost with all of them before it
    has propagated.
    """
    oracle = Oracle(2)
    version = version_eventual(NO_BALLOT, 1000 << 16, 1)
    held = EMPTY_KEY_STATE._replace(
        promised=ballot_make(1, 1, 1, 1), overlay=entry_make(body_pack(version, 0, 0, b"\0one"), absent=True)
    )
    assert not oracle.is_lost(KEY, version, 0b111)
    oracle.on_durable(0, KEY, held)
    assert oracle.is_lost(KEY, version, 0b001)
    assert not oracle.is_lost(KEY, version, 0b110)
    oracle.on_durable(1, KEY, held)
    assert not oracle.is_lost(KEY, version, 0b001)
