"""The replica's side of tombstone purging (R35).

A purge removes a tombstone in three steps. *Anchor* starts the tombstone's grace period, *settle* marks it as ready to
remove, and *remove* deletes its row. Each step is durable before it is acknowledged. `repair.purge_steps` drives the
steps, and `core.paxos.register` holds their rules. One message can carry a step for many keys, and each key succeeds or
fails independently (R149).

A removed key's Paxos promise must survive, so it is merged into the partition's *floor*. The floor is a ballot that
acts as the promise of all absent keys. It is written before the row is deleted, so a crash cannot lose both (R36). Rows
that hold nothing but a promise are removed in the same way (R6).
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from typing import Any, Final

from kvclient.wire.values import Ballot
from kvnode.core.marks import mark
from kvnode.core.model.hlc import timestamp_from_ms
from kvnode.core.model.record import NO_RECORD, KeyState
from kvnode.core.model.unsigned import read_u64
from kvnode.core.model.version import ballot_greatest_at, ballot_ms
from kvnode.core.paxos.register import Verdict
from kvnode.server import messages as m
from kvnode.server.cluster.generation import DirectoryGeneration
from kvnode.server.cluster.peers import Link
from kvnode.server.cluster.validation import check_ballot
from kvnode.server.cluster.view import View
from kvnode.server.replica.acceptor import Acceptor
from kvnode.server.replica.batch_acks import BatchAcks
from kvnode.server.replica.cached_register import CachedRegister
from kvnode.server.replica.register_cache import Registers
from kvnode.server.runtime import Clock

_OUTCOMES: Final = {
    Verdict.DONE: m.PURGE_DONE,
    Verdict.REPEAT: m.PURGE_DONE,
    Verdict.MISMATCH: m.PURGE_OTHER,
    Verdict.TOO_EARLY: m.PURGE_SOON,
    Verdict.GONE: m.PURGE_GONE,
}

_ACK: Final = struct.Struct(">BQ")
"""Layout of the reply for one key of a `PurgeBatch`: the outcome, and the milliseconds since its purge began."""
ACK_BYTES: Final[int] = _ACK.size


def parse_ack(ack: bytes) -> tuple[int, int]:
    """Decode the reply for one key of a `PurgeBatch`: its outcome, and the milliseconds since its purge began."""
    return ack[0], read_u64(ack, 1)


class Tombstones:
    """Handles the three steps of a tombstone purge on this replica."""

    def __init__(
        self,
        acceptor: Acceptor,
        registers: Registers,
        view: View,
        generation: DirectoryGeneration,
        clock: Clock,
    ) -> None:
        self._acceptor = acceptor
        self._registers = registers
        self._view = view
        self._generation = generation
        self._clock = clock

    def handlers(self) -> dict[type[m.Message], Any]:
        """Return the handlers for the purge messages, by message type."""
        return {m.PurgeBatch: self.on_batch}

    def on_batch(self, link: Link, batch: m.PurgeBatch) -> None:
        """Perform one of the three purge steps on each tombstone of a batch, and reply once all are durable (R149)."""
        step = batch.step
        acks = BatchAcks(link, batch.number)
        if not 0 <= step < len(m.PURGE_STEPS):
            raise m.MessageError(f"PurgeBatch has the unknown step {step}")
        if not self._takes(link, batch.number, batch.epoch, batch.items):
            mark("purge-step-refused")
            return
        now_ms = self._clock.wall_ms()
        is_removing = False
        horizon = self._horizon(now_ms)
        for key, ballot in batch.items:
            acks.next_item()
            register, verdict = self._perform(step, key, ballot, now_ms, horizon)
            ack = _ACK.pack(_OUTCOMES[verdict], _age_ms(register, now_ms))
            if verdict is Verdict.DONE and step == m.PURGE_REMOVE:
                acks.ack(ack)
                self._remove(register, _nothing)
                is_removing = True
            elif verdict is Verdict.DONE or register.pins:
                # A repeated step waits for the disk too, because its first copy may still be on the way there (R6).
                self._acceptor.put_for_batch(register, acks, ack)
            else:
                acks.ack(ack)
        # `acks` waits only for the rows that were put, and a removal must be durable too (R149).
        if is_removing:
            self._registers.when_written(acks.close)
        else:
            acks.close()

    def _perform(
        self, step: int, key: bytes, ballot: Ballot, now_ms: int, horizon: Ballot
    ) -> tuple[CachedRegister, Verdict]:
        """Apply the purge step `step` to the key's tombstone in memory, and return the key's register and the result.

        If the result is DONE, the caller must write or remove the row.
        """
        register = self._registers.get(key)
        if step == m.PURGE_ANCHOR:
            # the commit discards any older proposal or eventual write that the tombstone supersedes
            self._registers.commit(key, ballot, NO_RECORD)
            return register, register.anchor(ballot, now_ms)
        if step == m.PURGE_REMOVE:
            return register, register.remove(ballot, horizon)
        before = register.latest
        verdict = register.settle(ballot, now_ms, self._view.settle_after_ms(key))
        if verdict is Verdict.DONE:
            self._registers.notify(key, before, register.latest)
        return register, verdict

    # -- rows that hold only a promise

    @property
    def has_room(self) -> bool:
        """Whether the background row scan may pass in more rows. Always true, because `on_row` queues nothing."""
        return True

    def on_row(self, key: bytes, key_state: KeyState) -> bool:
        """Remove the key's row if it holds only a Paxos promise that is older than the tombstone grace period (R6).

        Reads and deletes of keys that never existed leave such rows, which would otherwise fill the disk. The promise
        survives in the partition's purge floor, a ballot that acts as the promise of all absent keys.

        Always return False, so that the background scan does not speed up.
        """
        has_data = key_state.accepted_ballot or key_state.committed_ballot or key_state.overlay
        if has_data or not key_state.promised:
            return False
        if not self._acceptor.disk.may_free:
            return False  # the next walk retries it
        old_ms = self._clock.wall_ms() - self._view.settle_after_ms(key)
        if ballot_ms(key_state.promised) < old_ms:
            register = self._registers.get(key)
            if register.forget_promise(ballot_greatest_at(timestamp_from_ms(old_ms))) is Verdict.DONE:
                mark("promise-row-removed")
                self._remove(register, _nothing)
        return False

    # -- helpers

    def _takes(self, link: Link, number: int, epoch: int, items: list[tuple[bytes, Ballot]]) -> bool:
        for key, ballot in items:
            check_ballot(key, ballot)
        return self._acceptor.takes(link, number, epoch, frees_space=True)

    def _horizon(self, now_ms: int) -> Ballot:
        """Return the highest ballot that a tombstone purge may leave behind (R36).

        A purge leaves a ballot that acts as the Paxos promise of all absent keys. The limit is `now_ms` plus
        `max_offset`, because a higher promise would block writes of new keys.
        """
        return ballot_greatest_at(timestamp_from_ms(now_ms + self._view.max_offset_ms))

    def _remove(self, register: CachedRegister, on_durable: Callable[[], None]) -> None:
        self._generation.note()
        self._registers.remove(register, on_durable)


def _age_ms(register: CachedRegister, now_ms: int) -> int:
    anchored_ms = register.latest.anchored_ms
    return max(0, now_ms - anchored_ms) if anchored_ms else 0


def _nothing() -> None:
    pass
