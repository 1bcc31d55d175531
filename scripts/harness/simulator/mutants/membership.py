"""Mutants of membership changes (R39-R44)."""

from __future__ import annotations

import math
from typing import Any

from kvclient.wire import codes
from kvclient.wire.values import NO_BALLOT
from kvnode.core import membership
from kvnode.core.model.dedup import latest_intent
from kvnode.core.model.operation import ACCEPT_AGAIN
from kvnode.core.model.record import EMPTY_KEY_STATE, NO_ENTRY, Entry
from kvnode.core.model.version import version_is_absent
from kvnode.core.paxos.proposer import Round
from kvnode.core.quorum import Quorums, Tally, Voters
from kvnode.core.write_quorum import WriteAcks
from kvnode.server import messages as m
from kvnode.server.cluster.epochs import Epochs
from kvnode.server.cluster.identity import Identities
from kvnode.server.cluster.rpc import sleep
from kvnode.server.cluster.view import View, ring_key
from kvnode.server.coordinator import ring_change, ring_check
from kvnode.server.coordinator.hints.handoff import Hints
from kvnode.server.coordinator.ring_change import is_current
from kvnode.server.coordinator.scan import Scans
from kvnode.server.coordinator.strong import rounds
from kvnode.server.coordinator.strong.rounds import Strong
from kvnode.server.rebalance.batches import Batch
from kvnode.server.rebalance.handover import Handover
from kvnode.server.rebalance.reconfiguration import Reconfiguration
from kvnode.server.rebalance.streaming import Streaming
from kvnode.server.repair.purge.batches import PurgeBatches
from kvnode.server.repair.purge.scheduler import Purge
from kvnode.server.replica.acceptor import Acceptor
from kvnode.server.replica.deltas import Deltas
from kvnode.server.replica.register_cache import Registers
from scripts.harness.simulator.patching import Patcher


def old_ring_promises_are_lost(patch: Patcher) -> None:
    finished = membership.finish_change
    patch.setattr(membership, "finish_change", lambda epoch, base: finished(epoch, NO_BALLOT))


def handed_over_writes_are_not_passed_on(patch: Patcher) -> None:
    patch.setattr("kvnode.server.replica.acceptor._relay_targets", lambda link, placement: 0)


def replicas_accept_any_epoch(patch: Patcher) -> None:
    """A replica treats every message as if it carried the current epoch."""
    batches = ("on_prepare_batch", "on_accept_batch", "on_read_batch")
    for name in ("on_accept", "on_read", "on_read_repair", "on_commits", *batches):
        patch.setattr(Acceptor, name, _with_current_epoch(getattr(Acceptor, name)))
    takes = Acceptor.takes

    def takes_all(acceptor: Any, link: Any, number: int, epoch: int, **options: Any) -> bool:
        return takes(acceptor, link, number, acceptor._view.epoch, **options)

    patch.setattr(Acceptor, "takes", takes_all)


def _with_current_epoch(handle: Any) -> Any:
    def on_message(acceptor: Any, link: Any, message: Any) -> None:
        message.epoch = acceptor._view.epoch
        handle(acceptor, link, message)

    return on_message


def joint_quorum_ignores_new_replicas(patch: Patcher) -> None:
    """In a joint ring, a quorum of the old replicas is enough."""
    tally = Voters._tally
    patch.setattr(Voters, "_tally", lambda voters, need, joining_need: Tally(voters.members, need))
    assert tally is not Voters._tally


def leaving_replica_acknowledges_alone(patch: Patcher) -> None:
    suffice = WriteAcks._suffice

    def mutated(acks: WriteAcks, replicas: int) -> bool:
        return bool(acks._w == 1 and replicas & acks._local & acks._voters.members) or suffice(acks, replicas)

    patch.setattr(WriteAcks, "_suffice", mutated)


def leaving_replica_skips_ring_check(patch: Patcher) -> None:
    patch.setattr(ring_check, "is_due", lambda view, placement: False)


def change_does_not_wait_for_streams(patch: Patcher) -> None:
    patch.setattr(Reconfiguration, "_awaits_streams", lambda change, reports: False)


def change_waits_for_stalled_streams(patch: Patcher) -> None:
    patch.setattr("kvnode.server.rebalance.reconfiguration._STALLED_S", math.inf)


def adjacent_ring_rejects_eventual_writes(patch: Patcher) -> None:
    patch.setattr(Acceptor, "_takes_from_adjacent_ring", lambda acceptor, number, epoch, keys: False)


def joint_replica_votes_in_next_ring(patch: Patcher) -> None:
    takes = Acceptor._takes_from_adjacent_ring
    patch.setattr(
        Acceptor, "_takes_from_adjacent_ring", lambda acceptor, _, epoch, keys: takes(acceptor, 0, epoch, keys)
    )


def joint_read_queries_old_replicas_only(patch: Patcher) -> None:
    begin = Round.__init__

    def start(self: Any, ballot: Any, next_ballot: Any, operations: Any, voters: Voters) -> None:
        is_read = all(operation.is_read for operation in operations)
        begin(self, ballot, next_ballot, operations, voters.old if is_read else voters)

    patch.setattr(Round, "__init__", start)


def joining_nodes_vote_on_next_ring(patch: Patcher) -> None:
    place = View._place_rings
    patch.setattr(View, "_place_rings", lambda view, epoch: place(view, epoch._replace(ring=epoch.next or epoch.ring)))


def non_participant_proposes_under_wrong_epoch(patch: Patcher) -> None:
    """A node proposes a ring under the epoch that it uses for requests, which is unset while it is not
    participating.
    """
    propose = Reconfiguration.propose

    def under_its_own_number(change: Any, rpc: Any, epoch: Any) -> Any:
        steps = propose(change, rpc, epoch)
        try:
            with Patcher() as now:
                now.setattr(
                    "kvnode.server.rebalance.reconfiguration.ring_key", lambda number: ring_key(change._view.epoch)
                )
                next(steps)
            while True:
                steps.send((yield))
        except StopIteration as end:
            return end.value

    patch.setattr(Reconfiguration, "propose", under_its_own_number)


def non_participant_keeps_participating(patch: Patcher) -> None:
    patch.setattr(View, "is_active", True)


def node_serves_without_identity_check(patch: Patcher) -> None:
    patch.setattr(Identities, "may_serve", True)


def ring_change_waits_for_all_cleanup(patch: Patcher) -> None:
    follow = Reconfiguration._next

    def wait(change: Any, epoch: Any, reports: Any, wish: Any) -> Any:
        if any(report["leaving"] for report in reports.values()):
            raise membership.ChangeRejected("a node is still dropping keys")
        return follow(change, epoch, reports, wish)

    patch.setattr(Reconfiguration, "_next", wait)


def lagging_node_can_lead_ring_change(patch: Patcher) -> None:
    def is_first(change: Any) -> bool:
        names, up = change._view.names, change._peers.up
        members = [node.id for node in change._view.membership.ring.nodes]
        return bool(names[change._view.local] == min(name for name in members if up >> names.index(name) & 1))

    patch.setattr(Reconfiguration, "_is_driver", is_first)


def connected_nodes_count_as_serving(patch: Patcher) -> None:
    ends = Reconfiguration._blocks_quorum

    def mutated(change: Any, reports: Any) -> Any:
        number = change._view.membership.number
        return ends(change, {name: {"epoch": number} for name in reports})

    patch.setattr(Reconfiguration, "_blocks_quorum", mutated)


def change_starts_without_its_sources(patch: Patcher) -> None:
    patch.setattr("kvnode.server.rebalance.feasibility._can_finish", lambda joint, absent: True)


def quorums_include_dead_nodes(patch: Patcher) -> None:
    patch.setattr(Quorums, "without", lambda quorums, dead: quorums)


def streaming_completes_with_too_few_sources(patch: Patcher) -> None:
    patch.setattr(Voters, "has_enough_sources", lambda voters, sources: True)


def old_votes_count_towards_a_lower_q2(patch: Patcher) -> None:
    patch.setattr(Voters, "may_have_false_quorum", lambda voters, decided: False)


def only_joining_nodes_must_finish_streaming(patch: Patcher) -> None:
    def may_follow(voters: Voters, whole: int) -> bool:
        return not voters.joining & ~voters.members & ~whole

    patch.setattr(Voters, "can_finish_change", may_follow)


def streaming_skips_undecided_proposals(patch: Patcher) -> None:
    def decide(streaming: Any, rpc: Any, undecided: Any) -> Any:
        yield from ()
        return True

    patch.setattr(Streaming, "_decide", decide)


def streaming_skips_records_without_value(patch: Patcher) -> None:
    """Streaming skips the record of a key that has no value, as if the receiver did not need it."""
    summarize = Batch.summarize

    def mutated(batch: Any) -> Any:
        for key, state in batch.states.items():
            if version_is_absent(state.committed.version):
                batch.states[key] = EMPTY_KEY_STATE
        return summarize(batch)

    patch.setattr(Batch, "summarize", mutated)


def streaming_sends_no_records(patch: Patcher) -> None:
    patch.setattr(Batch, "records", lambda batch, held, is_settled: [])


def streaming_skips_pending_writes(patch: Patcher) -> None:
    patch.setattr(Registers, "when_written", lambda registers, callback: callback())


def streamed_data_counts_before_sync(patch: Patcher) -> None:
    on_partition_streamed = Streaming.on_partition_streamed

    def count(streaming: Any, link: Any, message: Any) -> None:
        on_partition_streamed(streaming, link, message)
        streaming._durable |= streaming._received

    patch.setattr(Streaming, "on_partition_streamed", count)


def settled_tombstones_are_never_replaced(patch: Patcher) -> None:
    patch.setattr("kvnode.server.repair.purge.scheduler.REWRITE", ACCEPT_AGAIN)


def only_the_primary_finishes_a_purge(patch: Patcher) -> None:
    on_row = Purge.on_row
    patch.setattr(Purge, "on_row", lambda self, key, state: not state.settled and on_row(self, key, state))


def settled_tombstones_are_streamed_as_unsettled(patch: Patcher) -> None:
    patch.setattr(Registers, "commit_settled", lambda *arguments: None)


def streamed_bound_omits_floors(patch: Patcher) -> None:
    promised = Registers.promised

    def mutated(registers: Any) -> Any:
        with Patcher() as now:
            now.setattr(registers, "floors", {})
            return promised(registers)

    patch.setattr(Registers, "promised", mutated)


def old_floors_reject_streamed_records(patch: Patcher) -> None:
    patch.setattr(Acceptor, "_ignores_floor", lambda *arguments: False)


def stored_write_is_rejected_after_ring_change(patch: Patcher) -> None:
    """If the ring changes while a write is being synced, the replica rejects the write although it is stored."""
    put: Any = Acceptor._put

    def fenced(acceptor: Any, register: Any, link: Any, reply: Any) -> None:
        put(acceptor, register, _Fenced(link, acceptor._view), reply)

    patch.setattr(Acceptor, "_put", fenced)


class _Fenced:
    def __init__(self, link: Any, view: View) -> None:
        self._link, self._view, self._epoch = link, view, view.epoch

    def send(self, reply: Any) -> bool:
        if self._view.epoch != self._epoch:
            reply = m.Refused(reply.number, codes.STALE_EPOCH, "")
        return bool(self._link.send(reply))


def returning_replica_keeps_old_rows(patch: Patcher) -> None:
    """A node that becomes a replica of a partition again keeps the stale rows that it had before."""
    patch.setattr(Streaming, "enter", lambda streaming, callback: callback())
    patch.setattr(Streaming, "_start_cleanup", lambda streaming: None)


def emptied_stays_empty(patch: Patcher) -> None:
    """A node takes a partition for empty because it once emptied it, although it has replicated it since."""
    on_epoch = Streaming.on_epoch

    def mutated(streaming: Streaming) -> None:
        emptied = set(streaming._emptied)
        on_epoch(streaming)
        streaming._emptied |= emptied

    patch.setattr(Streaming, "on_epoch", mutated)


def dropped_row_is_read_until_its_removal(patch: Patcher) -> None:
    """A node caches a dropped row, or its digest, from a disk on which the removal is still queued."""
    drop = Registers.drop

    def mutated(registers: Registers, *arguments: Any) -> None:
        drop(registers, *arguments)
        registers._unwritten_drops.clear()

    patch.setattr(Registers, "drop", mutated)


def kept_write_is_removed_and_written_again(patch: Patcher) -> None:
    """A returning replica removes an old row, and stores its eventual write in a second step."""
    drop = Registers.drop

    def mutated(registers: Registers, key: bytes, kept: Entry = NO_ENTRY) -> None:
        drop(registers, key)
        drop(registers, key, kept)

    patch.setattr(Registers, "drop", mutated)


def superseded_deltas_stay_on_disk(patch: Patcher) -> None:
    patch.setattr(Deltas, "remove_superseded", lambda deltas: None)


def purge_runs_during_joint_ring(patch: Patcher) -> None:
    """Purge during a joint ring, contacting only the old replicas and not the new ones."""
    plan = PurgeBatches._plan

    def old_only(self: Any, placement: Any, only_expires: bool) -> Any:
        old = placement.voters.old.members
        steps = plan(self, placement, only_expires)
        return [(step, tuple(at for at in replicas if old >> at & 1)) for step, replicas in steps]

    patch.setattr(PurgeBatches, "obstacle", lambda self, placement: None)
    patch.setattr(PurgeBatches, "_plan", old_only)


def former_replica_accepts_key(patch: Patcher) -> None:
    patch.setattr(View, "owns", lambda view, key: True)


def former_replica_runs_rounds(patch: Patcher) -> None:
    """The gate for rounds checks only the epoch."""
    patch.setattr(rounds, "may_coordinate", is_current)


def waiting_request_keeps_old_ring(patch: Patcher) -> None:
    patch.setattr(ring_change, "may_continue", lambda view, request, placement: request.is_open)


def sent_write_starts_again(patch: Patcher) -> None:
    may_continue = ring_change.may_continue

    def mutated(view: View, request: Any, placement: Any) -> bool:
        request.may_have_effect &= is_current(view, placement)
        return may_continue(view, request, placement)

    patch.setattr(ring_change, "may_continue", mutated)


def former_replica_trusts_its_intent(patch: Patcher) -> None:
    def mutated(strong: Strong, queue: Any) -> Any:
        return latest_intent(strong._registers.get(queue.key).latest) or queue.holder

    patch.setattr(Strong, "current_intent", mutated)


def stale_epoch_rejection_counts_as_delivery(patch: Patcher) -> None:
    on_refused = Hints.on_refused

    def mutated(hints: Any, link: Any, refused: Any) -> None:
        if refused.number:
            on_refused(hints, link, refused)

    patch.setattr(Hints, "on_refused", mutated)


def quorum_requires_all_replicas(patch: Patcher) -> None:
    has = Voters.includes_at_least

    def all_have(voters: Voters, nodes: int, count: int) -> bool:
        return has(voters, nodes, count if count < 2 else 64)

    patch.setattr(Voters, "includes_at_least", all_have)


def former_replicas_serve_scans(patch: Patcher) -> None:
    patch.setattr(Scans, "_check_serves", lambda scans, request, scan: True)


def leaving_node_drops_eventual_writes(patch: Patcher) -> None:
    def mutated(handover: Any, rpc: Any, entries: Any) -> Any:
        yield from ()
        return {}

    patch.setattr(Handover, "_return_entries", mutated)


class _AnyNumber(int):
    """An integer that compares equal to everything."""

    __hash__ = int.__hash__

    def __eq__(self, other: object) -> bool:
        return True

    def __ne__(self, other: object) -> bool:
        return False


def cleanup_ignores_epoch_change(patch: Patcher) -> None:
    leave = Streaming._remove_unowned
    patch.setattr(
        Streaming, "_remove_unowned", lambda streaming, rpc, number: leave(streaming, rpc, _AnyNumber(number))
    )


def removal_of_rows_never_pauses(patch: Patcher) -> None:
    patch.setattr(Streaming, "_pause", lambda streaming: sleep(0.0))


def restart_skips_cleanup(patch: Patcher) -> None:
    start = Streaming.start

    def begin(streaming: Any) -> None:
        if streaming._view.membership.is_joint:
            start(streaming)

    patch.setattr(Streaming, "start", begin)


def redirection_never_waits(patch: Patcher) -> None:
    """A hint is removed although neither the local replica nor a new hint can take its write."""
    patch.setattr(Hints, "_may_redirect", lambda hints, key, hint: True)


def hints_for_former_replica_are_dropped(patch: Patcher) -> None:
    patch.setattr(Hints, "_redirect", lambda hints, key, entry: None)


def ring_is_used_before_sync(patch: Patcher) -> None:
    """Use a new ring before it is synced. Streaming must also skip its wait for the disk, which would hide the bug."""
    streaming_skips_pending_writes(patch)
    take = Epochs.take

    def at_once(epochs: Any, epoch: Any) -> None:
        is_new = epoch.number > epochs._latest
        take(epochs, epoch)
        if is_new:
            epochs._use(epoch)

    patch.setattr(Epochs, "take", at_once)


def promise_cache_survives_ring_change(patch: Patcher) -> None:
    patch.setattr(Strong, "on_epoch", lambda strong: None)


def ring_change_does_not_raise_promises(patch: Patcher) -> None:
    patch.setattr(Registers, "promise_all", lambda registers, base: None)


def scan_skips_coverage_check(patch: Patcher) -> None:
    patch.setattr(Voters, "can_scan", lambda voters, replied: True)
