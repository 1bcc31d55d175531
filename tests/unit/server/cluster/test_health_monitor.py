"""A write that waits for room in the log counts against the disk only if the disk is slow (R94)."""

from __future__ import annotations

import pytest
from support.world import World

from kvclient.wire.status import SLOW_DISK
from kvnode.core.health import LIMITS_S
from kvnode.server.cluster.timings import LAG_S


def wait_for_room(world: World, seconds: float, *, disk_responds: bool) -> None:
    world.hold_disk(0)
    world.write("k", b"v", 0)
    for _ in range(round(seconds / 0.02)):
        world.hosts[0].node.engine.groups.probe_count += disk_responds
        world.run(0.02)


@pytest.mark.parametrize("disk_responds", [True, False])
def test_a_wait_for_room_is_the_disks_fault_only_if_its_probes_wait_too(disk_responds) -> None:
    world = World(3)
    wait_for_room(world, 2.0, disk_responds=disk_responds)
    health = world.hosts[0].node.peers.health
    assert (health.causes[SLOW_DISK].delays.median_s < LIMITS_S[SLOW_DISK]) == disk_responds
    assert health.sync_overdue  # in both cases, other replicas stand in


def test_a_database_that_never_makes_room_counts_as_hanging() -> None:
    world = World(3)
    wait_for_room(world, LAG_S + 0.2, disk_responds=True)
    assert world.hosts[0].node.peers.health.reported_cause == SLOW_DISK
