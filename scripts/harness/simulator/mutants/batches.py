"""Mutants of request batching and of the lazy updates of Merkle trees (R97, R98)."""

from __future__ import annotations

from typing import Any

from kvnode.server import messages as m
from kvnode.server.cluster.batching import Batch
from kvnode.server.cluster.validation import holds_only
from kvnode.server.repair.anti_entropy import trees
from kvnode.server.replica import acceptor
from kvnode.server.replica.batch_acks import BatchAcks
from scripts.harness.simulator.patching import Patcher


def batch_is_acknowledged_before_sync(patch: Patcher) -> None:
    patch.setattr(BatchAcks, "close", lambda acks: acks._link.send(m.BatchReply(acks._number, acks._acks)))


def batch_has_one_verdict(patch: Patcher) -> None:
    """A replica acknowledges every item of a batch, including those that it rejected."""
    on_accept_batch: Any = acceptor.Acceptor.on_accept_batch
    patch.setattr(
        acceptor.Acceptor, "on_accept_batch", lambda self, link, batch: on_accept_batch(self, _AllYes(link), batch)
    )


class _AllYes:
    def __init__(self, link: Any) -> None:
        self._link, self.index = link, link.index

    def send(self, reply: Any) -> bool:
        if isinstance(reply, m.BatchReply):
            reply = m.BatchReply(reply.number, [b""] * len(reply.acks))
        return isinstance(reply, m.Nack | m.UnseenOverlay | m.Refused) or bool(self._link.send(reply))


def short_promise_hides_newer_record(patch: Patcher) -> None:
    """A replica acknowledges a prepare in a batch although it holds another record than the coordinator."""

    def mutated(key_state: Any, ballot: Any) -> bool:
        return holds_only(key_state._replace(accepted_ballot=b"", committed_ballot=ballot), ballot)

    patch.setattr(acceptor, "holds_only", mutated)


def late_batch_reply_counts_for_next_request(patch: Patcher) -> None:
    """The acknowledgement of a prepare that arrives after the quorum counts as one of the accept."""
    take = Batch.take

    def mutated(batch: Batch, position: int) -> Any:
        if len(batch.rpcs) > 1 and batch.tickets[position] >= 0 and batch.rpcs[position].pending:
            batch.tickets[position] = batch.rpcs[position].ticket
        return take(batch, position)

    patch.setattr(Batch, "take", mutated)


def lazy_tree_keeps_only_first_change(patch: Patcher) -> None:
    defer = trees.Trees._defer

    def mutated(self: Any, partition: int, key: bytes, *states: Any) -> bool:
        return key in self._lags[partition] or defer(self, partition, key, *states)

    patch.setattr(trees.Trees, "_defer", mutated)


def lazy_tree_ignores_overlay(patch: Patcher) -> None:
    patch.setattr(trees, "item_versions", lambda state: state.committed.version)
