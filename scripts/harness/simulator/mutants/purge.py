"""Tombstone purge mutants that ignore promises, replicas, the grace period or retries (R34-R38, R270)."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from kvclient.wire.values import NO_BALLOT, NO_BASE_BALLOT, TOMBSTONE, body_pack, body_times
from kvnode.core import purge_plan, read_quorum
from kvnode.core.model import dedup, operation
from kvnode.core.model.hlc import timestamp_from_ms
from kvnode.core.model.record import EMPTY_KEY_STATE, NO_ENTRY, NO_RECORD, KeyState, Record, entry_body, expiry_ms
from kvnode.core.model.version import ballot_greatest_at, ballot_ms, version_is_absent, version_successor
from kvnode.core.paxos import change, proposer, register
from kvnode.core.paxos.proposer import Round
from kvnode.core.paxos.quorum_read import FastRead
from kvnode.core.paxos.register import Register, Verdict
from kvnode.core.read_quorum import may_miss_strong_write
from kvnode.server import messages as m
from kvnode.server.cluster.view import View
from kvnode.server.coordinator import optimistic_reads
from kvnode.server.coordinator.eventual import read_fanout, reads
from kvnode.server.repair.anti_entropy import transfer
from kvnode.server.repair.purge import scheduler, steps
from kvnode.server.repair.purge.batches import WHOLE_RING, Obstacle, PurgeBatches
from kvnode.server.repair.purge.due_index import DueIndex
from kvnode.server.repair.purge.reminders import Reminders
from kvnode.server.repair.purge.scheduler import Purge
from kvnode.server.repair.purge.steps import PurgeSteps
from kvnode.server.replica.acceptor import Acceptor
from kvnode.server.replica.late_commits import LateCommits
from kvnode.server.replica.register_cache import Registers
from scripts.harness.simulator.patching import Patcher


def waiting_records_are_not_read_again(patch: Patcher) -> None:
    patch.setattr(transfer, "_REREAD_AFTER_S", float("inf"))


def new_primary_waits_for_the_full_walk(patch: Patcher) -> None:
    follow_roles = Reminders.follow_roles

    def mutated(self: Any) -> list[bytes]:
        follow_roles(self)
        self._needs_rebuild = False
        return []

    patch.setattr(Reminders, "follow_roles", mutated)


def index_is_never_pruned(patch: Patcher) -> None:
    patch.setattr(DueIndex, "prune", lambda index, after: "")


def index_loses_distant_keys(patch: Patcher) -> None:
    patch.setattr("kvnode.server.repair.purge.reminders._HORIZON_MS", 3_600_000)


def freeing_keeps_its_bytes(patch: Patcher) -> None:
    """The bytes of a value are never returned when its round ends."""
    end_round = Purge._end_round
    patch.setattr(Purge, "_end_round", lambda self, key, size_bytes: end_round(self, key, 0))


def all_stores_have_the_default_grace(patch: Patcher) -> None:
    settle_after_ms_in = View.settle_after_ms_in
    patch.setattr(View, "settle_after_ms_in", lambda view, store: settle_after_ms_in(view, view.stores["default"]))


def expiry_skips_its_prepare(patch: Patcher) -> None:
    """Take the primary's own copy of an expired value for every replica's promise, and so miss a renewal."""
    on_promise = Round.on_promise

    def mutated(round_: Round, replica: int, promise: proposer.ReplicaState, now_ms: int) -> proposer.Next:
        body = entry_body(promise.overlay) or promise.committed.body
        is_expiry = round_.operations[0].identity == operation.REWRITE and 0 < expiry_ms(body) <= now_ms
        members = round_.voters.members
        voters = [index for index in range(members.bit_length()) if members >> index & 1] if is_expiry else [replica]
        return max(on_promise(round_, voter, promise, now_ms) for voter in voters)

    patch.setattr(Round, "on_promise", mutated)


def floor_ignores_promises(patch: Patcher) -> None:
    """A replica removes a tombstone although it has given a later promise, which the floor does not cover."""

    def remove(self: Any, ballot: Any) -> Any:
        if self.latest.committed_ballot != ballot or self.latest.overlay or self.latest.accepted_ballot:
            return Verdict.MISMATCH
        self.promised = ballot
        return self._raise_floor(ballot)

    patch.setattr(Register, "remove", remove)


def removal_raises_no_floor(patch: Patcher) -> None:
    def leave(self: Any, horizon: Any) -> Any:
        self.latest, self.digest = EMPTY_KEY_STATE, b""
        return Verdict.DONE

    patch.setattr(Register, "_raise_floor", leave)


def restart_loses_floors_and_promises(patch: Patcher) -> None:
    begin = Registers.__init__

    def start(self: Any, *arguments: Any) -> None:
        begin(self, *arguments)
        self.floors = {}
        self._restart_promise = NO_BALLOT

    patch.setattr(Registers, "__init__", start)


def restart_loses_floors(patch: Patcher) -> None:
    begin = Registers.__init__

    def start(self: Any, *arguments: Any) -> None:
        begin(self, *arguments)
        self.floors = {}

    patch.setattr(Registers, "__init__", start)


def purge_skips_unreachable_replicas(patch: Patcher) -> None:
    plan = PurgeBatches._plan

    def reachable(self: Any, *batch: Any) -> Any:
        up = self._peers.up
        return [(step, tuple(at for at in replicas if up >> at & 1)) for step, replicas in plan(self, *batch)]

    joint = Obstacle(WHOLE_RING, "joint")
    patch.setattr(PurgeBatches, "obstacle", lambda self, placement: joint if self._view.membership.is_joint else None)
    patch.setattr(PurgeBatches, "_plan", reachable)


def _leave_out_last_replica(patch: Patcher, short_step: int) -> None:
    plan = PurgeBatches._plan

    def mutated(self: Any, *batch: Any) -> Any:
        return [(step, replicas[:-1] if step == short_step else replicas) for step, replicas in plan(self, *batch)]

    patch.setattr(PurgeBatches, "_plan", mutated)


def purge_settles_after_a_majority_has_promised(patch: Patcher) -> None:
    _leave_out_last_replica(patch, m.PURGE_PROMISE)


def purge_removes_after_a_majority_has_settled(patch: Patcher) -> None:
    _leave_out_last_replica(patch, m.PURGE_SETTLE)


def _overlook(patch: Patcher, is_dead_anyway: Callable[[KeyState, bytes], bool]) -> None:
    """Make a replica whose row differs in some way take the coordinator's word, and settle whatever it holds."""
    promise, settle = PurgeSteps._promise, Register.settle

    def promise_anyway(self: Any, register: Any, ballot: Any, known: Any, *rest: Any) -> int:
        if not is_dead_anyway(register.latest, known):
            return promise(self, register, ballot, known, *rest)
        return m.PURGE_DONE if register.promise_purge(ballot) is Verdict.DONE else m.PURGE_PROMISED

    def settle_anyway(self: Any, ballot: Any) -> Any:
        state = self.latest
        if settle(self, ballot) is not Verdict.DONE and self.promise == ballot and state.committed_ballot:
            if state.overlay and not is_dead_anyway(state, state.committed_ballot):
                return Verdict.MISMATCH
            tombstone = Record(body_pack(version_successor(state.committed.version), 0, 0, TOMBSTONE), b"")
            self.latest = KeyState(ballot, NO_BALLOT, NO_RECORD, ballot, tombstone, NO_ENTRY, True)
        return Verdict.DONE if self.latest.committed_ballot == ballot else Verdict.MISMATCH

    patch.setattr(PurgeSteps, "_promise", promise_anyway)
    patch.setattr(Register, "settle", settle_anyway)


def purge_ignores_committed_ballots(patch: Patcher) -> None:
    _overlook(patch, lambda state, known: state.committed_ballot != known and not state.accepted_ballot)


def purge_ignores_proposals(patch: Patcher) -> None:
    _overlook(patch, lambda state, known: bool(state.accepted_ballot))


def purge_ignores_entries(patch: Patcher) -> None:
    _overlook(patch, lambda state, known: bool(state.overlay))


def purge_promises_nothing(patch: Patcher) -> None:
    def is_undisturbed(self: Any, ballot: Any) -> bool:
        return self.promise <= ballot and not self.latest.overlay

    patch.setattr(Register, "promise_purge", lambda self, ballot: Verdict.DONE)
    patch.setattr(Register, "_is_undisturbed", is_undisturbed)
    settle = Register.settle

    def promise_and_settle(self: Any, ballot: Any) -> Any:
        self.promised = max(self.promised, ballot)
        return settle(self, ballot)

    patch.setattr(Register, "settle", promise_and_settle)


def purge_ignores_later_promises(patch: Patcher) -> None:
    patch.setattr(Register, "_is_undisturbed", lambda self, _: not (self.latest.overlay or self.latest.accepted_ballot))
    raise_floor = Register._raise_floor
    patch.setattr(Register, "_raise_floor", lambda self, horizon: raise_floor(self, max(horizon, self.promised)))


def purge_trusts_the_time_of_its_ballot(patch: Patcher) -> None:
    promise = PurgeSteps._promise

    def mutated(self: Any, register: Any, ballot: Any, known: Any, past_ms: int, only_expires: bool) -> int:
        return promise(self, register, ballot, known, ballot_ms(ballot), only_expires)

    patch.setattr(PurgeSteps, "_promise", mutated)


def batch_expires_without_promises(patch: Patcher) -> None:
    """Each replica expires its own copy, if that has expired, without knowing what the others hold."""
    plan, expire = PurgeBatches._plan, PurgeSteps._expire

    def without_promises(self: Any, placement: Any, only_expires: bool) -> Any:
        return [(m.PURGE_EXPIRE, placement.owners)] if only_expires else plan(self, placement, only_expires)

    def expire_anyway(self: Any, register: Any, ballot: Any) -> int:
        register.promise_purge(ballot)
        return expire(self, register, ballot)

    patch.setattr(PurgeBatches, "_plan", without_promises)
    patch.setattr(PurgeSteps, "_expire", expire_anyway)


def batch_expires_the_outcomes_too(patch: Patcher) -> None:
    expire = Register.expire
    patch.setattr(Register, "expire", lambda self, ballot: Record(expire(self, ballot).body, b""))


def purge_replies_before_the_sync(patch: Patcher) -> None:
    patch.setattr(Registers, "when_durable", lambda registers, callback: callback())


def purge_ignores_late_commits(patch: Patcher) -> None:
    patch.setattr(LateCommits, "time_ms", lambda drops, key: 0)


def grace_runs_from_a_cached_ballot(patch: Patcher) -> None:
    def mutated(state: KeyState, grace_ms: int) -> int:
        bare = state._replace(committed=Record(state.committed.body, b""))
        return max(ripe_ms(bare, grace_ms), dedup.ends_ms(state.committed.dedup_table))

    ripe_ms = purge_plan.ripe_ms
    for module in (purge_plan, steps, scheduler):
        patch.setattr(module, "ripe_ms", mutated)


def purge_batch_shares_its_first_outcome(patch: Patcher) -> None:
    outcomes = PurgeBatches._outcomes
    patch.setattr(PurgeBatches, "_outcomes", lambda self, *reply: outcomes(self, *reply)[:1] * reply[-1])


def purge_skips_settle_step(patch: Patcher) -> None:
    remove = Register.remove

    def at_once(self: Any, ballot: Any) -> Any:
        self.settle(ballot)
        return remove(self, ballot)

    patch.setattr(PurgeSteps, "_settle", lambda self, register, ballot: m.PURGE_DONE)
    patch.setattr(Register, "remove", at_once)


def purge_skips_grace_period(patch: Patcher) -> None:
    patch.setattr(View, "settle_after_ms_in", lambda view, store: 0)


def stale_writes_are_accepted(patch: Patcher) -> None:
    patch.setattr(Acceptor, "_is_stale", lambda replica, key, register, version, now_ms: False)


def staleness_is_checked_only_for_absent_keys(patch: Patcher) -> None:
    is_stale = Acceptor._is_stale

    def stale(self: Any, key: bytes, register: Any, version: Any, now_ms: int) -> bool:
        known = register.is_absent or register.latest.settled
        return known and is_stale(self, key, register, version, now_ms)

    patch.setattr(Acceptor, "_is_stale", stale)


def staleness_is_unchecked_after_any_change(patch: Patcher) -> None:
    is_stale = Acceptor._is_stale

    def stale(self: Any, key: bytes, register: Any, version: Any, now_ms: int) -> bool:
        key_state = register.latest
        is_late = key_state.settled or version_is_absent(key_state.committed.version)
        return is_late and is_stale(self, key, register, version, now_ms)

    patch.setattr(Acceptor, "_is_stale", stale)


def rejected_operation_rewrites_settled_tombstone(patch: Patcher) -> None:
    apply = change.apply
    patch.setattr(change, "apply", lambda *arguments, **options: apply(*arguments))


def fold_ignores_purged_tombstone(patch: Patcher) -> None:
    patch.setattr(change, "version_fold", lambda base, entry: (base[:28] or NO_BASE_BALLOT) + entry[28:])


def fold_never_assumes_purge(patch: Patcher) -> None:
    fold = proposer.entry_to_fold
    patch.setattr(proposer, "entry_to_fold", lambda promises, base, absent, _: fold(promises, base, absent, NO_BALLOT))


def fold_assumes_purge_only_for_absent_keys(patch: Patcher) -> None:
    fold = proposer.entry_to_fold

    def absent_only(promises: Any, base: Any, is_absent: bool, ballot: Any) -> Any:
        return fold(promises, base, is_absent, ballot if is_absent else NO_BALLOT)

    patch.setattr(proposer, "entry_to_fold", absent_only)


def purge_drops_live_dedup_table(patch: Patcher) -> None:
    ripe_ms = purge_plan.ripe_ms

    def mutated(state: KeyState, grace_ms: int) -> int:
        return ripe_ms(state._replace(committed=Record(state.committed.body, b"")), grace_ms)

    for module in (purge_plan, steps, scheduler):
        patch.setattr(module, "ripe_ms", mutated)


def read_repair_spreads_settled_tombstones(patch: Patcher) -> None:
    def behind(read: Any) -> list[int]:
        return [replica for replica, digest in read._digests.items() if digest.greatest < read.ballot]

    patch.setattr(FastRead, "laggards", property(behind))
    for module in (optimistic_reads, reads, read_fanout, read_quorum):
        patch.setattr(module, "exposed_body", register.visible_body)


def commit_ignores_floor(patch: Patcher) -> None:
    commit = Register.commit

    def mutated(self: Any, ballot: Any, record: Any = NO_RECORD) -> Any:
        floor, self.floor = self.floor, NO_BALLOT
        verdict = commit(self, ballot, record)
        self.floor = floor
        return verdict

    patch.setattr(register.Register, "commit", mutated)


def expired_value_is_dropped_without_tombstone(patch: Patcher) -> None:
    """Each replica drops an expired value by its own clock, without a tombstone or any coordination."""
    original = PurgeSteps.on_row

    def drop(self: Any, key: bytes, key_state: Any) -> bool:
        expires_ms = body_times(key_state.committed.body)[0] if key_state.committed.body else 0
        if (
            expires_ms
            and expires_ms <= self._clock.wall_ms()
            and not key_state.accepted_ballot
            and not key_state.overlay
        ):
            register = self._registers.get(key)
            horizon = ballot_greatest_at(timestamp_from_ms(self._clock.wall_ms() + self._view.max_offset_ms))
            if not register.pins and register.latest == key_state and register._raise_floor(horizon) == 0:
                self._registers.remove(register)
                return False
        return original(self, key, key_state)

    patch.setattr(PurgeSteps, "on_row", drop)


def read_ignores_the_tombstone_of_an_unexpired_value(patch: Patcher) -> None:
    patch.setattr(reads, "may_miss_strong_write", lambda states, body, _: may_miss_strong_write(states, body, 1 << 62))
