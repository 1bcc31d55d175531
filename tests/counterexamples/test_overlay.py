"""Eventual writes mixed with strong ones: which supersedes which (R7, R8, R15, R29-R31, R63).

Each scenario runs twice: it must pass on the real code, and fail with the mutant that disables its rule.
"""

from __future__ import annotations

import pytest
from support.fixed_schedules import (
    Case,
    both_ways,
    catch,
    claim,
    isolated,
    propose_and_die,
    put,
    read_local,
    settle,
    trio,
    write,
)
from support.world import Call

from kvclient.wire.values import BALLOT_BYTES, parse_etag
from kvnode.core.model.record import EMPTY_KEY_STATE
from kvnode.core.paxos import quorum_read, register
from kvnode.server import messages as m
from kvnode.server.coordinator.strong.recovery import STARTUP_GRACE_S
from scripts.harness.simulator.mutants import overlay


def an_older_eventual_write_never_beats_a_strong_one() -> None:
    """C4: a node with a fast clock acknowledges the eventual write w, and a read finds it after a later
    strong write.
    """
    world, a, b, c = trio()
    put(world, b"old", b)
    settle(world)
    world.set_clock(a, 400)
    entries = catch(world, m.Entry)
    write(world, b"w", a)
    with world.silenced(a):
        put(world, b"u", b)
        settle(world)
    entries.release()
    settle(world)
    claim(world.read("k", a) == b"u", "a strong read returned an older eventual write")
    claim(read_local(world, c) == b"u", "an eventual write overrode a strong one that it had not seen")


def a_cached_ballot_is_not_a_time() -> None:
    """C6: a ballot is promised at noon and used at 12:10. Eventual writes in between must not beat the strong write."""
    world, a, b, c = trio(old=b"noon")
    world.run(600.0)
    write(world, b"w", b, w=3)
    put(world, b"", a, key="other")  # Advance the promise ceiling; otherwise the wait would discard the cached promise.
    put(world, b"12:10", a)
    settle(world)
    for index in (a, b, c):
        claim(read_local(world, index) == b"12:10", "an eventual write beat a later strong one")


def a_slow_clock_keeps_the_order_of_a_clients_writes() -> None:
    """C5: a client's second write goes through a node with a slow clock, and carries the token of its first write."""
    world, a, b, c = trio()
    put(world, b"old", b)
    settle(world)
    world.set_clock(a, -300)
    entries = catch(world, m.Entry, source=b)
    first = write(world, b"first", b)
    token = first.reply.version  # type: ignore[index]
    write(world, b"second", a, token=token)
    entries.release()
    settle(world)
    for index in (a, b, c):
        claim(read_local(world, index) == b"second", "a write lost to one that its client had seen")


def a_write_on_a_strong_one_carries_its_ballot() -> None:
    """C5: a slow clock cannot make an eventual write lose to a strong write that its replica has seen."""
    world, a, b, c = trio()
    world.set_clock(a, -10_000)
    put(world, b"strong", b)
    settle(world)
    write(world, b"w", a, w=3)
    settle(world)
    for index in (a, b, c):
        claim(read_local(world, index) == b"w", "an acknowledged write was dropped silently")
    claim(world.read("k", c) == b"w", "an acknowledged write was dropped silently")


@pytest.mark.reaches("quorum-read-repeated")
def a_strong_read_makes_a_w1_write_permanent() -> None:
    """C1, M8d: after a write with W=1, a strong read without that replica returns the old value, as documented.

    A strong read that includes the replica folds the write in by an Accept, so it survives the loss of its only holder.
    """
    world, a, b, c = trio(old=b"old")
    catch(world, m.Entry)
    write(world, b"w", a)
    with isolated(world, a):
        assert world.read("k", b) == b"old"
    with isolated(world, c):
        claim(world.read("k", a) == b"w", "the entry was there, and was not read")
    world.crash(a)
    claim(world.read("k", c) == b"w", "a value was read and then vanished")


def a_superseded_write_is_acknowledged_and_not_kept() -> None:
    """R29: an entry that the committed record supersedes is acknowledged as superseded, and not stored."""
    world, a, b, c = trio(old=b"old")
    stamp = world.request(a, m.GetTimestamp, b"default\0k", 5000, b"")
    world.run()
    put(world, b"strong", b)
    settle(world)
    call = write(world, b"late", c, stamp=stamp.reply.stamp, w=3)  # type: ignore[index]
    settle(world)
    claim(call.reply is not None and call.reply.superseded == 1, f"not reported as superseded: {call.reply}")
    for index in (a, b, c):
        claim(not world.register(index, "k").latest.overlay, "a superseded entry was stored")
        claim(read_local(world, index) == b"strong", "a superseded entry is visible")


def a_commit_hides_the_entries_that_missed_it() -> None:
    """R30: an overlay entry is dropped when a record that supersedes it is committed, not when it is only accepted."""
    world, a, b, c = trio(old=b"old")
    catch(world, m.Commits, source=a, optional=True)
    with world.silenced(c):
        put(world, b"strong", a)
    world.crash(a)  # b has accepted the write, but does not know that it is chosen.
    write(world, b"w", c)
    claim(read_local(world, b) in (b"w", b"old"), "an undecided proposal was visible")
    call = world.read("k", b)
    settle(world)
    claim(
        call == b"strong" and read_local(world, c) == b"strong" == read_local(world, b),
        "an acknowledged write was lost",
    )


# -- R7: the base of an eventual write


def the_base_of_an_entry_is_chosen() -> None:
    """R7: an entry based on a proposal that was never chosen would outrank a strong write that it had not seen."""
    world, a, b, c = trio()
    put(world, b"old", b)
    settle(world)
    issued = world.now_ms(c)

    def strong(attempt: int) -> Call:
        return world.put("k", b"strong", c, sequence=900, series=b"patient!", attempt=attempt, issued_at_ms=issued)

    with world.silenced(a):
        propose_and_die(world, c, lambda: strong(attempt=1))
    world.run(0.01)  # Make the next ballot greater.
    with world.silenced(c):
        propose_and_die(world, a, lambda: world.put("k", b"branch", a))
    with isolated(world, a):
        write = world.write("k", b"w", a)
        world.run(5.0)  # a has just started, so it waits a limited time for the other nodes (R65).
        assert write.kind is m.Applied, write.reply
        retry = strong(attempt=2)
        world.run(1.0)
        assert retry.kind is m.Applied, retry.reply
    settle(world)
    claim(world.read("k", a) == b"strong", "an eventual write overrode a strong one that it had not seen")


@pytest.mark.reaches("write-waits-for-commit")
def a_write_waits_for_the_commit_that_its_client_knows() -> None:
    """R7: a strong write is acknowledged, but its commit is in flight. The client's next write must be based on it."""
    world, a, b, c = trio(old=b"old")
    put(world, b"strong", a)  # The commit notifications are sent 20 ms later.
    write(world, b"next", b)
    settle(world)
    for index in (a, b, c):
        claim(read_local(world, index) == b"next", "a client's eventual write missed its own strong one")


def a_write_waits_50_ms_at_most() -> None:
    """R7: two of three nodes are down and the local proposal stays undecided, but eventual writes continue."""
    world, a, b, c = trio()
    world.run(STARTUP_GRACE_S)  # Wait until the startup grace period is over (R65).
    put(world, b"old", a)
    settle(world)
    accepts = catch(world, m.Accept, source=a)
    world.put("k", b"undecided", a)
    world.run()
    assert accepts.messages
    world.crash(b)
    world.crash(c)
    call = world.write("k", b"w", a)
    world.run(0.07)
    claim(call.kind is m.Applied, f"after 70 ms: {call.reply}")


def a_token_is_confirmed_before_it_is_a_base() -> None:
    """R7: the client saw a strong write whose coordinator crashed before sending any commit.

    The client then writes at a replica that never received the proposal, so only its token refers to that write.
    """
    world, a, b, c = trio(old=b"old")
    catch(world, m.Commits, m.Records, source=a, optional=True)
    catch(world, m.Accept, source=a, target=b)
    token = parse_etag(put(world, b"strong", a).etag)
    world.crash(a)
    call = world.write("k", b"next", b, token=token or b"")
    world.run(1.0)
    assert call.kind is m.Applied, call.reply
    settle(world)
    claim(world.read("k", c) == b"next", "a write lost to one that its client had seen")
    claim(read_local(world, b) == b"next", "a write lost to one that its client had seen")


@pytest.mark.reaches("token-unconfirmed", "token-dropped")
def a_forged_token_is_not_used_as_a_base() -> None:
    """R7: a base ballot known only from a token is verified first, and is not used unless a chosen change has it."""
    world, a, b, c = trio(old=b"old")
    forged = b"\x02" + bytes(BALLOT_BYTES - 1) + bytes(16)
    write(world, b"w", a, token=forged)
    settle(world)
    call = world.put("k", b"strong", b)
    world.run(6.0)
    claim(call.kind is m.Applied, f"no strong write is possible any more: {call.reply}")
    settle(world)
    for index in (a, b, c):
        claim(read_local(world, index) == b"strong", "a forged token supersedes all later strong writes")


# -- R10: consecutive strong writes from one coordinator


def a_cached_round_sees_the_overlay() -> None:
    """R10: a round that skips the prepare must not overwrite an unseen eventual write that the other replicas hold."""
    world, a, b, _c = trio()
    etag = put(world, b"old", a).etag
    settle(world)
    catch(world, m.Entry, target=a)
    write(world, b"w", b, w=2)
    call = world.put("k", b"x", a, etag=etag)
    world.run(0.5)
    claim(call.kind is m.Conflict and call.value == b"w", f"a majority write was ignored: {call.reply}")


# -- R15: a quorum that missed a chosen change


def an_entry_above_the_base_forces_a_round() -> None:
    """R15, R20: an entry that is based on a chosen change that the replies missed is never ignored."""
    digests = [
        register.make_digest(EMPTY_KEY_STATE._replace(overlay=_entry(b"\x05")), register.NO_BALLOT),
        register.make_digest(EMPTY_KEY_STATE, register.NO_BALLOT),
    ]
    read = quorum_read.FastRead(_quorums())
    outcomes = [read.on_digest(index, digest) for index, digest in enumerate(digests)]
    claim(outcomes[-1] is quorum_read.Evidence.ROUND, f"got {outcomes[-1].name} despite a missed change")


def _entry(first: bytes) -> register.Entry:
    return register.Entry(b"\x00" + first + bytes(43) + bytes(16) + b"\0v")


def _quorums() -> quorum_read.Quorums:
    return quorum_read.Quorums(3, 2, 2)


CASES = [
    Case("R8, R15", an_older_eventual_write_never_beats_a_strong_one, overlay.overlay_is_ordered_by_timestamp_only),
    Case("R7, R19", a_cached_ballot_is_not_a_time, overlay.overlay_is_ordered_by_timestamp_only),
    Case("R29", a_slow_clock_keeps_the_order_of_a_clients_writes, overlay.hlc_ignores_observed_timestamps),
    Case("R7", a_write_on_a_strong_one_carries_its_ballot, overlay.overlay_is_ordered_by_timestamp_only),
    Case("R20", a_strong_read_makes_a_w1_write_permanent, overlay.strong_read_returns_unfolded_overlay),
    Case("R15", a_strong_read_makes_a_w1_write_permanent, overlay.overlays_are_never_folded),
    Case("R29", a_superseded_write_is_acknowledged_and_not_kept, overlay.superseded_overlay_is_visible),
    Case("R30", a_commit_hides_the_entries_that_missed_it, overlay.superseded_overlay_is_visible),
    Case("R7", the_base_of_an_entry_is_chosen, overlay.eventual_write_builds_on_unchosen_proposal),
    Case("R7", a_write_waits_for_the_commit_that_its_client_knows, overlay.eventual_write_ignores_undecided_proposal),
    Case("R7", a_write_waits_50_ms_at_most, overlay.wait_for_undecided_proposal_is_unbounded),
    Case("R7", a_token_is_confirmed_before_it_is_a_base, overlay.client_token_is_not_confirmed),
    Case("R7", a_forged_token_is_not_used_as_a_base, overlay.client_token_is_used_as_base),
    Case("R10", a_cached_round_sees_the_overlay, overlay.accept_never_reports_unseen_overlay),
    Case("R15, R20", an_entry_above_the_base_forces_a_round, overlay.fast_read_ignores_overlays),
]

test_the_scenario_passes, test_the_scenario_fails_with_its_mutant = both_ways(CASES)
