"""Tests of the oracle's tombstone purge checks, with hand-written rows (R35-R38)."""

from __future__ import annotations

from contextlib import nullcontext

import pytest

from kvclient.wire.values import NO_BALLOT, NO_BASE_BALLOT, Ballot, body_pack
from kvnode.core.model.record import EMPTY_KEY_STATE, KeyState, Record
from kvnode.core.model.version import ABSENT_VERSION, ballot_make, version_eventual, version_strong
from scripts.harness.simulator.oracle import AcceptQuorums, Oracle
from scripts.harness.simulator.swarm import NO_BIAS, draw
from scripts.harness.simulator.violation import Violation

KEY = b"\0\0default\0k"
REPLICAS = range(3)


class Replicas:
    """An oracle with a manual clock and three replicas that all hold the same tombstone."""

    def __init__(self) -> None:
        self.now_ms = 1.0
        self.oracle = Oracle(2, replicas=3, now_ms=lambda: self.now_ms, grace_ms=2000)
        self.old = committed(1, b"\0old")
        self.tombstone = committed(2, b"")
        for key_state in (self.old, self.tombstone):
            for replica in REPLICAS:
                self.write(replica, as_accepted(key_state))
            for replica in REPLICAS:
                self.write(replica, key_state)

    def write(self, replica: int, key_state: KeyState) -> None:
        """Report a durable row on `replica` to the oracle."""
        self.oracle.on_durable(replica, KEY, key_state)

    def settle(self, *, settled: int = 3, after_ms: int = 2000) -> None:
        """Settle the tombstone on `settled` replicas, with a ballot that is `after_ms` later than its own."""
        ballot = ballot_make((2 << 32) + (after_ms << 16), 1, 1, 9)
        self.settled = self.tombstone._replace(promised=ballot, committed_ballot=ballot, settled=True)
        for replica in range(settled):
            self.write(replica, self.settled)


def committed(number: int, content: bytes) -> KeyState:
    """Return a row with a committed record."""
    ballot = ballot_make(number << 32, 1, 1, number)
    record = Record(body_pack(version_strong(ballot, 0), 0, 0, content), b"")
    return EMPTY_KEY_STATE._replace(promised=ballot, committed_ballot=ballot, committed=record)


def as_accepted(key_state: KeyState) -> KeyState:
    """Return the row in which the committed record of `key_state` is only accepted."""
    return EMPTY_KEY_STATE._replace(
        promised=key_state.promised, accepted_ballot=key_state.committed_ballot, accepted=key_state.committed
    )


def test_tombstone_settled_on_all_replicas_may_be_removed() -> None:
    replicas = Replicas()
    replicas.settle()
    for replica in REPLICAS:
        replicas.write(replica, EMPTY_KEY_STATE)
    assert replicas.oracle.tombstones.count == 3


after_a_tombstone = pytest.mark.parametrize(
    ("settled", "version", "is_allowed"),
    [(1, ABSENT_VERSION, True), (0, ABSENT_VERSION, False), (1, version_eventual(NO_BASE_BALLOT, 1 << 60, 1), False)],
    ids=["placeholder", "unsettled", "value"],
)


@after_a_tombstone
def test_a_replica_goes_back_only_from_a_settled_tombstone_to_a_placeholder(settled, version, is_allowed) -> None:
    replicas = Replicas()
    replicas.settle(settled=settled)
    replicas.oracle.on_local_read(2, KEY, replicas.tombstone.committed.version, is_recovered=True, is_watch=False)
    with nullcontext() if is_allowed else pytest.raises(Violation, match="went backwards"):
        replicas.oracle.on_local_read(2, KEY, version, is_recovered=True, is_watch=False)


@pytest.mark.parametrize("number", [1, 3], ids=["deleted", "later"])
def test_a_placeholder_may_hide_only_a_value_that_the_settled_tombstone_has_superseded(number) -> None:
    replicas = Replicas()
    replicas.settle(settled=1)
    replicas.oracle.on_own_write(2, KEY, committed(number, b"\0value").committed.version)
    with nullcontext() if number == 1 else pytest.raises(Violation, match="went backwards"):
        replicas.oracle.on_local_read(2, KEY, ABSENT_VERSION, is_recovered=True, is_watch=False)


@after_a_tombstone
def test_only_a_placeholder_may_start_the_records_again_after_a_settled_tombstone(settled, version, is_allowed) -> None:
    """R38: a transaction's intent needs a record, and must not spread a settled tombstone again."""
    replicas = Replicas()
    replicas.settle(settled=settled)
    absent = as_accepted(committed(3, b"")._replace(committed=Record(body_pack(version, 0, 3, b""), b"")))
    rows = [
        (replicas.settled if replica < settled else replicas.tombstone)._replace(
            promised=absent.promised, accepted_ballot=absent.accepted_ballot, accepted=absent.accepted
        )
        for replica in range(2)
    ]
    replicas.write(0, rows[0])
    with nullcontext() if is_allowed else pytest.raises(Violation, match="chosen record was skipped"):
        replicas.write(1, rows[1])


@pytest.mark.parametrize(("content", "holders", "check"), [(b"", 2, "before all replicas had it"), (b"\0v", 3, "live")])
def test_settling_requires_a_dead_record_on_all_replicas(content: bytes, holders: int, check: str) -> None:
    replicas, later = Replicas(), committed(3, content)
    for row in (as_accepted(later), later):
        for replica in range(holders):
            replicas.write(replica, row)
    with pytest.raises(Violation, match=check):
        replicas.settle(after_ms=1 << 18)


def test_no_record_may_be_chosen_below_a_settled_tombstone() -> None:
    replicas = Replicas()
    replicas.settle(settled=1, after_ms=1 << 18)
    replicas.write(1, as_accepted(committed(3, b"\0v")))
    with pytest.raises(Violation, match="chosen below a purge"):
        replicas.write(2, as_accepted(committed(3, b"\0v")))


def test_settling_requires_gc_grace_to_have_passed() -> None:
    replicas = Replicas()
    with pytest.raises(Violation, match="settled before gc_grace"):
        replicas.settle(after_ms=1999)


def test_a_new_replica_may_be_sent_the_unsettled_tombstone_first() -> None:
    """R42: of the two old replicas that stream to it, only one has settled the tombstone."""
    replicas = Replicas()
    replicas.settle(settled=1)
    replicas.write(3, replicas.tombstone)
    replicas.write(3, replicas.settled)
    assert replicas.oracle.tombstones.is_settled(KEY, replicas.settled.committed_ballot)


def test_removal_does_not_wait_for_the_copy_of_a_node_whose_join_was_aborted() -> None:
    replicas = Replicas()
    replicas.write(3, replicas.tombstone)
    replicas.settle()
    with pytest.raises(Violation, match="removed before all replicas"):
        replicas.write(0, EMPTY_KEY_STATE)
    replicas.oracle.is_replica = lambda replica, key: replica in REPLICAS
    replicas.write(0, EMPTY_KEY_STATE)
    assert replicas.oracle.tombstones.count == 1


def test_removal_does_not_wait_for_a_leftover_copy_of_a_node_that_joins_again() -> None:
    """R42: the newest ring has the node as a replica, but the node has yet to adopt it and drop its rows."""
    replicas = Replicas()
    replicas.write(3, replicas.tombstone)
    replicas.settle()
    replicas.oracle.has_entered = lambda replica, key: replica in REPLICAS
    replicas.write(0, EMPTY_KEY_STATE)
    assert replicas.oracle.tombstones.count == 1


def test_a_row_may_shrink_to_its_eventual_write_once_for_each_drop() -> None:
    """R42: a row that was queued before the drop becomes durable after it."""
    replicas = Replicas()
    kept = EMPTY_KEY_STATE._replace(overlay=b"\0" + replicas.tombstone.committed.body)
    replicas.oracle.on_dropped(0, KEY)
    replicas.write(0, replicas.tombstone)
    replicas.write(0, kept)
    replicas.write(0, replicas.tombstone)
    with pytest.raises(Violation, match="durable row regressed"):
        replicas.write(0, kept)


def test_a_proposal_is_chosen_once_the_replicas_that_lack_it_are_declared_dead() -> None:
    oracle, value = Oracle(3, replicas=3), committed(1, b"\0value")
    for replica in (0, 1):
        oracle.on_durable(replica, KEY, as_accepted(value))
    oracle.live_replica_count = lambda key, after_epoch: 3
    with pytest.raises(Violation, match="never chosen"):
        oracle.on_durable(0, KEY, value)
    oracle.live_replica_count = lambda key, after_epoch: 2
    oracle.on_durable(1, KEY, value)


def test_a_proposal_is_not_chosen_by_the_death_of_a_replica_that_has_helped_to_overrule_it() -> None:
    oracle, overruled, later = Oracle(3, replicas=3), committed(1, b"\0overruled"), committed(2, b"\0later")
    for row, replicas in ((overruled, (0, 1)), (later, REPLICAS)):
        for replica in replicas:
            oracle.on_durable(replica, KEY, as_accepted(row))
    oracle.live_replica_count, oracle.is_replica = lambda key, after_epoch: 2, lambda replica, key: replica != 2
    with pytest.raises(Violation, match="never chosen"):
        oracle.on_written(0, KEY, overruled)


def test_the_vote_of_a_replacement_does_not_stand_in_for_that_of_a_live_old_replica() -> None:
    """R41. Replica 3 replaces the dead replica 2, and replica 0 has not voted."""
    oracle, value = Oracle(3, replicas=3), committed(1, b"\0value")
    oracle.live_replica_count = lambda key, after_epoch: 2
    oracle.on_proposed(KEY, value.committed_ballot, NO_BALLOT, [], AcceptQuorums(2, [(0b0011, 2), (0b1011, 3)]))
    for replica in (1, 3):
        oracle.on_durable(replica, KEY, as_accepted(value))
    with pytest.raises(Violation, match="never chosen"):
        oracle.on_durable(1, KEY, value)


def test_a_node_that_is_still_in_an_ended_joint_ring_does_not_lower_the_new_quorum() -> None:
    """R41. Replica 3 has replaced the dead replica 2, and replica 0 has not voted. One node still counts two voters."""
    oracle, value = Oracle(3, replicas=3), committed(1, b"\0value")
    oracle.live_replica_count = lambda key, after_epoch: 2 if after_epoch < 2 else 3
    oracle.on_proposed(KEY, value.committed_ballot, NO_BALLOT, [], AcceptQuorums(2, [(0b0011, 2), (0b1011, 3)]))
    for replica in (1, 3):
        oracle.on_durable(replica, KEY, as_accepted(value))
    oracle.on_ring(2, is_new=True)
    with pytest.raises(Violation, match="never chosen"):
        oracle.on_durable(1, KEY, value)


def test_removal_requires_all_replicas_to_have_settled() -> None:
    replicas = Replicas()
    replicas.settle(settled=2)
    with pytest.raises(Violation, match="removed before all replicas"):
        replicas.write(0, EMPTY_KEY_STATE)


@pytest.mark.parametrize("what", ["old", "tombstone"])
def test_purged_tombstone_and_older_values_must_not_reappear(what: str) -> None:
    replicas = Replicas()
    replicas.settle()
    replicas.write(0, EMPTY_KEY_STATE)
    with pytest.raises(Violation, match="purged data reappeared"):
        replicas.write(0, getattr(replicas, what))


def test_removal_overwritten_in_the_same_group_is_still_counted() -> None:
    replicas = Replicas()
    replicas.settle()
    replicas.write(0, committed(3, b"")._replace(committed_ballot=Ballot(b""), committed=EMPTY_KEY_STATE.committed))
    assert replicas.oracle.tombstones.count == 1


def test_floor_must_cover_earlier_promises() -> None:
    replicas = Replicas()
    replicas.settle()
    replicas.write(0, EMPTY_KEY_STATE)
    tombstone, later = replicas.tombstone.committed_ballot, committed(3, b"").committed_ballot
    replicas.oracle.on_removed(0, KEY, later, later)
    with pytest.raises(Violation, match="floor is too low"):
        replicas.oracle.on_removed(0, KEY, later, tombstone)
    with pytest.raises(Violation, match="floor is too low"):
        replicas.oracle.on_start(0, later, {})


@pytest.mark.slow
def test_purge_scenarios_never_combine_eventual_writes_with_clock_faults() -> None:
    """R37 relies on clocks to determine the age of a late write."""
    purged = [scenario for scenario in (draw(seed, NO_BIAS) for seed in range(600)) if scenario.cluster.gc_grace_s]
    assert len(purged) > 40
    for scenario in purged:
        is_eventual = any(not act.strong and act.f != "get" for acts in scenario.clients for act in acts)
        wrong = [fault for fault in scenario.faults if fault.kind in ("clock", "drift", "frozen clock")]
        assert not (is_eventual and (wrong or any(scenario.cluster.offsets_ms))), f"seed {scenario.seed}"
