"""The state machines of `core` stop a caller that breaks their invariants (decision 0007)."""

from __future__ import annotations

import pytest
from unit.core.builders import MS, ballot, operation, promise, put, register

from kvnode.core import membership
from kvnode.core.model.operation import APPLIED, FENCED, NOT_APPLIED, Result
from kvnode.core.model.record import NO_ENTRY
from kvnode.core.paxos.proposer import CachedPromise, Next, Round
from kvnode.core.quorum import Quorums, Voters
from kvnode.core.ring import RingNode, RingRecord
from kvnode.core.txn.coordinator import Next as TxnNext
from kvnode.core.txn.coordinator import TxnStateMachine


def proposing():
    round_ = Round(ballot(9), ballot(10), [operation(put())], Voters(0b111, Quorums(3, 2, 2)))
    assert [round_.on_promise(replica, promise(committed=3), MS) for replica in (0, 1)] == [Next.WAIT, Next.PROPOSE]
    return round_


def test_a_round_proposes_only_one_record():
    """R18."""
    round_ = proposing()
    with pytest.raises(AssertionError, match="second record"):
        round_.begin_cached(CachedPromise(round_.ballot, round_.base_ballot, NO_ENTRY), round_.base, NO_ENTRY, MS)


def test_a_promise_is_not_cached_without_an_accept_quorum():
    """R19."""
    round_ = proposing()
    round_.on_accepted(0, NO_ENTRY)
    with pytest.raises(AssertionError):
        round_.cached_promise()


def test_a_state_is_not_made_visible_without_a_row_write():
    """R6."""
    acceptor = register()
    with pytest.raises(AssertionError, match="no row write"):
        acceptor.on_durable(acceptor.latest)


def test_a_transaction_does_not_commit_while_it_prewrites():
    """R55."""
    with pytest.raises(AssertionError):
        TxnStateMachine(1, 2).on_commit_result(Result(APPLIED))


def test_a_run_that_is_not_fenced_is_not_reported_as_aborted():
    """R55."""
    txn = TxnStateMachine(2, 2)
    assert txn.on_prewrite_result(1, txn.run, Result(NOT_APPLIED)) is TxnNext.CHECK_STATUS
    with pytest.raises(AssertionError, match="not fenced"):
        txn.on_status_result(Result(FENCED, run=txn.run - 1, is_final=True))


def test_an_epoch_that_no_node_could_decode_is_not_proposed():
    """R39."""
    ring = RingRecord(4, (RingNode("n1", "", 1.0, 1),), {"default": Quorums(1, 1, 1)})
    larger = ring._replace(nodes=(*ring.nodes, RingNode("n2", "", 1.0, 2)))
    with pytest.raises(AssertionError, match="decode"):
        membership.begin_change(membership.Epoch(1, ring, None, {"n1": ("h", 1)}), larger, {})
