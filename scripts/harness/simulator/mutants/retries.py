"""Mutants that apply a retried operation twice, or reject an operation without proof (R14, R17, R18, R23-R25)."""

from __future__ import annotations

from typing import Any

from kvclient.ops.requests import refusal
from kvclient.wire.client_messages import CHECK_ETAG
from kvclient.wire.integers import parse_integer, with_sum
from kvclient.wire.values import body_pack
from kvnode.core.model import dedup
from kvnode.core.model.dedup import DedupTable
from kvnode.core.model.operation import CONFLICT, Result
from kvnode.core.model.record import Record
from kvnode.core.model.version import ABSENT_VERSION
from kvnode.core.paxos import change
from kvnode.core.paxos.change import Change
from kvnode.core.paxos.key_state import WorkingState
from kvnode.core.paxos.proposer import Next, Round
from kvnode.server.coordinator.eventual.lww import Eventual
from kvnode.server.coordinator.strong.rounds import Strong
from scripts.harness.simulator.patching import Patcher


def dedup_records_only_applied_operations(patch: Patcher) -> None:
    remember = change._remember

    def mutated(key: Any, operation: Any, result: Any, version: Any) -> Any:
        if result == dedup.APPLIED:
            remember(key, operation, result, version)

    patch.setattr(change, "_remember", mutated)


def no_op_is_not_recorded(patch: Patcher) -> None:
    patch.setattr(change, "_is_repeatable_success", lambda operation, result: False)


def client_reports_an_outdated_refusal(patch: Patcher) -> None:
    patch.setattr(refusal, "is_outdated", lambda table, change, conflict: False)


def fold_drops_dedup_table(patch: Patcher) -> None:
    fold = change._fold

    def mutated(key: Any, base: Any, entry: Any) -> Any:
        fold(key, base, entry)
        key.dedup_table = DedupTable()

    patch.setattr(change, "_fold", mutated)


def write_drops_dedup_table(patch: Patcher) -> None:
    original = WorkingState.set

    def mutated(key: Any, *arguments: Any) -> Any:
        original(key, *arguments)
        key.dedup_table = DedupTable()

    patch.setattr(WorkingState, "set", mutated)


def dedup_lookup_always_misses(patch: Patcher) -> None:
    patch.setattr(DedupTable, "find", lambda dedup_table, series, sequence: None)


def adds_are_not_deduplicated(patch: Patcher) -> None:
    find = DedupTable.find

    def mutated(dedup_table: Any, session: Any, sequence: Any) -> Any:
        known = find(dedup_table, session, sequence)
        return None if known is not None and known.result == dedup.ADDED else known

    patch.setattr(DedupTable, "find", mutated)


def retried_add_returns_current_value(patch: Patcher) -> None:
    """A retried add returns the key's current value instead of the sum that it originally produced."""
    repeat = change._repeat

    def mutated(key: Any, known: Any) -> Any:
        result = repeat(key, known)
        if known.result != dedup.ADDED:
            return result
        return result._replace(payload=with_sum(result.version, parse_integer(key.content) or 0))

    patch.setattr(change, "_repeat", mutated)


def dedup_ignores_first_incomplete(patch: Patcher) -> None:
    patch.setattr(DedupTable, "is_acknowledged", lambda dedup_table, series, sequence: False)


def dedup_entries_expire_early(patch: Patcher) -> None:
    expire = DedupTable.expire
    patch.setattr(DedupTable, "expire", lambda dedup_table, ballot_ms: expire(dedup_table, ballot_ms + 70_000))


def dedup_evictions_are_not_tracked(patch: Patcher) -> None:
    patch.setattr(DedupTable, "may_have_forgotten", lambda dedup_table, issued_ms, deadline_ms, ballot_ms: False)


def condition_is_checked_on_local_replica_only(patch: Patcher) -> None:
    """Reject an operation without a Paxos round if its condition fails on the local replica (M6d)."""
    submit = Strong.submit

    def mutated(strong: Any, key: bytes, placement: Any, operation: Any) -> None:
        body = strong._registers.get(key).durable.committed.body
        step = operation.steps[0] if operation.steps and operation.txn_step is None else None
        if step is not None and step.check == CHECK_ETAG and body and step.version != body[:44]:
            operation.complete(Result(CONFLICT, body=body))
        else:
            submit(strong, key, placement, operation)

    patch.setattr(Strong, "submit", mutated)


def retried_write_gets_new_timestamp(patch: Patcher) -> None:
    original = Eventual.write
    patch.setattr(Eventual, "write", lambda eventual, write, stamp: original(eventual, write, b""))


def promises_always_prove_base_chosen(patch: Patcher) -> None:
    patch.setattr(Round, "_has_evidence", lambda round_, ballot: True)


def promises_never_prove_base_chosen(patch: Patcher) -> None:
    propose = Round._propose

    def with_a_record(round_: Round, outcome: Change) -> Next:
        nothing = Record(body_pack(ABSENT_VERSION, 0, 0, b""), b"")
        return propose(round_, outcome if outcome.record.body else outcome._replace(record=nothing))

    patch.setattr(Round, "_has_evidence", lambda round_, ballot: False)
    patch.setattr(Round, "_propose", with_a_record)


def read_joins_read_in_progress(patch: Patcher) -> None:
    submit = Strong.submit

    def joining(strong: Any, key: Any, placement: Any, operation: Any) -> Any:
        queue = strong._queues.get(key)
        if queue in strong._reads._open and operation.is_read:
            queue.reading.operations.append(operation)
            return
        submit(strong, key, placement, operation)

    patch.setattr(Strong, "submit", joining)
