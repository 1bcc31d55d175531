"""Mutants of hinted handoff: hints that are lost, never expire, or count as votes (R13, R28, R37)."""

from __future__ import annotations

from typing import Any

from kvnode.core.hint_queue import HintQueue
from kvnode.core.model.record import NO_ENTRY
from kvnode.server import messages as m
from kvnode.server.cluster.rpc import UNSENT, NoReply
from kvnode.server.coordinator.hints.handoff import Hints
from kvnode.server.coordinator.hints.store import HintStore
from kvnode.server.coordinator.strong.rounds import Strong
from kvnode.server.replica.acceptor import Acceptor
from scripts.harness.simulator.mutants.purge import stale_writes_are_accepted
from scripts.harness.simulator.patching import Patcher


def only_unnumbered_requests_get_epoch_hints(patch: Patcher) -> None:
    on_refused = Hints.on_refused

    def mutated(hints: Hints, link: Any, refused: m.Refused) -> None:
        before = hints._refusing
        on_refused(hints, link, refused)
        if refused.number:
            hints._refusing = before

    patch.setattr(Hints, "on_refused", mutated)


def commits_of_other_epochs_are_dropped_silently(patch: Patcher) -> None:
    on_commits = Acceptor.on_commits

    def mutated(acceptor: Acceptor, link: Any, message: m.Commits) -> None:
        if message.epoch == acceptor._view.epoch:
            on_commits(acceptor, link, message)

    patch.setattr(Acceptor, "on_commits", mutated)


def hints_carry_proposals(patch: Patcher) -> None:
    original = Hints._local_record

    def mutated(handoff: Any, key: Any) -> Any:
        key_state = handoff._registers.get(key).durable
        if key_state.accepted_ballot:
            return [key, key_state.accepted_ballot, *key_state.accepted, key_state.overlay]
        return original(handoff, key)

    patch.setattr(Hints, "_local_record", mutated)


def hints_count_toward_accept_quorum(patch: Patcher) -> None:
    vote = Strong._vote

    def counting(strong: Any, queue: Any, round_: Any, index: int, reply: Any) -> Any:
        return vote(strong, queue, round_, index, m.Accepted(0, NO_ENTRY) if round_.sent and reply is UNSENT else reply)

    patch.setattr(Strong, "_vote", counting)


def hints_never_expire(patch: Patcher) -> None:
    """Neither the sender nor the receiver checks the age of a hint."""
    take = HintQueue.take

    def mutated(queue: Any) -> Any:
        taken = take(queue)
        return taken and (taken[0], taken[1]._replace(since_ms=1 << 62))

    patch.setattr(HintQueue, "take", mutated)
    stale_writes_are_accepted(patch)


def hints_are_lost_on_restart(patch: Patcher) -> None:
    patch.setattr(HintStore, "begin_loading", lambda rows: None)


def hints_are_cleared_when_sent(patch: Patcher) -> None:
    """Delete a hint as soon as it is written to a connection, without waiting for an acknowledgement."""
    gather = Hints._gather

    def mutated(handoff: Any, target: Any, queue: Any) -> Any:
        records, size_bytes = gather(handoff, target, queue)
        for key, *_ in records:
            handoff._complete(target, queue, key)
        return records, size_bytes

    patch.setattr(Hints, "_gather", mutated)


def missing_reply_counts_as_hint_delivery(patch: Patcher) -> None:
    original = Hints._on_reply

    def unchecked(handoff: Any, target: Any, keys: Any, reply: Any) -> Any:
        taken = m.HintsReply(0, 0, bytes(len(keys)))
        return original(handoff, target, keys, taken if isinstance(reply, NoReply) else reply)

    patch.setattr(Hints, "_on_reply", unchecked)
