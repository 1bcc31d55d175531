"""Purges that forget what they stand on: promises, replicas, time, retries (R34-R38)."""

from __future__ import annotations

from typing import Any

from kvclient.wire.values import NO_BALLOT, NO_SBALLOT, body_times
from kvnode.cluster.view import View
from kvnode.core.model import operation
from kvnode.core.model.dedup import Window
from kvnode.core.model.hlc import stamp_of
from kvnode.core.model.record import EMPTY_IMAGE, NO_RECORD
from kvnode.core.model.version import ballot_greatest_at, version_is_absent
from kvnode.core.paxos import change, proposer, register
from kvnode.core.paxos.proposer import Round
from kvnode.core.paxos.quorum_read import FastRead
from kvnode.core.paxos.register import Register, Verdict
from kvnode.repair.purge import Purge
from kvnode.replica.acceptor import Acceptor
from kvnode.replica.register_cache import Registers
from kvnode.replica.tombstones import Tombstones
from scripts.harness.simulator.patching import Patcher


def floors_forget_promises(patch: Patcher) -> None:
    def leave(self: Any, ballot: Any, horizon: Any) -> Any:
        self.floor = self.promised = max(self.floor, ballot)
        self.latest, self.digest = EMPTY_IMAGE, b""
        return Verdict.DONE

    patch.setattr(Register, "_leave_floor", leave)


def floors_are_not_kept(patch: Patcher) -> None:
    begin = Registers.__init__

    def start(self: Any, *arguments: Any) -> None:
        begin(self, *arguments)
        self.floors = {}
        self._restart_promise = NO_BALLOT

    patch.setattr(Registers, "__init__", start)


def floors_end_with_their_process(patch: Patcher) -> None:
    begin = Registers.__init__

    def start(self: Any, *arguments: Any) -> None:
        begin(self, *arguments)
        self.floors = {}

    patch.setattr(Registers, "__init__", start)


def most_are_all(patch: Patcher) -> None:
    ask_all = Purge._all

    def few(self: Any, talk: Any, asked: Any, *step: Any) -> Any:
        up = tuple(index for index in asked if self._peers.up >> index & 1)
        return (yield from ask_all(self, talk, up, *step))

    def identity(kind: int, copies: int, *rest: Any) -> Any:
        return operation.identity_read(kind, 0, *rest)

    patch.setattr(Purge, "_missing", lambda self, placement: -1)
    patch.setattr(Purge, "_all", few)
    patch.setattr("kvnode.coordinator.strong.rounds.identity_read", identity)


def nothing_is_settled(patch: Patcher) -> None:
    remove = Register.remove

    def settle(self: Any, ballot: Any, now_ms: int, grace_ms: int) -> Any:
        return Verdict.REPEAT

    def at_once(self: Any, ballot: Any, horizon: Any) -> Any:
        image = self.latest
        if image.committed_ballot == ballot:
            self.latest = image._replace(settled=True)
        verdict = remove(self, ballot, horizon)
        if verdict is not Verdict.DONE:
            self.latest = image
        return verdict

    patch.setattr(Register, "settle", settle)
    patch.setattr(Register, "remove", at_once)


def no_grace_is_given(patch: Patcher) -> None:
    patch.setattr(View, "settle_after_ms", lambda view, name: 0)


def late_writes_are_taken(patch: Patcher) -> None:
    patch.setattr(Acceptor, "_is_stale", lambda replica, key, register, version, now_ms: False)


def only_what_is_absent_is_late(patch: Patcher) -> None:
    is_stale = Acceptor._is_stale

    def stale(self: Any, key: bytes, register: Any, version: Any, now_ms: int) -> bool:
        known = register.is_absent or register.latest.settled
        return known and is_stale(self, key, register, version, now_ms)

    patch.setattr(Acceptor, "_is_stale", stale)


def any_change_outdates_late_writes(patch: Patcher) -> None:
    is_stale = Acceptor._is_stale

    def stale(self: Any, key: bytes, register: Any, version: Any, now_ms: int) -> bool:
        image = register.latest
        is_late = image.settled or version_is_absent(image.committed.version)
        return is_late and is_stale(self, key, register, version, now_ms)

    patch.setattr(Acceptor, "_is_stale", stale)


def refusals_wake_tombstones(patch: Patcher) -> None:
    apply = change.apply
    patch.setattr(change, "apply", lambda *arguments, is_settled=False: apply(*arguments))


def folds_forget_purged_tombstones(patch: Patcher) -> None:
    patch.setattr(change, "version_fold", lambda base, entry: (base[:28] or NO_SBALLOT) + entry[28:])


def what_is_purged_was_missed(patch: Patcher) -> None:
    fold = proposer._entry_to_fold
    patch.setattr(proposer, "_entry_to_fold", lambda promises, base, absent, _: fold(promises, base, absent, NO_BALLOT))


def only_absent_keys_were_purged(patch: Patcher) -> None:
    fold = proposer._entry_to_fold

    def absent_only(promises: Any, base: Any, is_absent: bool, ballot: Any) -> Any:
        return fold(promises, base, is_absent, ballot if is_absent else NO_BALLOT)

    patch.setattr(proposer, "_entry_to_fold", absent_only)


def windows_go_with_their_tombstones(patch: Patcher) -> None:
    patch.setattr(Window, "ends_ms", 0)
    patch.setattr(Round, "anchor", lambda self: self.ballot if self.record.body == self.base.body else NO_BALLOT)
    purgeable = Register._purgeable

    def blind(self: Any, ballot: Any) -> Any:
        image = self.latest
        if image.committed_ballot:
            self.latest = image._replace(committed=image.committed._replace(window=b""))
        verdict = purgeable(self, ballot)
        self.latest = image
        return verdict

    patch.setattr(Register, "_purgeable", blind)


def settled_tombstones_are_spread(patch: Patcher) -> None:
    def behind(read: Any) -> list[int]:
        return [replica for replica, digest in read._digests.items() if digest.greatest < read.ballot]

    patch.setattr(FastRead, "laggards", property(behind))
    patch.setattr("kvnode.coordinator.eventual.lww.spread_version", lambda state, body: body[:44])


def commits_pass_under_floors(patch: Patcher) -> None:
    commit = Register.commit

    def deaf(self: Any, ballot: Any, record: Any = NO_RECORD) -> Any:
        floor, self.floor = self.floor, NO_BALLOT
        verdict = commit(self, ballot, record)
        self.floor = floor
        return verdict

    patch.setattr(register.Register, "commit", deaf)


def what_has_expired_goes_at_once(patch: Patcher) -> None:
    """Each replica drops what has expired by its own clock, without a tombstone and without the others."""
    look = Tombstones.on_row

    def drop(self: Any, key: bytes, image: Any) -> None:
        expires_ms = body_times(image.committed.body)[0] if image.committed.body else 0
        if expires_ms and expires_ms <= self._clock.wall_ms() and not image.accepted_ballot and not image.overlay:
            register = self._registers.get(key)
            horizon = ballot_greatest_at(stamp_of(self._clock.wall_ms() + self._view.max_offset_ms))
            if not register.pins and register.latest == image and register._leave_floor(NO_BALLOT, horizon) == 0:
                self._registers.remove(register, lambda: None)
                return
        look(self, key, image)

    patch.setattr(Tombstones, "on_row", drop)
