"""Mutants of the replication of eventual writes: batches, and stand-ins for a slow coordinator (R29, R99)."""

from __future__ import annotations

from typing import Any

from kvnode.core.write_quorum import WriteAcks
from kvnode.server import messages as m
from kvnode.server.coordinator.eventual.replication import Batch, Replication
from kvnode.server.coordinator.eventual.unsynced import UnsyncedWrites
from kvnode.server.replica.acceptor import Acceptor
from scripts.harness.simulator.patching import Patcher


def entries_are_acknowledged_before_sync(patch: Patcher) -> None:
    store = Acceptor.store_entries

    def mutated(acceptor: Acceptor, link: Any, message: m.Entries, is_standing_in: bool) -> None:
        if message.number:
            link.send(m.EntriesReply(message.number, bytes(len(message.keys)), int(is_standing_in)))
        store(acceptor, link, m.Entries(0, message.epoch, message.keys, message.entries, 0), is_standing_in)

    patch.setattr(Acceptor, "store_entries", mutated)


def batch_takes_w_of_its_first_write(patch: Patcher) -> None:
    submit = Replication.submit

    def mutated(replication: Replication, write: Any) -> None:
        write.w = next((batch.w for batch in replication.forming.values()), write.w)
        submit(replication, write)

    patch.setattr(Replication, "submit", mutated)


def _batch_sends_by_arrival(patch: Patcher, position: int) -> None:
    add = Batch.add

    def mutated(batch: Batch, write: Any) -> bool:
        if is_added := add(batch, write):
            batch.newest[write.key] = [each for each in batch.writes if each.key == write.key][position]
        return is_added

    patch.setattr(Batch, "add", mutated)


def batch_sends_the_first_write_of_a_key(patch: Patcher) -> None:
    _batch_sends_by_arrival(patch, 0)


def batch_sends_the_last_write_of_a_key(patch: Patcher) -> None:
    _batch_sends_by_arrival(patch, -1)


def unsynced_write_is_read_locally(patch: Patcher) -> None:
    patch.setattr(UnsyncedWrites, "add", lambda unsynced, key, version, holders: None)


def stand_in_stores_no_hints(patch: Patcher) -> None:
    def mutated(replication: Replication, link: Any, message: m.Entries) -> None:
        if replication._acceptor.takes(link, message.number, message.epoch):
            replication._acceptor.store_entries(link, message, bool(message.stand_in))

    patch.setattr(Replication, "on_entries", mutated)


def coordinator_always_waits_for_its_disk(patch: Patcher) -> None:
    stored = WriteAcks.on_stored
    patch.setattr(WriteAcks, "on_stored", lambda acks, replica, is_stand_in: stored(acks, replica, False))
