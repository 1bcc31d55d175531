"""Outcomes reported to clients, deadlines and expiry under clock skew, and immediate rejection (R21, R24, R63, R67).

Each scenario runs twice: it must pass on the real code, and fail with the mutant that disables its rule.
"""

from __future__ import annotations

import pytest
from support.fixed_schedules import Case, both_ways, catch, claim, finished, isolated, put, settle, trio

from kvnode.server import messages as m
from scripts.harness.simulator.mutants import outcomes

RIVAL = b"rival..."

# -- R21: outcomes


def a_lone_accept_is_unknown_after_a_disconnect() -> None:
    """C15: a write without a quorum of acknowledgements can still take effect if another proposer adopts it."""
    world, a, b, c = trio(old=b"old")
    catch(world, m.Accept, source=a)
    call = world.put("k", b"lone", a)
    world.run()
    with isolated(world, a):
        finished(world, call)
    settle(world)
    with world.silenced(c):
        now = world.read("k", b)
    claim(not (now == b"lone" and call.outcome == "not applied"), "a write reported as not applied took effect")
    claim(call.outcome != "not applied" or now == b"old", str(call.reply))


@pytest.mark.reaches("background-round-finds-key-busy")
def a_lone_accept_is_unknown_at_the_deadline() -> None:
    """R21: a missing reply is not a rejection."""
    world, a, _b, _c = trio(old=b"old")
    catch(world, m.Accept, source=a)
    call = world.put("k", b"lone", a)
    world.run(7.0)
    claim(call.reply is not None and call.outcome == "unknown", str(call.reply))
    world.on_post = lambda source, target, message: True
    claim(world.read("k", a) == b"lone", "the scenario is wrong: the proposal is gone")


def refused_by_all_is_not_applied() -> None:
    """R21: every acceptor that received the Accept rejected it."""
    world, a, b, c = trio()
    put(world, b"old", a)  # a now has a cached promise.
    settle(world)
    own = catch(world, m.Accept, source=c)
    world.put("k", b"other", c)
    world.run()  # All replicas have promised c's ballot.
    assert own.messages
    call = world.put("k", b"refused", a)
    while world.scheduler.turn() or world._deliver_any():
        pass
    assert call.reply is None
    world.cut(a, b)
    world.cut(a, c)
    world.run(0.4)
    claim(call.reply is not None and call.outcome == "not applied", str(call.reply))


def refused_by_all_is_not_applied_at_the_deadline() -> None:
    """R21: every acceptor rejected the Accept, and the request then times out."""
    world, a, _b, c = trio(old=b"old")
    own = catch(world, m.Accept, source=c)
    world.put("k", b"other", c)
    world.run()
    assert own.messages
    catch(world, m.PrepareBatch, source=a)
    call = world.put("k", b"refused", a, timeout_ms=300)
    world.run(2.0)
    claim(call.reply is not None and call.outcome == "not applied", str(call.reply))


# -- R24: deadlines


def a_deadline_is_kept_on_any_clock() -> None:
    """R24: the outcome has expired from the deduplication table. A late retry through a slow clock must
    not run again.
    """
    world, a, b, _c = trio()
    put(world, b"0", b)
    issued = world.now_ms()
    put(world, b"once", b, sequence=700)
    settle(world)
    world.run(70.0)
    put(world, b"later", b, series=RIVAL)
    settle(world)
    world.set_clock(a, -120_000)
    late = world.put("k", b"once", a, sequence=700, attempt=2, issued_at_ms=issued)
    finished(world, late)
    claim(
        late.kind is not m.Applied and world.read("k", b) == b"later", "an operation ran twice, long past its deadline"
    )


@pytest.mark.reaches("late-retry-outcome-expired")
def an_expired_outcome_is_reported_as_unknown() -> None:
    """R24: an applied operation whose outcome has expired must not be reported as not applied."""
    world, a, b, _c = trio()
    issued = world.now_ms()
    put(world, b"once", a, sequence=700)
    settle(world)
    world.run(70.0)
    put(world, b"later", b, series=RIVAL)
    late = finished(world, world.put("k", b"once", a, sequence=700, attempt=2, issued_at_ms=issued))
    claim(late.outcome == "unknown", f"wrong outcome for an applied operation: {late.reply}")


# -- R67: requests that cannot succeed are rejected before anything is sent


def too_few_links_are_refused_at_once() -> None:
    """R67: with fewer than Q2 replicas connected, the result is NOT_APPLIED immediately and nothing is sent."""
    world, a, b, c = trio()
    world.cut(a, b)
    world.cut(a, c)
    call = world.put("k", b"v", a)
    world.run()
    claim(call.reply is not None and call.outcome == "not applied", f"not refused at once: {call.reply}")
    claim(world.register(a, "k").promised == world.hosts[a].node.ceiling.restart_promise, "something was sent")


def too_few_replicas_for_w_are_refused_at_once() -> None:
    """R67: with fewer than W replicas connected, an eventual write is NOT_APPLIED before anything is sent."""
    world, a, b, c = trio()
    stamp = finished(world, world.request(a, m.GetTimestamp, b"default\0k", 5000, b"")).reply.stamp
    world.cut(a, c)
    call = world.write("k", b"v", a, w=3, stamp=stamp)
    world.run()
    claim(call.reply is not None and call.outcome == "not applied", f"not refused at once: {call.reply}")
    claim(world.get("k", b, strong=False).value is None, "something was sent")


# -- R63: expiry


def an_expired_value_stays_expired() -> None:
    """R63: a node whose clock is 400 ms ahead finds a value expired. No later read on any node may return it."""
    world, a, b, c = trio()
    put(world, b"v", a, ttl_ms=5000)
    settle(world)
    world.run(4.6)
    world.set_clock(b, 400)
    ahead = world.read("k", b)
    claim(ahead is None, "the scenario is wrong: it has not expired at b")
    claim(world.read("k", a) is None and world.read("k", c) is None, "an expired value came back")
    created = world.put("k", b"again", c, create=True)
    world.run(1.0)
    claim(created.kind is m.Applied, "a create failed on an expired key")


CASES = [
    Case("R21", a_lone_accept_is_unknown_after_a_disconnect, outcomes.may_be_chosen_is_always_cleared),
    Case("R21", a_lone_accept_is_unknown_at_the_deadline, outcomes.may_be_chosen_is_never_set),
    Case("R21", refused_by_all_is_not_applied, outcomes.may_be_chosen_is_never_cleared),
    Case("R21", refused_by_all_is_not_applied_at_the_deadline, outcomes.may_be_chosen_is_never_cleared),
    Case("R24", a_deadline_is_kept_on_any_clock, outcomes.wall_clock_replaces_ballot_time),
    Case("R24", an_expired_outcome_is_reported_as_unknown, outcomes.deadline_rejection_is_always_final),
    Case("R67", too_few_links_are_refused_at_once, outcomes.quorum_reachability_is_not_checked),
    Case("R67", too_few_replicas_for_w_are_refused_at_once, outcomes.quorum_reachability_is_not_checked),
    Case("R63", an_expired_value_stays_expired, outcomes.expiry_uses_reader_clock),
]

test_the_scenario_passes, test_the_scenario_fails_with_its_mutant = both_ways(CASES)
