"""Tombstone purge mutants that ignore promises, replicas, the grace period or retries (R34-R38)."""

from __future__ import annotations

from typing import Any

from kvclient.wire.values import NO_BALLOT, NO_BASE_BALLOT, body_times
from kvnode.core import read_quorum
from kvnode.core.model import dedup, operation
from kvnode.core.model.hlc import timestamp_from_ms
from kvnode.core.model.record import EMPTY_KEY_STATE, NO_RECORD, entry_body, expiry_ms
from kvnode.core.model.version import ballot_greatest_at, version_is_absent
from kvnode.core.paxos import change, proposer, register
from kvnode.core.paxos.proposer import Round
from kvnode.core.paxos.quorum_read import FastRead
from kvnode.core.paxos.register import Register, Verdict
from kvnode.server.cluster.view import View
from kvnode.server.coordinator import optimistic_reads
from kvnode.server.coordinator.eventual import read_fanout, reads
from kvnode.server.repair.anti_entropy import responder
from kvnode.server.repair.due_index import DueIndex
from kvnode.server.repair.index_pruner import IndexPruner
from kvnode.server.repair.purge import Purge
from kvnode.server.repair.purge_roles import PurgeRoles
from kvnode.server.repair.purge_steps import PurgeSteps
from kvnode.server.replica.acceptor import Acceptor
from kvnode.server.replica.batch_acks import BatchAcks
from kvnode.server.replica.register_cache import Registers
from kvnode.server.replica.tombstones import ACK_BYTES, Tombstones
from kvnode.testing.simulation.clocks import WALL_EPOCH_MS
from scripts.harness.simulator.patching import Patcher


def waiting_records_are_not_read_again(patch: Patcher) -> None:
    patch.setattr(responder, "_REREAD_AFTER_S", float("inf"))


def new_primary_waits_for_the_full_walk(patch: Patcher) -> None:
    patch.setattr(PurgeRoles, "_primary_partitions", lambda roles: set())


def index_is_never_pruned(patch: Patcher) -> None:
    patch.setattr(IndexPruner, "request", lambda pruner: None)


def index_loses_distant_keys(patch: Patcher) -> None:
    add = DueIndex.add

    def near_only(self: Any, key: bytes, due_ms: int, *, holds_value: bool) -> bool:
        return due_ms > WALL_EPOCH_MS + 86_400_000 or add(self, key, due_ms, holds_value=holds_value)

    patch.setattr(DueIndex, "add", near_only)


def freeing_keeps_its_bytes(patch: Patcher) -> None:
    """The bytes of a value are never returned if a round on a quorum takes over from the purge's own."""
    free_by_quorum = Purge._free_by_quorum

    def mutated(self: Any, key: bytes, size_bytes: int) -> None:
        self._running_bytes += size_bytes
        free_by_quorum(self, key, size_bytes)

    patch.setattr(Purge, "_free_by_quorum", mutated)


def all_stores_have_the_default_grace(patch: Patcher) -> None:
    settle_after_ms_in = View.settle_after_ms_in
    patch.setattr(View, "settle_after_ms_in", lambda view, store: settle_after_ms_in(view, view.stores["default"]))


def expiry_skips_its_prepare(patch: Patcher) -> None:
    """Take the primary's own copy of an expired value for every replica's promise, and so miss a renewal."""
    on_promise = Round.on_promise

    def mutated(round_: Round, replica: int, promise: proposer.ReplicaState, now_ms: int) -> proposer.Next:
        body = entry_body(promise.overlay) or promise.committed.body
        is_expiry = round_.operations[0].identity == operation.RESOLVE and 0 < expiry_ms(body) <= now_ms
        members = round_.voters.members
        voters = [index for index in range(members.bit_length()) if members >> index & 1] if is_expiry else [replica]
        return max(on_promise(round_, voter, promise, now_ms) for voter in voters)

    patch.setattr(Round, "on_promise", mutated)


def floor_ignores_promises(patch: Patcher) -> None:
    def leave(self: Any, ballot: Any, horizon: Any) -> Any:
        self.floor = self.promised = max(self.floor, ballot)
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
    original = PurgeSteps._send_step

    def few(self: Any, attempt: Any, stage: int, targets: Any) -> None:
        up = tuple(index for index in targets if self._peers.up >> index & 1)
        original(self, attempt, stage, up)
        if not up:
            self._advance(attempt)

    def identity(kind: int, copies: int, *rest: Any) -> Any:
        return operation.identity_read(kind, 0, *rest)

    patch.setattr(Purge, "_missing", lambda self, placement: -1)
    patch.setattr(PurgeSteps, "_send_step", few)
    patch.setattr("kvnode.server.coordinator.strong.rounds.identity_read", identity)


def purge_round_ignores_what_replicas_hold(patch: Patcher) -> None:
    patch.setattr("kvnode.server.repair.purge_steps.holds_only", lambda key_state, ballot: True)


def purge_batch_shares_its_first_outcome(patch: Patcher) -> None:
    ack = BatchAcks.ack

    def first(self: Any, own: bytes) -> None:
        ack(self, self._acks[0] if len(own) == ACK_BYTES and self._acks[0] else own)

    patch.setattr(BatchAcks, "ack", first)


def purge_skips_settle_step(patch: Patcher) -> None:
    remove = Register.remove

    def settle(self: Any, ballot: Any, now_ms: int, grace_ms: int) -> Any:
        return Verdict.REPEAT

    def at_once(self: Any, ballot: Any, horizon: Any) -> Any:
        key_state = self.latest
        if key_state.committed_ballot == ballot:
            self.latest = key_state._replace(settled=True)
        verdict = remove(self, ballot, horizon)
        if verdict is not Verdict.DONE:
            self.latest = key_state
        return verdict

    patch.setattr(Register, "settle", settle)
    patch.setattr(Register, "remove", at_once)


def purge_skips_grace_period(patch: Patcher) -> None:
    patch.setattr(View, "settle_after_ms", lambda view, name: 0)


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
    patch.setattr(dedup, "ends_ms", lambda encoded: 0)
    patch.setattr(Round, "anchor", lambda self: self.ballot if self.record.body == self.base.body else NO_BALLOT)
    purgeable = Register._purgeable

    def mutated(self: Any, ballot: Any) -> Any:
        key_state = self.latest
        if key_state.committed_ballot:
            self.latest = key_state._replace(committed=key_state.committed._replace(dedup_table=b""))
        verdict = purgeable(self, ballot)
        self.latest = key_state
        return verdict

    patch.setattr(Register, "_purgeable", mutated)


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
    original = Tombstones.on_row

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
            if not register.pins and register.latest == key_state and register._raise_floor(NO_BALLOT, horizon) == 0:
                self._registers.remove(register, lambda: None)
                return False
        return original(self, key, key_state)

    patch.setattr(Tombstones, "on_row", drop)
