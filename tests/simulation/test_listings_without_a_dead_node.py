"""While a dead node is removed, its partitions have fewer replicas, and no fallback takes its place (R41, R71)."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest
from simulation.test_confirmed_scans import VALUES, filled, items
from simulation.test_hash_tags import scenario, send
from support.fixed_schedules import Case, both_ways, claim

from kvclient import KvError
from kvclient.ops.requests.read_check import RECENT_MS
from kvclient.wire.values import NO_VERSION
from kvnode.config import local
from kvnode.core.marks import mark_counts
from kvnode.server import messages as m
from scripts.harness.simulator.mutants import listings as mutants

FOUR_NODES = replace(local(4), partitions=16)


async def begin_removal(world, kv):
    """Declare n4 dead, and keep the change from ending. Three nodes remain, but none has every partition."""
    world.crash(3)
    for host in world.hosts[:3]:
        host.node._table[m.Records] = lambda link, records: None
    await asyncio.sleep(3)
    await send(kv, "n1", m.ChangeMembership(0, "leave", "n4", "", m.CHANGE_DEAD, b""))
    await asyncio.sleep(1)
    assert world.hosts[0].node.view.membership.is_joint
    await kv.count(complete=True)  # a node sends the new ring before it replies


async def scan_all_replicas(kv):
    try:
        return await items(kv.store("default", consistency="quorum", r=3), complete=True)
    except KvError as error:
        return error


@scenario(FOUR_NODES)
async def scan_of_all_replicas(world, kv):
    await filled(kv, VALUES)
    await begin_removal(world, kv)
    listed = await scan_all_replicas(kv)
    claim(listed == list(VALUES.items()), f"a scan of all replicas gave {listed!r}")


@scenario(FOUR_NODES)
async def only_the_last_replica_has_a_write(world, kv):
    await filled(kv, VALUES)
    key = next(key for key in VALUES if world.hosts[3] not in world.owners(f"default\0{key}".encode()))
    *others, last = world.owners(f"default\0{key}".encode())
    await begin_removal(world, kv)
    for host in others:
        host.node._table |= dict.fromkeys((m.Entry, m.Entries, m.Hints), lambda link, message: None)
    await send(kv, last.name, m.Write(0, f"default\0{key}".encode(), 1, 1000, b"\0v", 0, b"", b""))
    listed = await scan_all_replicas(kv)
    claim(
        listed == list((VALUES | {key: b"v"}).items()),
        f"only {last.name} has the new {key}, and the scan gave {listed!r}",
    )


test_rule_holds, test_mutant_breaks_it = both_ways(
    [
        Case("R71", scan_of_all_replicas, mutants.fallback_replaces_a_dead_replica),
        Case("R71", only_the_last_replica_has_a_write, mutants.dead_replica_lowers_r_everywhere),
    ]
)


@pytest.mark.slow
@scenario(FOUR_NODES)
async def test_a_quorum_scan_is_complete(world, kv):
    store = await filled(kv, VALUES)
    await begin_removal(world, kv)
    assert await items(store, complete=True) == list(VALUES.items())


@scenario(FOUR_NODES)
async def test_the_client_forgets_a_version_that_only_the_dead_node_had(world, kv):
    """R112. Otherwise every get of the key would ask all replicas, and then read strongly."""
    await filled(kv, VALUES)
    key = next(key for key in map(str, range(100)) if world.owners(f"default\0{key}".encode())[0] is world.hosts[3])
    name = f"default\0{key}".encode()
    for host in world.hosts[:3]:
        host.node._table |= dict.fromkeys((m.Entry, m.Entries, m.Hints), lambda link, message: None)
    await kv.put(key, b"v", w=1)
    await begin_removal(world, kv)
    await asyncio.sleep(RECENT_MS / 1000)
    assert kv._context.seen.version(name) != NO_VERSION
    assert await kv.get(key) is None
    assert kv._context.seen.version(name) == NO_VERSION


@scenario(FOUR_NODES)
async def test_delete_prefix_lists_every_remaining_replica(world, kv):
    """R141. A node refuses the whole listing if it lacks one of the partitions."""
    store = await filled(kv, VALUES)
    await begin_removal(world, kv)
    before = mark_counts()
    assert await store.delete_prefix(everything=True) == len(VALUES)
    assert (mark_counts() - before)["scan-at-former-replica"] == 0
