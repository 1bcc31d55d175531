"""Mutants of the calls that take an operation id or a lease from their caller (R21, R70, R217, R218, R281, R283)."""

from __future__ import annotations

from kvclient import runtime
from kvclient.operation_ids import SERIES_BYTES, BackdatedId, IssuedIds, OperationId
from kvclient.ops.locks.holder import Holder
from kvclient.ops.requests import ttls
from kvclient.ops.updates import id_chain
from kvclient.ops.updates.id_chain import IdChain
from kvclient.state.unknown_writes import UnknownWrites
from kvnode.core.paxos import change
from scripts.harness.simulator.patching import Patcher


def each_retry_has_its_own_chain(patch: Patcher) -> None:
    """After its first id is refused, a call continues under ids that its retries cannot find."""

    def mutated(operation: OperationId) -> OperationId:
        return operation._replace(series=runtime.random_bytes(SERIES_BYTES))

    patch.setattr(OperationId, "next", mutated)


def gates_are_passed_without_a_record(patch: Patcher) -> None:
    """A call skips the gates of its chain, so a retry that gives up does not look beyond the first."""

    async def mutated(chain: IdChain) -> None:
        chain._position += 1
        if chain._position == id_chain._gate_of(chain._position):
            chain._position += 1

    patch.setattr(IdChain, "advance", mutated)


def failed_read_denies_an_earlier_commit(patch: Patcher) -> None:
    patch.setattr(IssuedIds, "may_have_been_applied", lambda issued, operation: False)


def ttl_counts_from_the_issue_time(patch: Patcher) -> None:
    fields = ttls.content_and_ttl
    patch.setattr(ttls, "content_and_ttl", lambda change, name, *rest: fields(change, BackdatedId(*name), *rest))


def refusal_of_one_id_ends_the_chain(patch: Patcher) -> None:
    """A call reports "not applied" without asking whether an earlier call has committed under one of its ids."""

    async def mutated(*arguments: object) -> None:
        return None

    patch.setattr(IdChain, "cancel", mutated)


def takeover_is_taken_for_a_renewal(patch: Patcher) -> None:
    patch.setattr(Holder, "owns", lambda holder, item: True)


def repeated_outcome_is_not_flagged(patch: Patcher) -> None:
    """A retried update takes the outcome of another retry's write for that of its own."""
    patch.setattr(change, "_may_be_update", lambda operation: False)


def unknown_writes_are_not_settled(patch: Patcher) -> None:
    """A read ignores the writes of its client whose outcome is unknown."""
    patch.setattr(UnknownWrites, "add", lambda table, write: None)
