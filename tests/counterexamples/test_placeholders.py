"""At the end of a purge, no placeholder or computed value erases or hides a write (R38, R205).

Each scenario runs twice: it must pass on the real code, and fail with the mutant that disables its rule.
"""

from __future__ import annotations

import pytest
from support.fixed_schedules import Case, both_ways, claim, finished, isolated, settle, write
from support.purge_steps import purge_world_at_step
from support.world import Call, World, name_of

from kvnode.server import messages as m
from scripts.harness.simulator.mutants import computed_values as mutants


def half_settled(nodes: int = 3) -> tuple[World, int, int, int]:
    """Return a world in which all replicas but the last have settled the tombstone of "k"."""
    world, a, b, c, settles = purge_world_at_step(m.PURGE_SETTLE, nodes)
    settles.release(target=b)
    world.run()
    assert [world.register(at, "k").latest.settled for at in (a, b, c)] == [True, True, False]
    return world, a, b, c


def fill(world: World, at: int, sequence: int = 1) -> Call:
    """Write a computed value to "k", which the client has found absent."""
    now_ms = world.now_ms(at)
    operation = b"computer", sequence, 1, 0, now_ms, now_ms + 1000
    step = m.PUT, m.CHECK_STILL_ABSENT, "", b"\0computed", 0
    return finished(world, world.request(at, m.Mutate, name_of("k"), *operation, *step, 0))


def a_discarded_result_deletes_nothing() -> None:
    world, a, _b, c = half_settled()
    with isolated(world, c):
        write(world, b"put", c)
        assert fill(world, a).kind is m.Conflict
        fill(world, a, 2)
    settle(world, 4.0)
    claim(world.read("k", r=3) == b"put", "an acknowledged put is lost")


def a_result_is_stored_once_all_replicas_have_the_placeholder() -> None:
    world, a, _b, _c = half_settled()
    for sequence in range(1, 30):
        fill(world, a, sequence)
        world.run(1.0)
    claim(world.read("k") == b"computed", "no result is stored")


def a_put_under_an_intent_is_between_the_tombstone_and_the_transaction() -> None:
    world, a, b, c = half_settled()
    world.cut(a, c)
    world.cut(b, c)
    committed = world.transact({"other": b"v", "k": b"transaction"}, a)
    while committed.reply is None:
        assert world.scheduler.turn() or world.deliver(a, b) or world.deliver(b, a)
    world.cut(a, b)
    version = write(world, b"put", a).reply.version
    claim(version > world.register(c, "k").latest.committed.version, "the lagging replica hides the put")
    world.reconnect(a, b)
    claim(world.read("k", a) == b"transaction", "the put supersedes a transaction that it had not seen")


def hinted_during_purge() -> tuple[World, int, int, int]:
    """Like `half_settled`, after a fourth node has taken a put with w="any" and has offered it to the replicas."""
    world, a, b, c = half_settled(nodes=4)
    (fallback,) = {0, 1, 2, 3} - {a, b, c}
    with isolated(world, fallback):
        write(world, b"hinted", fallback, w=0)
    world.run(1.0)
    return world, a, b, c


@pytest.mark.reaches("hint-awaits-purge")
def a_hinted_put_does_not_restart_the_versions_early() -> None:
    world, a, b, c = hinted_during_purge()
    with world.silenced(c):
        finished(world, world.get("k", a), 0.2)
        write(world, b"put", a, w=2)
        world.crash(a)
    claim(finished(world, world.get("k", b, strong=False, r=2)).value == b"put", "a quorum read misses a quorum put")


def test_a_hinted_put_arrives_after_the_purge() -> None:
    world, _a, _b, _c = hinted_during_purge()
    world.run(30.0)
    assert world.read("k") == b"hinted"


CASES = [
    Case("R38", a_hinted_put_does_not_restart_the_versions_early, mutants.a_hint_ignores_the_purge),
    Case("R205", a_discarded_result_deletes_nothing, mutants.a_discarded_result_leaves_a_tombstone),
    Case("R205", a_result_is_stored_once_all_replicas_have_the_placeholder, mutants.a_placeholder_has_a_grace_period),
    Case(
        "R38",
        a_put_under_an_intent_is_between_the_tombstone_and_the_transaction,
        mutants.a_purge_placeholder_passes_on_no_ballot,
    ),
    Case(
        "R38",
        a_put_under_an_intent_is_between_the_tombstone_and_the_transaction,
        mutants.a_purge_placeholder_ignores_its_intent,
    ),
]

test_the_scenario_holds, test_the_scenario_fails_with_its_mutant = both_ways(CASES)
