"""Mutants of the transfers between nodes (R142-R145)."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from kvnode.core.fingerprint import fingerprint
from kvnode.server.rebalance import batches
from kvnode.server.rebalance.handover import Handover
from kvnode.server.rebalance.streaming import Streaming
from kvnode.server.repair.anti_entropy.transfer import RecordTransfer
from kvnode.server.replica.acceptor import Acceptor
from kvnode.server.replica.register_cache import Registers
from kvnode.server.replica.removals import Removals
from scripts.harness.simulator.patching import Patcher


def arriving_rows_are_not_looked_up(patch: Patcher) -> None:
    """A key whose first row is still queued is loaded as absent, so the next write replaces that row."""
    insert = Registers.insert

    def mutated(registers: Any, register: Any) -> None:
        insert(registers, register)
        registers._arriving.pop(register.key, None)

    patch.setattr(Registers, "insert", mutated)


def stored_keys_count_as_new(patch: Patcher) -> None:
    """The fast path looks only at the cache, so a streamed record replaces a later row."""
    blank = Registers.blank

    def mutated(registers: Any, key: bytes) -> Any:
        with Patcher() as now:
            now.setattr(registers._engine, "load", lambda key: None)
            return blank(registers, key)

    patch.setattr(Registers, "blank", mutated)


def fingerprints_omit_ballots(patch: Patcher) -> None:
    patch.setattr(batches, "fingerprint", lambda key, _, entry, is_settled: fingerprint(key, b"", entry, is_settled))


def fingerprints_omit_entries(patch: Patcher) -> None:
    patch.setattr(batches, "fingerprint", lambda key, ballot, _, is_settled: fingerprint(key, ballot, b"", is_settled))


def digests_outlast_their_rows(patch: Patcher) -> None:
    """A node still claims the batches that it held in an earlier change."""
    on_epoch = batches.Batches.on_epoch

    def mutated(self: Any) -> None:
        held = set(self._held)
        on_epoch(self)
        self._held = held

    patch.setattr(batches.Batches, "on_epoch", mutated)


def streaming_ignores_a_restart_of_the_receiver(patch: Patcher) -> None:
    patch.setattr(Streaming, "_may_have_restarted", lambda streaming, index, losses: False)


def every_mark_lifts_the_floor(patch: Patcher) -> None:
    patch.setattr(Removals, "has_spared", lambda removals, key, since: True)


def marks_outlast_a_restart(patch: Patcher) -> None:
    begin = Removals.__init__
    patch.setattr(Removals, "__init__", lambda removals, incarnation: begin(removals, 1))


def marks_outlast_forgotten_removals(patch: Patcher) -> None:
    note = Removals.note

    def mutated(removals: Any, key: bytes) -> None:
        oldest = removals._oldest
        note(removals, key)
        removals._oldest = oldest

    patch.setattr(Removals, "note", mutated)


def marks_of_any_sender_lift_the_floor(patch: Patcher) -> None:
    """A node that is no replica took no part in the purge, so the record in its hint may be of any age."""
    ignores_floor = Acceptor._ignores_floor

    def mutated(acceptor: Any, link: Any, key: bytes, *rest: Any) -> bool:
        return ignores_floor(acceptor, SimpleNamespace(index=acceptor._view.local), key, *rest)

    patch.setattr(Acceptor, "_ignores_floor", mutated)


def old_floors_stay_in_a_joint_ring(patch: Patcher) -> None:
    patch.setattr(RecordTransfer, "_known_as_unsettled", lambda transfer, link, message, records: [])


def every_streamed_record_lifts_the_floor(patch: Patcher) -> None:
    patch.setattr(RecordTransfer, "_known_as_unsettled", lambda transfer, link, message, records: records)


def summaries_hide_undecided_proposals(patch: Patcher) -> None:
    """A batch that was read to answer another sender is streamed from its summary, without deciding its proposals."""
    remember = batches.Batches.remember

    def mutated(self: Any, start: bytes, selection: Any, batch: Any) -> Any:
        batch.undecided = {}
        return remember(self, start, selection, batch)

    patch.setattr(batches.Batches, "remember", mutated)


def summaries_outlast_their_ring(patch: Patcher) -> None:
    """A sender offers the digests that it computed for an earlier change, and so omits the writes since then."""
    on_epoch = batches.Batches.on_epoch

    def mutated(self: Any) -> None:
        summaries = dict(self._summaries)
        on_epoch(self)
        self._summaries = summaries

    patch.setattr(batches.Batches, "on_epoch", mutated)


def partition_ends_with_its_first_batch(patch: Patcher) -> None:
    read = batches.Batches.read

    def mutated(self: Any, start: bytes, selection: Any) -> Any:
        batch = read(self, start, selection)
        if self._view.membership.is_joint:
            batch.following = b""
        return batch

    patch.setattr(batches.Batches, "read", mutated)


def end_of_partition_is_not_synced(patch: Patcher) -> None:
    on_partition_streamed = Streaming.on_partition_streamed

    def mutated(streaming: Any, link: Any, message: Any) -> None:
        put_meta = streaming._engine.put_meta
        with Patcher() as now:
            now.setattr(streaming._engine, "put_meta", lambda *row, sync, **rest: put_meta(*row, sync=False, **rest))
            on_partition_streamed(streaming, link, message)

    patch.setattr(Streaming, "on_partition_streamed", mutated)


def handover_takes_any_reply_for_a_copy(patch: Patcher) -> None:
    """A former replica drops its eventual writes although the replicas' fingerprints differ from its own."""
    find_held = Handover._find_held

    def mutated(handover: Any, rpc: Any, start: bytes, batch: Any, entries: Any) -> Any:
        yield from find_held(handover, rpc, start, batch, entries)
        return list(entries)

    patch.setattr(Handover, "_find_held", mutated)
