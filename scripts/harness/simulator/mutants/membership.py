"""Mistakes in changes of the set of nodes (R39-R44)."""

from __future__ import annotations

from typing import Any

from kvclient.wire import messages as m
from kvclient.wire.values import NO_BALLOT
from kvnode.cluster.epochs import Epochs
from kvnode.cluster.identity import Identities
from kvnode.cluster.view import View, ring_key
from kvnode.coordinator.hints.handoff import Hints
from kvnode.coordinator.scan import Scans
from kvnode.core import membership
from kvnode.core.model.record import EMPTY_IMAGE
from kvnode.core.model.version import version_is_absent
from kvnode.core.paxos.proposer import Round
from kvnode.core.quorum import Quorums, Tally, Voters
from kvnode.rebalance.reconfiguration import RingChange
from kvnode.rebalance.streaming import HandOver
from kvnode.repair.anti_entropy.responder import Records
from kvnode.repair.purge import Purge
from kvnode.replica.acceptor import Acceptor, record_of
from kvnode.replica.register_cache import Registers
from scripts.harness.simulator.patching import Patcher


def promises_of_the_old_ring_are_forgotten(patch: Patcher) -> None:
    finished = membership.finished
    patch.setattr(membership, "finished", lambda epoch, base: finished(epoch, NO_BALLOT))


def replicas_answer_every_epoch(patch: Patcher) -> None:
    """A message is taken as if it were of the present ring."""
    for name in ("on_prepare", "on_accept", "on_read", "on_commit", "on_commits", "on_read_many"):
        patch.setattr(Acceptor, name, _of_now(getattr(Acceptor, name)))
    takes = Acceptor.takes

    def takes_all(acceptor: Any, link: Any, number: int, epoch: int, **options: Any) -> bool:
        return takes(acceptor, link, number, acceptor._view.epoch, **options)

    patch.setattr(Acceptor, "takes", takes_all)


def _of_now(handle: Any) -> Any:
    def on_message(acceptor: Any, link: Any, message: Any) -> None:
        message.epoch = acceptor._view.epoch
        handle(acceptor, link, message)

    return on_message


def new_owners_do_not_count(patch: Patcher) -> None:
    """In a joint ring the old owners decide alone."""
    tally = Voters._tally
    patch.setattr(Voters, "_tally", lambda voters, need, joining_need: Tally(voters.members, need))
    assert tally is not Voters._tally


def reads_ask_the_old_owners_alone(patch: Patcher) -> None:
    begin = Round.__init__

    def start(self: Any, ballot: Any, next_ballot: Any, operations: Any, voters: Voters) -> None:
        is_read = all(operation.is_read for operation in operations)
        begin(self, ballot, next_ballot, operations, voters.old if is_read else voters)

    patch.setattr(Round, "__init__", start)


def newcomers_decide_which_ring_follows(patch: Patcher) -> None:
    place = View._place_rings
    patch.setattr(View, "_place_rings", lambda view, epoch: place(view, epoch._replace(ring=epoch.next or epoch.ring)))


def who_takes_no_part_decides_which_ring_follows(patch: Patcher) -> None:
    """A ring is proposed under the number by which a node answers others, which is none at times."""
    propose = RingChange._propose

    def under_its_own_number(change: Any, talk: Any, epoch: Any) -> Any:
        steps = propose(change, talk, epoch)
        with Patcher() as now:
            now.setattr("kvnode.rebalance.reconfiguration.ring_key", lambda number: ring_key(change._view.epoch))
            next(steps)
        try:
            while True:
                steps.send((yield))
        except StopIteration as end:
            return end.value

    patch.setattr(RingChange, "_propose", under_its_own_number)


def who_takes_no_part_goes_on(patch: Patcher) -> None:
    patch.setattr(View, "takes_part", True)


def every_node_says_itself_who_it_is(patch: Patcher) -> None:
    patch.setattr(Identities, "may_serve", True)


def everybody_must_have_let_go(patch: Patcher) -> None:
    follow = RingChange._next

    def wait(change: Any, epoch: Any, reports: Any, wish: Any) -> Any:
        if any(report["leaving"] for report in reports.values()):
            raise membership.Refusal("somebody still lets go")
        return follow(change, epoch, reports, wish)

    patch.setattr(RingChange, "_next", wait)


def who_cannot_follow_has_its_turn(patch: Patcher) -> None:
    def is_first(change: Any) -> bool:
        names, up = change._view.names, change._peers.up
        members = [node.id for node in change._view.membership.ring.nodes]
        return bool(names[change._view.home] == min(name for name in members if up >> names.index(name) & 1))

    patch.setattr(RingChange, "_is_first", is_first)


def whoever_is_linked_serves(patch: Patcher) -> None:
    ends = RingChange._takes_service_away

    def judge(change: Any, reports: Any) -> Any:
        number = change._view.membership.number
        return ends(change, {name: {"epoch": number} for name in reports})

    patch.setattr(RingChange, "_takes_service_away", judge)


def the_dead_are_waited_for(patch: Patcher) -> None:
    patch.setattr(Quorums, "without", lambda quorums, dead: quorums)


def one_source_less_is_enough(patch: Patcher) -> None:
    patch.setattr(Voters, "is_whole", lambda voters, sources: True)


def only_newcomers_must_have_everything(patch: Patcher) -> None:
    def may_follow(voters: Voters, whole: int) -> bool:
        return not voters.joining & ~voters.members & ~whole

    patch.setattr(Voters, "may_follow", may_follow)


def undecided_proposals_are_passed_over(patch: Patcher) -> None:
    def decide(handover: Any, talk: Any, undecided: Any) -> Any:
        return True
        yield

    patch.setattr(HandOver, "_decide", decide)


def equal_values_are_equal_copies(patch: Patcher) -> None:
    """Who has no value needs no record of a key that has none."""

    def whole(key: bytes, image: Any) -> list[bytes]:
        known = image._replace(settled=False)
        return record_of(key, EMPTY_IMAGE if version_is_absent(known.committed.version) else known)

    patch.setattr("kvnode.rebalance.streaming._whole", whole)


def what_is_on_its_way_to_the_disk_is_passed_over(patch: Patcher) -> None:
    patch.setattr(Registers, "when_written", lambda registers, then: then())


def what_is_handed_over_counts_at_once(patch: Patcher) -> None:
    on_handed = HandOver.on_handed

    def count(handover: Any, link: Any, message: Any) -> None:
        on_handed(handover, link, message)
        handover._noted |= handover._heard

    patch.setattr(HandOver, "on_handed", count)


def floors_of_before_hold(patch: Patcher) -> None:
    patch.setattr(Records, "_lift_floors", lambda records, fields: None)


def what_is_stored_is_refused_in_the_next_ring(patch: Patcher) -> None:
    """An answer that comes after the ring has changed is a refusal."""
    put = Acceptor._put

    def fenced(acceptor: Any, register: Any, link: Any, reply: Any) -> None:
        put(acceptor, register, _Fenced(link, acceptor._view), reply)

    patch.setattr(Acceptor, "_put", fenced)


class _Fenced:
    def __init__(self, link: Any, view: View) -> None:
        self._link, self._view, self._epoch = link, view, view.epoch

    def send(self, reply: Any) -> bool:
        if self._view.epoch != self._epoch:
            reply = m.Refused(reply.number, m.STALE_EPOCH, "")
        return bool(self._link.send(reply))


def what_is_known_from_before_stays(patch: Patcher) -> None:
    """A node that comes to own something again goes on with the rows that it had."""
    patch.setattr(HandOver, "enter", lambda handover, then: then())
    patch.setattr(HandOver, "_let_go", lambda handover: None)


def deletes_are_purged_while_the_ring_is_joint(patch: Patcher) -> None:
    """Those who own them now are asked, and not those who are to."""

    class Calm:
        is_joint, dead = False, ()

    class Old:
        membership = Calm

        def __init__(self, view: View) -> None:
            self._view = view

        def __getattr__(self, name: str) -> Any:
            return getattr(self._view, name)

        def of_key(self, key: bytes) -> Any:
            placement = self._view.of_key(key)
            old = placement.voters.old
            owners = tuple(index for index in placement.owners if old.members >> index & 1)
            others = tuple(index for index in owners if index != self._view.home)
            return placement._replace(owners=owners, others=others, members=old.members, voters=old)

    go_on = Purge._go_on

    def on(purge: Any, now_s: float) -> None:
        view = purge._view
        purge._view = Old(view)
        go_on(purge, now_s)
        purge._view = view

    patch.setattr(Purge, "_go_on", on)


def who_owns_a_key_no_more_takes_it_back(patch: Patcher) -> None:
    patch.setattr(View, "owns", lambda view, key: True)


def what_is_refused_for_its_ring_has_arrived(patch: Patcher) -> None:
    on_refused = Hints.on_refused

    def hear(hints: Any, link: Any, refused: Any) -> None:
        if refused.number:
            on_refused(hints, link, refused)

    patch.setattr(Hints, "on_refused", hear)


def all_owners_are_waited_for(patch: Patcher) -> None:
    has = Voters.has

    def all_have(voters: Voters, nodes: int, count: int) -> bool:
        return has(voters, nodes, count if count < 2 else 64)

    patch.setattr(Voters, "has", all_have)


def former_owners_list_keys(patch: Patcher) -> None:
    patch.setattr(Scans, "_answers", lambda scans, request, scan: True)


def eventual_writes_are_dropped_by_who_leaves(patch: Patcher) -> None:
    def hand_back(handover: Any, talk: Any, entries: Any) -> Any:
        return {}
        yield

    patch.setattr(HandOver, "_hand_back", hand_back)


class _AnyNumber(int):
    """Equal to every number."""

    __hash__ = int.__hash__

    def __eq__(self, other: object) -> bool:
        return True

    def __ne__(self, other: object) -> bool:
        return False


def who_lets_go_does_not_notice_another_ring(patch: Patcher) -> None:
    leave = HandOver._leave
    patch.setattr(HandOver, "_leave", lambda handover, talk, number: leave(handover, talk, _AnyNumber(number)))


def who_starts_again_lets_nothing_go(patch: Patcher) -> None:
    start = HandOver.start

    def begin(handover: Any) -> None:
        if handover._view.membership.is_joint:
            start(handover)

    patch.setattr(HandOver, "start", begin)


def what_was_kept_for_a_former_owner_is_dropped(patch: Patcher) -> None:
    patch.setattr(Hints, "_pass_on", lambda hints, key, entry: None)


def a_ring_is_used_before_it_is_durable(patch: Patcher) -> None:
    """Nor does a hand-over wait for the disk, which the ring has to reach first."""
    what_is_on_its_way_to_the_disk_is_passed_over(patch)
    take = Epochs.take

    def at_once(epochs: Any, epoch: Any) -> None:
        is_new = epoch.number > epochs._latest
        take(epochs, epoch)
        if is_new:
            epochs._use(epoch)

    patch.setattr(Epochs, "take", at_once)


def cached_promises_outlive_their_ring(patch: Patcher) -> None:
    from kvnode.coordinator.strong.rounds import Strong

    patch.setattr(Strong, "on_epoch", lambda strong: None)


def promises_are_not_raised(patch: Patcher) -> None:
    patch.setattr(Registers, "promise_all", lambda registers, base: None)


def scans_believe_their_ring(patch: Patcher) -> None:
    patch.setattr(Voters, "can_scan", lambda voters, heard: True)
