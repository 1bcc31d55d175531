"""A round that saves messages or work has the outcome of a general Paxos round (R19, R35).

Each test plays the same cases in two worlds, of which one cannot use the shortcut.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import count, product
from typing import Any

import pytest
from property.replica_states import ballot, finish, install, may_coexist, states
from support.fixed_schedules import catch
from support.world import Call, World

from kvnode.config import Limits, StoreConfig
from kvnode.core.model.record import EMPTY_KEY_STATE, Record
from kvnode.server import messages as m

# -- cached promises

Start = Callable[[World, str], Call]
EVENTS: dict[str, Start] = {
    "read elsewhere": lambda world, key: world.get(key, 1),
    "strong put elsewhere": lambda world, key: world.put(key, b"2", 1),
    "strong delete elsewhere": lambda world, key: world.delete(key, 1),
    "majority put elsewhere": lambda world, key: world.write(key, b"2", 1, w=2),
    "majority delete elsewhere": lambda world, key: world.write(key, None, 1, w=2),
    "eventual put here": lambda world, key: world.write(key, b"2", 0),
    "brief eventual put here": lambda world, key: world.write(key, b"2", 0, ttl_ms=20),
    "brief strong put here": lambda world, key: world.put(key, b"2", 0, ttl_ms=20),
    "strong delete here": lambda world, key: world.delete(key, 0),
}
"""What happens after node 0 has written a key."""
_REPLICATION = (m.Entry, m.Entries, m.PrepareBatch, m.Accept, m.AcceptBatch, m.Commits)
CALLS: dict[str, Callable[[World, str, str], Call]] = {
    "put": lambda world, key, etag: world.put(key, b"3", 0),
    "put if unchanged": lambda world, key, etag: world.put(key, b"3", 0, etag=etag),
    "create": lambda world, key, etag: world.put(key, b"3", 0, create=True),
    "delete": lambda world, key, etag: world.delete(key, 0),
    "delete if unchanged": lambda world, key, etag: world.delete(key, 0, etag=etag),
    "touch": lambda world, key, etag: world.mutate(key, m.TOUCH, b"", 0, ttl_ms=60_000),
}


def outcomes_after(event: Start, cached_promises_max: int, *, is_delivered: bool) -> tuple[dict[str, Any], int]:
    """Return the outcome of each of `CALLS` after `event`, and the number of rounds that skipped their prepare.

    Unless the event `is_delivered`, node 0 misses what happens elsewhere, and keeps its own eventual writes to itself.
    """
    world = World(3, limits=Limits(cached_promises_max=cached_promises_max), is_repair_held=True)
    finish(world, (first := {key: world.put(key, b"1", 0) for key in CALLS}).values())
    world.run(0.1)
    if not is_delivered:
        catch(world, *_REPLICATION, source=1, target=0, optional=True)
        catch(world, m.Entry, m.Entries, source=0, optional=True)
    finish(world, [event(world, key) for key in CALLS])
    world.run(0.1)
    world.slow_disk(0, 0.01)  # the other two replicas then decide each round
    finish(world, (calls := {key: call(world, key, first[key].etag) for key, call in CALLS.items()}).values())
    finish(world, (reads := {key: world.get(key, 2, r=3) for key in CALLS}).values())
    outcomes = {
        key: (call.kind, call.kind is m.Conflict and call.value, reads[key].value) for key, call in calls.items()
    }
    return outcomes, world.hosts[0].node.strong.stats()["prepares_avoided"]


@pytest.mark.parametrize("is_delivered", [True, False])
@pytest.mark.parametrize("event", EVENTS)
def test_a_cached_promise_changes_no_outcome(event: str, is_delivered: bool) -> None:
    cached, skipped = outcomes_after(EVENTS[event], 100, is_delivered=is_delivered)
    assert (cached, 0) == outcomes_after(EVENTS[event], 0, is_delivered=is_delivered)
    has_other_base = is_delivered and event in ("strong put elsewhere", "strong delete elsewhere")
    assert (skipped == 0) == (has_other_base or event == "brief eventual put here")


@pytest.mark.reaches("cached-promise-lacks-record")
def test_a_cached_promise_whose_base_was_replaced_costs_no_failed_round() -> None:
    world = World(3)
    for at in (0, 1, 0):
        finish(world, [world.put("k", b"%d" % at, at)])
        world.run(0.1)
    rounds = world.hosts[0].node.strong.stats()
    assert (rounds["begun"], rounds["retried"]) == (2, 0)


@pytest.mark.parametrize("cached_promises_max", [0, 100])
@pytest.mark.parametrize("holder", [1, 2])
def test_a_condition_with_w_replicas_sees_a_write_that_only_one_of_them_has(cached_promises_max, holder) -> None:
    """R27."""
    world = World(3, limits=Limits(cached_promises_max=cached_promises_max), is_repair_held=True)
    finish(world, [first := world.put("k", b"1", 0)])
    world.run(0.1)
    catch(world, m.Entry, source=holder)
    finish(world, [world.write("k", b"2", holder)])
    finish(world, [condition := world.put("k", b"3", 0, etag=first.etag, w=3)])
    assert (condition.kind, condition.value) == (m.Conflict, b"2")


# -- a batch of the purge

PURGED = ("deleted", "delete proposed", "put 1, eventual delete", "put 1, expired eventual put", "expired")
"""The primary's states in which a purge has work."""


def values_after_purge(local: str, position: int) -> dict[str, bytes | None]:
    """Let the primary purge keys for which the peer at `position` has each state, and return the keys' values."""
    world = World(3, store=StoreConfig("default", replicas=3, gc_grace_s=60), is_repair_held=True)
    node, deleted = world.hosts[0].node, states()["deleted"]._replace(promised=ballot(55))
    held = states() | {
        "deleted, put proposed": deleted._replace(accepted_ballot=ballot(55), accepted=_later_put(55)),
        "put after the delete": deleted._replace(committed_ballot=ballot(55), committed=_later_put(55)),
    }
    names = [name for name in held if "intent" not in name and may_coexist((local, name))]
    keys = dict(zip(names, (key for key in map(str, count()) if world.owners(key)[0] == 0), strict=False))
    for name, key in keys.items():
        is_on_a_quorum = held[name].committed_ballot > held[local].committed_ballot
        install(world, key, [held[name if at == position or (at and is_on_a_quorum) else local] for at in range(3)])
        node.registers.notify(world.row_key(key), EMPTY_KEY_STATE, held[local])
    world.run(70.0)
    assert local != "deleted" or world.register(0, keys["deleted"]).is_absent, "no purge has run"
    finish(world, (reads := {name: world.get(key, 0, r=3) for name, key in keys.items()}).values())
    return {name: read.value for name, read in reads.items()}


def _later_put(number: int) -> Record:
    record = states()["put 2"].committed
    return record._replace(body=ballot(number) + record.body[len(ballot(number)) :])


@pytest.mark.patches
@pytest.mark.parametrize(("local", "position"), list(product(PURGED, (1, 2))))
def test_the_purge_keeps_the_writes_that_its_primary_has_missed(local: str, position: int) -> None:
    own = values_after_purge(local, position)
    assert (own["put after the delete"], own["deleted, eventual put"]) == (b"20", b"f")
    assert local != "expired" or own["renewed"] == b"brief", "a renewal that the primary has missed is lost"
