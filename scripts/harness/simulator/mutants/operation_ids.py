"""Mutants of the calls that take an operation id or a lease from their caller (R70, R217, R218)."""

from __future__ import annotations

from kvclient import runtime
from kvclient.operation_ids import SERIES_BYTES, BackdatedId, OperationId
from kvclient.ops import id_chain, ttls
from kvclient.ops.lock import Lease
from scripts.harness.simulator.patching import Patcher


def each_retry_has_its_own_chain(patch: Patcher) -> None:
    """After its first id is refused, a call continues under ids that its retries cannot find."""
    derive = id_chain.derive

    def mutated(operation: OperationId, count: int) -> list[OperationId]:
        return derive(operation._replace(series=runtime.random_bytes(SERIES_BYTES)), count)

    patch.setattr(id_chain, "derive", mutated)


def ttl_counts_from_the_issue_time(patch: Patcher) -> None:
    fields = ttls.content_and_ttl
    patch.setattr(ttls, "content_and_ttl", lambda change, name, *rest: fields(change, BackdatedId(*name), *rest))


def refusal_of_one_id_ends_the_chain(patch: Patcher) -> None:
    """A call reports "not applied" without asking whether an earlier call has committed under one of its ids."""

    async def mutated(*arguments: object) -> None:
        return None

    patch.setattr(id_chain, "cancel", mutated)


def takeover_is_taken_for_a_renewal(patch: Patcher) -> None:
    patch.setattr(Lease, "_owns", lambda lease, item: True)
