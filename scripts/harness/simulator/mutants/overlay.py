"""Eventual writes that override what they may not, or lose to what they must not (R7, R8, R10, R15, R29-R31)."""

from __future__ import annotations

from typing import Any

from kvclient.wire.values import NO_VERSION
from kvnode.coordinator.eventual.lww import Eventual, _is_unconfirmed
from kvnode.coordinator.strong.reads import StrongReads
from kvnode.core.model.hlc import HybridClock
from kvnode.core.model.operation import VALUE, Result
from kvnode.core.model.record import Record
from kvnode.core.model.version import ballot_stamp, version_sballot, version_stamp
from kvnode.core.paxos import proposer, quorum_read, register
from scripts.harness.simulator.patching import Patcher


def ordered_by_stamp_alone(patch: Patcher) -> None:
    def stamp(version: Any) -> Any:
        return version_stamp(version) or ballot_stamp(version_sballot(version))

    def later(entry: Any, base: Any, *rest: Any) -> Any:
        return not base or stamp(entry[1:45]) > stamp(base)

    for room in (proposer, register):
        name = "entry_counts" if room is proposer else "entry_visible"
        patch.setattr(room, name, later)


def stamps_know_only_the_clock(patch: Patcher) -> None:
    issue = HybridClock.issue
    patch.setattr(HybridClock, "issue", lambda stamps, now_ms, above=0: issue(stamps, now_ms))


def overlays_are_shown_unabsorbed(patch: Patcher) -> None:
    read = StrongReads.read

    def unabsorbed(reads: Any, talk: Any, key: Any, *rest: Any) -> Any:
        found = yield from read(reads, talk, key, *rest)
        return found or Result(VALUE, body=register.visible_body(reads._registers.get(key).durable))

    patch.setattr(StrongReads, "read", unabsorbed)


def overlays_are_never_folded(patch: Patcher) -> None:
    patch.setattr(proposer, "entry_counts", lambda entry, base, is_absent: False)


def every_entry_is_visible(patch: Patcher) -> None:
    patch.setattr(register, "entry_visible", lambda entry, committed, is_settled: True)


def entries_build_on_proposals(patch: Patcher) -> None:
    stamp = Eventual._stamp

    def hopeful(eventual: Any, write: Any, image: Any) -> Any:
        if image.accepted_ballot:
            image = image._replace(committed_ballot=image.accepted_ballot, committed=image.accepted)
        return stamp(eventual, write, image)

    patch.setattr(Eventual, "_stamp", hopeful)


def writes_do_not_wait(patch: Patcher) -> None:
    def hurried(eventual: Any, key: bytes, token: Any) -> bool:
        return not _is_unconfirmed(token, eventual._registers.get(key).latest)

    patch.setattr(Eventual, "_is_clear", hurried)
    patch.setattr(Eventual, "_until_decided", lambda eventual, talk, write: iter(()))


def patience_is_endless(patch: Patcher) -> None:
    patch.setattr("kvnode.coordinator.eventual.lww._UNDECIDED_WAIT_S", 1000.0)


def tokens_are_not_confirmed(patch: Patcher) -> None:
    patch.setattr("kvnode.coordinator.eventual.lww._is_unconfirmed", lambda seen, image: False)


def a_token_is_believed(patch: Patcher) -> None:
    stamp = Eventual._stamp

    def trusting(eventual: Any, write: Any, image: Any) -> Any:
        if write.token:
            image = image._replace(committed=Record(write.token + image.committed.body[44:], b""))
        return stamp(eventual, write, image)

    patch.setattr("kvnode.coordinator.eventual.lww._is_unconfirmed", lambda seen, image: False)
    patch.setattr(Eventual, "_stamp", trusting)


def nothing_is_unseen(patch: Patcher) -> None:
    accept = register.Register.accept

    def blind(self: Any, ballot: Any, record: Any, base: Any, *rest: Any) -> Any:
        return accept(self, ballot, record, NO_VERSION, *rest)

    patch.setattr(register.Register, "accept", blind)


def entries_prove_nothing(patch: Patcher) -> None:
    patch.setattr(quorum_read.FastRead, "_needs_round", lambda read, ballot: False)
