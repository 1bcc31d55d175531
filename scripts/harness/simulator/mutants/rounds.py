"""Mutants that break the safety rules of Paxos rounds, quorum reads and commits (R9-R20, R26, R36)."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from kvclient.wire.values import Ballot
from kvnode.core.model.record import KeyState
from kvnode.core.model.version import ballot_timestamp
from kvnode.core.paxos import register
from kvnode.core.paxos.proposer import CachedPromise, ReplicaState, Round
from kvnode.core.paxos.quorum_read import Evidence, FastRead
from kvnode.core.quorum import Quorums
from kvnode.core.read_quorum import Newest, newest
from kvnode.server.coordinator.eventual import read_fanout
from kvnode.server.replica.acceptor import Acceptor
from scripts.harness.simulator.patching import Patcher


def commit_is_not_recorded(patch: Patcher) -> None:
    committed = register._committed

    def mutated(key_state: Any, ballot: Any, record: Any) -> Any:
        done = committed(key_state, ballot, record)
        return done._replace(committed_ballot=key_state.committed_ballot, committed=key_state.committed)

    patch.setattr(register, "_committed", mutated)


def accepted_record_outranks_committed(patch: Patcher) -> None:
    def greatest(promise: ReplicaState) -> Any:
        if promise.accepted_ballot:
            return b"\xff" + promise.accepted_ballot, promise.accepted
        return promise.committed_ballot, promise.committed

    patch.setattr(ReplicaState, "greatest", property(greatest))


def base_is_chosen_by_version(patch: Patcher) -> None:
    def greatest(promise: ReplicaState) -> Any:
        best = max(promise.accepted, promise.committed, key=lambda record: record.version)
        return best.version, best

    patch.setattr(ReplicaState, "greatest", property(greatest))


def cached_ballot_exceeds_promise(patch: Patcher) -> None:
    original, begin = Round.cached_promise, Round.begin_cached

    def jumping(round_: Round) -> CachedPromise:
        cached = original(round_)
        return cached._replace(
            ballot=Ballot((ballot_timestamp(cached.ballot) + (1 << 24)).to_bytes(8, "big") + bytes(20))
        )

    def begin_above(round_: Any, *arguments: Any) -> Any:
        round_.next_ballot = Ballot(round_.ballot[:27] + b"\x01")
        return begin(round_, *arguments)

    patch.setattr(Round, "cached_promise", jumping)
    patch.setattr(Round, "begin_cached", begin_above)


def accept_quorum_is_one(patch: Patcher) -> None:
    propose = Round._propose

    def mutated(round_: Any, outcome: Any) -> Any:
        step = propose(round_, outcome)
        round_.tally.need = 1
        return step

    patch.setattr(Round, "_propose", mutated)


def read_repair_commits_accepted_record(patch: Patcher) -> None:
    def mutated(states: list[KeyState]) -> Newest:
        result = newest(states)
        for state in states:
            if state.accepted_ballot > result.ballot:
                result.ballot, result.record = state.accepted_ballot, state.accepted
        return result

    patch.setattr(read_fanout, "newest", mutated)


def floors_are_ignored(patch: Patcher) -> None:
    init = register.Register.__init__
    patch.setattr(
        register.Register, "__init__", lambda self, key_state, promised, floor=b"": init(self, key_state, promised)
    )


def read_quorum_is_one(patch: Patcher) -> None:
    patch.setattr(Quorums, "read", property(lambda quorums: 1))


def read_returns_highest_unchosen_ballot(patch: Patcher) -> None:
    original = FastRead._evaluate

    def mutated(read: Any) -> Evidence:
        verdict = original(read)
        if verdict in (Evidence.PROVED, Evidence.ROUND) or read._has_crossed_a_purge():
            return verdict
        read.ballot = max(digest.greatest for digest in read._digests.values())
        return Evidence.PROVED

    patch.setattr(FastRead, "_evaluate", mutated)


def read_quorum_is_too_small(patch: Patcher) -> None:
    patch.setattr(Quorums, "read", property(lambda quorums: quorums.n - quorums.q2))


def rejected_accept_drops_piggybacked_commit(patch: Patcher) -> None:
    original = Acceptor.on_accept

    def mutated(replica: Any, link: Any, message: Any) -> Any:
        if message.ballot < replica._registers.get(message.key).promise:
            message = replace(message, commit=b"")
        original(replica, link, message)

    patch.setattr(Acceptor, "on_accept", mutated)


def prepare_is_granted_at_equal_ballot(patch: Patcher) -> None:
    prepare = register.Register.prepare

    def mutated(self: register.Register, ballot: Ballot, physical_ms: int, max_offset_ms: int) -> register.Verdict:
        if ballot == self.promise:
            self.promised = ballot
            return register.Verdict.DONE
        return prepare(self, ballot, physical_ms, max_offset_ms)

    patch.setattr(register.Register, "prepare", mutated)
