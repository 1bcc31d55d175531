"""Mutants of touch, kept expiries, conditional increments, pop and complete counts (R106, R107)."""

from __future__ import annotations

from typing import Any

from kvclient.consistency import ONE_REPLICA, ReadPlan
from kvclient.ops.listings import scan
from kvclient.ops.requests.mutation import Mutation
from kvclient.ops.updates import pop
from kvnode.core.paxos import key_state
from kvnode.core.paxos.key_state import WorkingState
from scripts.harness.simulator.patching import Patcher


def touch_succeeds_on_missing_key(patch: Patcher) -> None:
    needs_value = key_state._needs_value
    patch.setattr(key_state, "_needs_value", lambda step: needs_value(step) and not step.keeps_content)


def increment_creates_missing_key(patch: Patcher) -> None:
    patch.setattr(key_state, "_needs_value", lambda step: step.keeps_content)


def kept_expiry_is_dropped(patch: Patcher) -> None:
    edit = WorkingState.edit

    def mutated(key: Any, steps: Any, created_at_ms: int) -> Any:
        for step in steps:
            step.keeps_expiry = step.amount is not None
        return edit(key, steps, created_at_ms)

    patch.setattr(WorkingState, "edit", mutated)


def pop_deletes_unconditionally(patch: Patcher) -> None:
    def unconditional(name: bytes, action: int, check: int, etag: str, w: int) -> Mutation:
        return Mutation(name, action, w=w)

    patch.setattr(pop, "Mutation", unconditional)


def complete_count_reads_one_replica(patch: Patcher) -> None:
    headers = scan.headers

    async def mutated(*arguments: Any, plan: ReadPlan, **options: Any) -> Any:
        async for rows in headers(*arguments, plan=ONE_REPLICA, **options):
            yield [(key, b"listed") for key, _ in rows] if plan.strong else rows

    patch.setattr(scan, "headers", mutated)
