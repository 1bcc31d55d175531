"""Acknowledged writes that get lost, and dead ones that come back: the register's own rules (R9-R20, protocol 6).

Every scenario runs twice: as the product is, and with its rule switched off, where it must break.
"""

from __future__ import annotations

from schedule import Case, both_ways, catch, claim, isolated, propose_and_die, put, read_local, settle, trio
from world import World

from kvclient.wire import messages as m
from kvnode.config import StoreConfig
from scripts.harness.simulator.mutants import rounds

# -- R12: the mark and the drop are one


def a_dead_proposal_below_an_acknowledged_write() -> tuple[World, int, int]:
    """Return a world whose primary has died after a write, and the two nodes left; the second has the proposal."""
    world, a, b, c = trio(old=b"old")
    propose_and_die(world, c, lambda: world.put("k", b"dead", c))
    with world.silenced(c):
        put(world, b"acked", a)
        settle(world)
    world.crash(a)
    return world, b, c


def a_commit_marks_and_drops_at_once() -> None:
    """R12: commit mark lost, drop of `accepted` kept: the next round adopts a dead proposal."""
    world, b, _c = a_dead_proposal_below_an_acknowledged_write()
    claim(world.read("k", b) == b"acked", "an acknowledged write was lost")


# -- R15: the base


def accepted_below_committed_is_dead() -> None:
    """R15: a proposal accepted below the greatest committed ballot is ignored."""
    world, _b, c = a_dead_proposal_below_an_acknowledged_write()
    call = world.put("k", b"late", c, etag="not an etag")
    world.run(2.0)
    claim(call.value == b"acked", "a dead proposal came back over an acknowledged write")


def the_base_is_chosen_by_ballot() -> None:
    """R15: candidate chosen by version instead of ballot: a proposal that a round has settled comes back.

    The operation is reported as definitely not applied by an identity round, which keeps the old version.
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
    claim(check.kind is m.Conflict and check.value == b"old", "what was reported as not applied took effect")


# -- R19: the cached promise


def the_cached_ballot_is_exactly_the_promised_one() -> None:
    """R19: `next` replaced by any greater ballot: an update is lost, and one ETag wins twice."""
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


# -- R26: an accept quorum meets every prepare quorum


def q2_acknowledgements_choose() -> None:
    """C7, M10c: fewer than Q2 acknowledgements, and a later round need not see the write."""
    world, a, b, _c = trio(old=b"old")
    catch(world, m.Accept, source=a)
    call = world.put("k", b"new", a)
    world.run()
    world.crash(a)
    claim(call.kind is not m.Applied or world.read("k", b) == b"new", "an acknowledged write was lost")


# -- R13, C9: copies are votes


def repair_carries_no_undecided_proposal() -> None:
    """C9, M9a: an eventual read repairs a replica; the proposal that it met there must not travel along.

    Its coordinator lives and is about to try again: had it been killed, its replica would decide before it shows (R65).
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


# -- R20: the fast read


def a_primary_does_not_answer_alone() -> None:
    """R20: a primary that answers a strong read by itself is stale after a partition."""
    world, a, b, _c = trio(old=b"old")
    with world.silenced(a):
        put(world, b"new", b)
        settle(world)
    call = world.get("k", a)
    world.run(0.3)
    claim(call.value == b"new", "a strong read was stale")


def a_read_proves_what_it_returns() -> None:
    """M4b: the greatest value seen is returned without proof, and is gone when its only holder is."""
    world, a, b, c = trio(old=b"old")
    propose_and_die(world, c, lambda: world.put("k", b"undecided", c))
    catch(world, source=c, target=b)
    catch(world, m.Commit, m.Accept)
    catch(world, m.Read, m.Digest, source=b)
    call = world.get("k", c)
    world.run(0.5)
    world.crash(c)
    world.on_post = lambda source, target, message: True
    after = world.read("k", a)
    claim(
        not (call.reply and call.kind is m.ItemReply and call.value == b"undecided") or after == b"undecided", "flicker"
    )


def lagging_replicas_prove_nothing() -> None:
    """R20, M10a: two of five replicas missed a write; a read that meets both first must go on asking, hedged or not."""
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


# -- R12: commit on an accept


def a_commit_on_a_refused_accept_stands() -> None:
    """R12: the commit that rides along is done first, and stands if the accept is refused."""
    world, a, b, c = trio(old=b"old")
    put(world, b"chosen", a)  # its mark waits for the next accept
    catch(world, m.Accept, source=c)
    world.put("k", b"other", c)
    world.run()  # b has promised to c
    back = catch(world, m.Nack, source=b)
    world.put("k", b"next", a)
    world.run()
    assert back.messages, "the accept was not refused"
    claim(read_local(world, b) == b"chosen", "the commit was lost with the accept that carried it")


CASES = [
    Case("R12", a_commit_marks_and_drops_at_once, rounds.commit_is_not_recorded),
    Case("R15", accepted_below_committed_is_dead, rounds.accepted_record_outranks_committed),
    Case("R15, R24", the_base_is_chosen_by_ballot, rounds.base_is_chosen_by_version),
    Case("R19", the_cached_ballot_is_exactly_the_promised_one, rounds.cached_ballot_exceeds_promise),
    Case("R26", q2_acknowledgements_choose, rounds.accept_quorum_is_one),
    Case("R13", repair_carries_no_undecided_proposal, rounds.read_repair_commits_accepted_record),
    Case("R20", a_primary_does_not_answer_alone, rounds.read_quorum_is_one),
    Case("R20", lagging_replicas_prove_nothing, rounds.read_quorum_is_too_small),
    Case("R20", a_read_proves_what_it_returns, rounds.read_returns_highest_unchosen_ballot),
    Case("R12", a_commit_on_a_refused_accept_stands, rounds.rejected_accept_drops_piggybacked_commit),
]

test_the_counterexample_is_excluded, test_it_comes_back_without_its_rule = both_ways(CASES)
