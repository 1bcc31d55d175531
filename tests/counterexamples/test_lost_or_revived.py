"""The Paxos register neither loses acknowledged writes nor revives abandoned proposals (R9-R20).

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
)
from support.world import World

from kvnode.config import StoreConfig
from kvnode.server import messages as m
from scripts.harness.simulator.mutants import rounds

# -- R12: a commit atomically records the ballot and drops the accepted record


def old_proposal_below_a_write() -> tuple[World, int, int]:
    """Return a world whose primary crashed after a write, and the two other nodes. The second has an older proposal."""
    world, a, b, c = trio(old=b"old")
    propose_and_die(world, c, lambda: world.put("k", b"dead", c))
    with world.silenced(c):
        put(world, b"acked", a)
        settle(world)
    world.crash(a)
    return world, b, c


def a_commit_is_atomic() -> None:
    """R12: if a replica dropped `accepted` without recording the commit, the next round would adopt an old proposal."""
    world, b, _c = old_proposal_below_a_write()
    claim(world.read("k", b) == b"acked", "an acknowledged write was lost")


# -- R15: selecting the base record


def a_proposal_below_the_committed_ballot_is_ignored() -> None:
    """R15: a proposal accepted below the greatest committed ballot is ignored."""
    world, _b, c = old_proposal_below_a_write()
    call = world.put("k", b"late", c, etag="not an etag")
    world.run(2.0)
    claim(call.value == b"acked", "a dead proposal came back over an acknowledged write")


def the_base_is_chosen_by_ballot() -> None:
    """R15: selecting the base by version instead of ballot would revive a proposal that a round has ruled out.

    An identity round, which keeps the old version, reports the operation as definitely not applied.
    """
    world, a, _b, c = trio(old=b"old")
    issued = world.now_ms(c)
    propose_and_die(world, c, lambda: world.put("k", b"dead", c, sequence=900, series=b"victim!!"))
    world.run(6.0)
    with world.silenced(c):
        retry = world.put("k", b"dead", a, sequence=900, series=b"victim!!", attempt=2, issued_at_ms=issued)
        world.run(0.5)
        claim(retry.kind is m.Failed and retry.outcome == "not applied" and retry.reply.is_final, str(retry.reply))
        settle(world)
    with world.silenced(a):
        check = world.put("k", b"x", c, etag="not an etag")
        world.run(2.0)
    claim(check.kind is m.Conflict and check.value == b"old", "a write reported as not applied took effect")


# -- R19: cached promises


def the_cached_ballot_is_exactly_the_promised_one() -> None:
    """R19: using any ballot greater than `next` would lose an update, and two writers would win with one ETag."""
    world, a, b, _c = trio()
    etag = put(world, b"1", a).etag
    settle(world)
    with world.silenced(a):
        second = world.put("k", b"2", b, etag=etag)
        world.run()
    claim(second.kind is m.Applied, str(second.reply))
    third = world.put("k", b"3", a, etag=etag)
    world.run(2.0)
    claim(third.kind is m.Conflict, "two writers won with one ETag")


# -- R26: every accept quorum intersects every prepare quorum


def a_write_needs_q2_acknowledgements() -> None:
    """C7, M10c: with fewer than Q2 acknowledgements, a later round could miss the write."""
    world, a, b, _c = trio(old=b"old")
    catch(world, m.Accept, source=a)
    call = world.put("k", b"new", a)
    world.run()
    world.crash(a)
    claim(call.kind is not m.Applied or world.read("k", b) == b"new", "an acknowledged write was lost")


# -- R13, C9: a copied proposal would count as a vote


def repair_carries_no_undecided_proposal() -> None:
    """C9, M9a: read repair must not copy an undecided proposal.

    The proposal's coordinator stays up and is about to retry. After a crash, its replica would resolve the proposal
    before serving reads (R65).
    """
    world, a, b, c = trio()
    with isolated(world, a):
        put(world, b"old", b)
        settle(world)
    accepts = catch(world, m.Accept, source=c)
    proposed = world.put("k", b"undecided", c)
    world.run()
    assert accepts.messages, "the proposal was not made"
    assert proposed.reply is None, "the proposal was decided"
    with world.silenced(b):
        world.get("k", a, strong=False, r=2)
        world.run()
        claim(read_local(world, a) == b"old", f"an undecided proposal was read: {read_local(world, a)!r}")


# -- R20: quorum reads


def a_primary_does_not_serve_a_strong_read_alone() -> None:
    """R20: a primary that served a strong read alone would return a stale value after a partition."""
    world, a, b, _c = trio(old=b"old")
    with world.silenced(a):
        put(world, b"new", b)
        settle(world)
    call = world.get("k", a)
    world.run(0.3)
    claim(call.value == b"new", "a strong read was stale")


@pytest.mark.reaches("quorum-read-stalls")
def a_read_proves_what_it_returns() -> None:
    """M4b: a value returned without proof that it is chosen disappears when its only holder crashes."""
    world, a, b, c = trio(old=b"old")
    propose_and_die(world, c, lambda: world.put("k", b"undecided", c))
    catch(world, source=c, target=b)
    catch(world, m.Records, m.Accept, optional=True)
    catch(world, m.Read, m.ReadBatch, m.BatchReply, source=b, optional=True)
    call = world.get("k", c)
    world.run(0.5)
    world.crash(c)
    world.on_post = lambda source, target, message: True
    after = world.read("k", a)
    claim(
        not (call.reply and call.kind is m.ItemReply and call.value == b"undecided") or after == b"undecided", "flicker"
    )


@pytest.mark.reaches("fetched-state-lacks-record")
def lagging_replicas_prove_nothing() -> None:
    """R20, M10a: two of five replicas missed a write. A read that reaches those two first must query more replicas."""
    for seed in range(4):
        world = World(5, seed, store=StoreConfig("default", replicas=5))
        a, b, _c, d, e = world.owners("k")
        put(world, b"old", a)
        settle(world)
        with isolated(world, d, e):
            put(world, b"new", a)
            settle(world)
        with world.silenced(a, b):
            call = world.get("k", d)
            world.run(0.5)
        claim(call.kind is m.ItemReply and call.value == b"new", f"a strong read was stale: {call.reply}")


# -- R12: a commit piggybacked on an Accept


def a_piggybacked_commit_survives_a_rejected_accept() -> None:
    """R12: the piggybacked commit is applied first, and remains even if the Accept is rejected."""
    world, a, b, c = trio(old=b"old")
    put(world, b"chosen", a)  # Its commit notification waits for the next Accept.
    catch(world, m.Accept, source=c)
    world.put("k", b"other", c)
    world.run()  # b has promised c's ballot.
    back = catch(world, m.Nack, source=b)
    world.put("k", b"next", a)
    world.run()
    assert back.messages, "the accept was not refused"
    claim(read_local(world, b) == b"chosen", "the commit was lost with the accept that carried it")


CASES = [
    Case("R12", a_commit_is_atomic, rounds.commit_is_not_recorded),
    Case("R15", a_proposal_below_the_committed_ballot_is_ignored, rounds.accepted_record_outranks_committed),
    Case("R15, R24", the_base_is_chosen_by_ballot, rounds.base_is_chosen_by_version),
    Case("R19", the_cached_ballot_is_exactly_the_promised_one, rounds.cached_ballot_exceeds_promise),
    Case("R26", a_write_needs_q2_acknowledgements, rounds.accept_quorum_is_one),
    Case("R13", repair_carries_no_undecided_proposal, rounds.read_repair_commits_accepted_record),
    Case("R20", a_primary_does_not_serve_a_strong_read_alone, rounds.read_quorum_is_one),
    Case("R20", lagging_replicas_prove_nothing, rounds.read_quorum_is_too_small),
    Case("R20", a_read_proves_what_it_returns, rounds.read_returns_highest_unchosen_ballot),
    Case("R12", a_piggybacked_commit_survives_a_rejected_accept, rounds.rejected_accept_drops_piggybacked_commit),
]

test_the_scenario_passes, test_the_scenario_fails_with_its_mutant = both_ways(CASES)
