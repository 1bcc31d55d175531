"""The replica's side of a batch, which removes many dead keys from all replicas (R35).

    Promise    The replica holds the coordinator's dead record, durably, and promises the batch's ballot for the key.
    Settle     It has promised nothing since. It replaces the record with a settled tombstone, which counts as no key.
    Remove     It removes the row.

A batch of expired values that are not ripe has one other step after the promise (R290):

    Expire     It has promised nothing since. It commits a tombstone, as a round with this ballot would.

Each key succeeds or fails on its own, and the reply waits until the step is durable for all of them.

A removed key's Paxos promise must survive, so it is merged into the partition's *floor*. The floor is a ballot that
acts as the promise of all absent keys. It is written before the row is deleted, so a crash cannot lose both (R36). Rows
that hold nothing but a promise are removed in the same way (R6).
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from kvclient.wire import codes
from kvclient.wire.values import Ballot
from kvnode.core.marks import mark
from kvnode.core.model.hlc import timestamp_from_ms
from kvnode.core.model.record import KeyState
from kvnode.core.model.version import ballot_greatest_at, ballot_ms
from kvnode.core.paxos.register import Verdict
from kvnode.core.purge_plan import expirable_ms, is_half_purged, ripe_ms
from kvnode.server import messages as m
from kvnode.server.cluster.cluster_time import ClusterClock
from kvnode.server.cluster.generation import DirectoryGeneration
from kvnode.server.cluster.peers import Link
from kvnode.server.cluster.promise_ceiling import Ceiling
from kvnode.server.cluster.validation import check_ballot
from kvnode.server.cluster.view import View
from kvnode.server.replica.acceptor import Acceptor
from kvnode.server.replica.cached_register import CachedRegister
from kvnode.server.replica.register_cache import Registers

_RETRIED_MS_MAX: Final = 15_000
"""If a late commit keeps a row from being ripe for at most this long, its coordinator just tries again."""
_DEFERRED_S_MAX: Final = 60.0
"""How long a replica that catches up refuses batches."""


class PurgeSteps:
    """Performs the steps of a batch on this replica."""

    def __init__(
        self,
        acceptor: Acceptor,
        registers: Registers,
        view: View,
        generation: DirectoryGeneration,
        ceiling: Ceiling,
        clock: ClusterClock,
        save_time: Callable[[], None],
    ) -> None:
        """`save_time` queues a write of the majority time."""
        self._acceptor = acceptor
        self._registers = registers
        self._view = view
        self._generation = generation
        self._ceiling = ceiling
        self._clock = clock
        self._save_time = save_time
        self._defers_until_s: float | None = None

    def handlers(self) -> dict[type[m.Message], Any]:
        """Return the handlers for the purge messages, by message type."""
        return {m.PurgeStep: self.on_step, m.PurgeBatch: _refuse_former_step, m.PurgeBehind: _ignore}

    def on_step(self, link: Link, message: m.PurgeStep) -> None:
        """Perform one step for each key of a batch, and reply once the result is durable."""
        ballot = message.ballot
        if not 0 <= message.step < len(m.PURGE_STEPS):
            raise m.MessageError(f"PurgeStep has the unknown step {message.step}")
        for key, _ in message.items:
            check_ballot(key, ballot)
        if not self._acceptor.takes(link, message.number, message.epoch, frees_space=True):
            mark("purge-step-refused")
            return
        self._generation.note()
        if message.step == m.PURGE_PROMISE:
            self._promise_all(link, message)
            return
        steps = {m.PURGE_SETTLE: self._settle, m.PURGE_REMOVE: self._remove, m.PURGE_EXPIRE: self._expire}
        perform = steps[message.step]
        outcomes = bytes([perform(self._registers.get(key), ballot) for key, _ in message.items])
        self._reply_when_durable(link, message.number, outcomes)

    def _promise_all(self, link: Link, message: m.PurgeStep) -> None:
        ballot = message.ballot
        if reason := self._why_no_promise(message):
            mark("purge-promise-refused")
            link.send(m.PurgeReply(message.number, b"", reason))
            return
        # Cluster time never falls below the stored majority time, so no read here can take a value for live again (R4).
        past_ms = min(ballot_ms(ballot), self._clock.majority_time_ms())
        self._save_time()
        only_expires: bool = message.only_expires
        outcomes = [
            self._promise(self._registers.get(key), ballot, known, past_ms, only_expires)
            for key, known in message.items
        ]
        self._reply_when_durable(link, message.number, bytes(outcomes))

    def _why_no_promise(self, message: m.PurgeStep) -> str:
        """Return why this replica can promise the ballot for no key, or else "", and raise the promise ceiling."""
        ballot = message.ballot
        if not message.only_expires and self._defers_to_repairs(message):
            return "is catching up"
        if ballot_ms(ballot) > self._clock.wall_ms() + self._view.max_offset_ms:  # the floor would block all new keys
            return "has a clock that is behind"
        # Without the ceiling, each promise would need a row write to survive a restart (R11).
        return "" if self._ceiling.reach(ballot) else "is busy"

    def _defers_to_repairs(self, message: m.PurgeStep) -> bool:
        """Return whether a batch must wait, because its floor would hold up the repairs that this node needs (R113)."""
        registers = self._registers
        now_s = self._clock.monotonic_s()
        if not registers.awaited:
            self._defers_until_s = None
            return False
        if self._defers_until_s is None:
            self._defers_until_s = now_s + _DEFERRED_S_MAX
        # The repairs may in turn wait for the purge: for space on a full disk, or as a hint that R38 defers.
        if now_s > self._defers_until_s or registers.is_disk_full:
            return False
        return not any(is_half_purged(registers.known(key)) for key, _ in message.items)

    def _promise(
        self, register: CachedRegister, ballot: Ballot, known: Ballot, past_ms: int, only_expires: bool
    ) -> int:
        if not register.holds_just(known):
            mark("purge-finds-other-row")
            return m.PURGE_OTHER
        if only_expires:
            if expirable_ms(register.latest) > past_ms:
                mark("purge-finds-unexpired-value")
                return m.PURGE_LATER
        elif (outcome := self._check_ripe(register, past_ms)) != m.PURGE_DONE:
            return outcome
        if register.promise_purge(ballot) is not Verdict.DONE:
            return m.PURGE_PROMISED
        if register.is_dirty:  # a crash could otherwise bring back the value before this commit
            self._registers.write(register)
        return m.PURGE_DONE

    def _check_ripe(self, register: CachedRegister, past_ms: int) -> int:
        """Return PURGE_DONE if a row was ripe at `past_ms`, and otherwise the key's outcome."""
        grace_ms = self._view.settle_after_ms(register.key)
        if ripe_ms(register.latest, grace_ms) > past_ms:
            mark("purge-finds-unripe-row")
            return m.PURGE_LATER
        wait_ms = self._registers.late_commits.time_ms(register.key) + grace_ms - past_ms
        if wait_ms > 0:
            mark("purge-finds-late-commit")
            # The coordinator does not know this time, but a round gives all replicas a ballot that is not before it.
            # That round's own commit may be a little late too, so a short wait must not cause another.
            return m.PURGE_OTHER if wait_ms > _RETRIED_MS_MAX else m.PURGE_LATER
        return m.PURGE_DONE

    def _expire(self, register: CachedRegister, ballot: Ballot) -> int:
        tombstone = register.expire(ballot)
        if not tombstone.body:
            return m.PURGE_LATER
        self._registers.commit(register.key, ballot, tombstone)
        return m.PURGE_DONE

    def _settle(self, register: CachedRegister, ballot: Ballot) -> int:
        before = register.latest
        if register.settle(ballot) is not Verdict.DONE:
            return m.PURGE_LATER
        self._registers.notify(register.key, before, register.latest)
        self._registers.write(register)
        return m.PURGE_DONE

    def _remove(self, register: CachedRegister, ballot: Ballot) -> int:
        if register.remove(ballot) is not Verdict.DONE:
            return m.PURGE_LATER
        self._registers.remove(register)
        return m.PURGE_DONE

    def _reply_when_durable(self, link: Link, number: int, outcomes: bytes) -> None:
        self._registers.when_durable(partial(_send, link, m.PurgeReply(number, outcomes, "")))

    # -- rows that hold only a promise

    @property
    def has_room(self) -> bool:
        """Whether the row walk may pass more rows. Always true, because `on_row` queues nothing."""
        return True

    def on_row(self, key: bytes, key_state: KeyState) -> bool:
        """Remove the key's row if it holds only a Paxos promise that is older than the grace period (R6).

        Reads and deletes of keys that never existed leave such rows, which would otherwise fill the disk. Always return
        False, so that the walk does not speed up.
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
                self._generation.note()
                self._registers.remove(register)
        return False


def _send(link: Link, reply: m.PurgeReply) -> None:
    link.send(reply)


def _refuse_former_step(link: Link, batch: m.PurgeBatch) -> None:
    # OVERLOADED would tell the sender that this node misses writes, and it would never catch up during an upgrade.
    link.send(m.Refused(batch.number, codes.BUSY, "this node purges nothing until the upgrade is complete"))


def _ignore(link: Link, message: m.PurgeBehind) -> None:
    pass
