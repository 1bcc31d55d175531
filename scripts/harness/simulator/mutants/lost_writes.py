"""Mutants that lose an acknowledged write without a competing one, or let a deleted value return (R109-R113, R131)."""

from __future__ import annotations

from typing import Any

from kvclient.ops.requests import read_check
from kvclient.ops.requests.strong_write import StrongAttempts
from kvclient.state.session import SessionVersions
from kvclient.wire.client_messages import CHECK_ABSENT
from kvclient.wire.values import TOMBSTONE
from kvnode.core.full_disk import may_add_tombstone
from kvnode.core.model import dedup
from kvnode.core.model.operation import APPLIED, Operation, Result
from kvnode.core.model.record import NO_ENTRY
from kvnode.core.paxos import change
from kvnode.core.paxos.key_state import WorkingState
from kvnode.core.paxos.proposer import Round
from kvnode.server.coordinator.budget.gauge import Gauge
from kvnode.server.coordinator.strong.tombstone_allowance import TombstoneAllowance
from kvnode.server.repair.catch_up import CatchUp
from scripts.harness.simulator.mutants.conversion import overtaken_write_is_acknowledged
from scripts.harness.simulator.patching import Patcher


def housekeeping_takes_the_rounds_ballot(patch: Patcher) -> None:
    patch.setattr(WorkingState, "set_as_successor", WorkingState.set)
    overtaken_write_is_acknowledged(patch)  # at one coordinator, a conversion would save the write too (R224)


def eviction_takes_the_rounds_ballot(patch: Patcher) -> None:
    def mutated(key: WorkingState, version: bytes) -> None:
        if key.content and key.version == version and not key.is_locked:
            key.set(TOMBSTONE, 0, key.ballot_ms)

    patch.setattr(change, "evict", mutated)


def store_evicts_below_its_budget(patch: Patcher) -> None:
    patch.setattr(Gauge, "excess_bytes", lambda gauge: gauge.size_bytes() - gauge.bytes_max // 10)


def delete_of_absent_key_writes_nothing(patch: Patcher) -> None:
    edit = WorkingState.edit

    def mutated(key: Any, steps: Any, created_at_ms: int) -> Any:
        body, changes, was_absent = key.body, key.changes, not key.content
        outcome = edit(key, steps, created_at_ms)
        if not was_absent or key.content or outcome[0] != dedup.APPLIED or steps[0].crdt_op is not None:
            return outcome
        key.set_body(body)
        key.changes = changes
        return dedup.UNCHANGED, dedup.NO_VERSION_PADDED

    patch.setattr(WorkingState, "edit", mutated)


def delete_after_a_read_of_absence_writes_nothing(patch: Patcher) -> None:
    edit = WorkingState.edit

    def mutated(key: Any, steps: Any, created_at_ms: int) -> Any:
        is_needless = not key.content and all(step.check == CHECK_ABSENT and not step.content for step in steps)
        if is_needless and steps[0].crdt_op is None and steps[0].amount is None:
            return dedup.UNCHANGED, dedup.NO_VERSION_PADDED
        return edit(key, steps, created_at_ms)

    patch.setattr(WorkingState, "edit", mutated)


def full_disks_skip_the_tombstone_of_an_absent_key(patch: Patcher) -> None:
    execute, skipped = change._execute, set[Operation]()

    def charge(allowance: TombstoneAllowance, key: bytes, operations: list[Operation]) -> None:
        skipped.update(filter(may_add_tombstone, operations))

    def mutated(key: WorkingState, operation: Operation) -> Result:
        if operation not in skipped or key.content:
            return execute(key, operation)
        change._remember(key, operation, dedup.UNCHANGED, dedup.NO_VERSION_PADDED)
        return Result(APPLIED, key.reported_version)

    patch.setattr(TombstoneAllowance, "charge", charge)
    patch.setattr(change, "_execute", mutated)


def round_ignores_its_own_replica(patch: Patcher) -> None:
    on_promise = Round.on_promise

    def mutated(round_: Round, *arguments: Any) -> Any:
        round_.local = NO_ENTRY
        return on_promise(round_, *arguments)

    patch.setattr(Round, "on_promise", mutated)


def client_hedges_past_a_former_holder(patch: Patcher) -> None:
    """R111. tests/simulation/test_default_level.py catches this one."""
    patch.setattr(StrongAttempts, "first_holder", property(lambda _: "", lambda *_: None))


def client_forgets_where_its_write_is(patch: Patcher) -> None:
    patch.setattr(SessionVersions, "holder", lambda seen, name: "")


def client_accepts_an_outdated_read(patch: Patcher) -> None:
    async def mutated(context: Any, message: Any, deadline_s: float, first: Any, seen: Any) -> Any:
        return first.reply

    patch.setattr(read_check, "checked", mutated)


def node_serves_without_catching_up(patch: Patcher) -> None:
    patch.setattr(CatchUp, "_begin", lambda catch_up, now_s: None)
