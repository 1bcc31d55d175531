"""The replica's side of tombstone purging: anchor, settle and remove, each durable before it is acknowledged (R35).

This module also removes rows that hold only a promise, and raises the partition's floor (the promise of all its absent
keys) to cover it (R6). `repair.purge` drives the steps, and `core.paxos.register` holds their rules.

Anchoring and settling each write one row atomically. A removal writes the floor and then deletes the row, in log order
(R36), so a crash leaves neither change, only the floor, or both.
"""

from __future__ import annotations

from typing import Any, Final

from kvnode.core.model.hlc import timestamp_from_ms
from kvnode.core.model.record import NO_RECORD, KeyState
from kvnode.core.model.version import ballot_greatest_at, ballot_ms
from kvnode.core.paxos.register import Verdict
from kvnode.server import messages as m
from kvnode.server.cluster.generation import DirectoryGeneration
from kvnode.server.cluster.peers import Link
from kvnode.server.cluster.repair_budget import RepairBudget
from kvnode.server.cluster.validation import check_ballot
from kvnode.server.cluster.view import View
from kvnode.server.replica.acceptor import Acceptor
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

_STEP_BYTES: Final = 200
"""Approximate cost of one purge step for the repair budget: one small row."""


class Tombstones:
    """Handles the three steps of a tombstone purge on this replica."""

    def __init__(
        self,
        acceptor: Acceptor,
        registers: Registers,
        view: View,
        generation: DirectoryGeneration,
        budget: RepairBudget,
        clock: Clock,
    ) -> None:
        self._acceptor = acceptor
        self._registers = registers
        self._view = view
        self._generation = generation
        self._budget = budget
        self._clock = clock

    def handlers(self) -> dict[type[m.Message], Any]:
        """Return the handlers for the purge messages, by message type."""
        return {m.Anchor: self.on_anchor, m.Settle: self.on_settle, m.Remove: self.on_remove}

    def on_anchor(self, link: Link, step: m.Anchor) -> None:
        """Purge step 1: commit the tombstone that all replicas accepted, and start its grace period.

        The commit discards any older proposal or eventual write that the tombstone supersedes.
        """
        if not self._takes(link, step):
            # mark: anchor-refused
            return
        key, ballot = step.key, step.ballot
        self._registers.commit(key, ballot, NO_RECORD)
        register = self._registers.get(key)
        self._reply(link, step.number, register, register.anchor(ballot, self._clock.wall_ms()))

    def on_settle(self, link: Link, step: m.Settle) -> None:
        """Purge step 2: mark the tombstone as ready to remove, if step 1 was long enough ago by this node's clock."""
        if not self._takes(link, step):
            # mark: settle-refused
            return
        key, ballot = step.key, step.ballot
        register = self._registers.get(key)
        before = register.latest
        verdict = register.settle(ballot, self._clock.wall_ms(), self._view.settle_after_ms(key))
        if verdict is Verdict.DONE:
            self._registers.notify(key, before, register.latest)
        self._reply(link, step.number, register, verdict)

    def on_remove(self, link: Link, step: m.Remove) -> None:
        """Purge step 3: remove the tombstone's row, and keep its Paxos promise in the partition's purge floor.

        The purge floor is the ballot that acts as the promise of all absent keys in the partition.
        """
        if not self._takes(link, step):
            # mark: remove-refused
            return
        key, ballot = step.key, step.ballot
        register = self._registers.get(key)
        horizon = ballot_greatest_at(timestamp_from_ms(self._clock.wall_ms() + self._view.max_offset_ms))
        verdict = register.remove(ballot, horizon)
        if verdict is not Verdict.DONE:
            self._reply(link, step.number, register, verdict)
            return

        def on_durable() -> None:
            link.send(m.PurgeReply(step.number, m.PURGE_DONE, 0))

        self._generation.note()
        self._registers.remove(register, on_durable)

    # -- rows that hold only a promise

    @property
    def has_room(self) -> bool:
        """Always true: `on_row` handles each row immediately, so the background row scan never has to wait."""
        return True

    def on_row(self, key: bytes, key_state: KeyState) -> None:
        """Remove a row that holds only a promise older than gc_grace, and raise the purge floor to that promise (R6).

        The floor acts as the promise of all absent keys. Without this cleanup, reads and deletes of keys that never
        existed would fill the disk with such rows.
        """
        if not key_state.promised or key_state.accepted_ballot or key_state.committed_ballot or key_state.overlay:
            return
        if not self._acceptor.disk.may_free:
            return  # the next row scan retries it
        old_ms = self._clock.wall_ms() - self._view.settle_after_ms(key)
        if ballot_ms(key_state.promised) < old_ms:
            register = self._registers.get(key)
            if register.forget_promise(ballot_greatest_at(timestamp_from_ms(old_ms))) is Verdict.DONE:
                # mark: promise-row-removed
                self._generation.note()
                self._registers.remove(register, lambda: None)

    # -- helpers

    def _takes(self, link: Link, step: m.PurgeStep) -> bool:
        check_ballot(step.key, step.ballot)
        is_evicting = self._view.is_row_key(step.key) and self._view.of_key(step.key).store.when_full == "evict"
        if not is_evicting:  # the steps of a busy cache would starve all repair (R132)
            self._budget.charge(_STEP_BYTES)
        return self._acceptor.takes(link, step.number, step.epoch, frees_space=True)

    def _reply(self, link: Link, number: int, register: CachedRegister, verdict: Verdict) -> None:
        anchored_ms = register.latest.anchored_ms
        age_ms = max(0, self._clock.wall_ms() - anchored_ms) if anchored_ms else 0
        reply = m.PurgeReply(number, _OUTCOMES[verdict], age_ms)
        self._acceptor.reply_when_durable(register, link, reply, is_changed=verdict is Verdict.DONE)
