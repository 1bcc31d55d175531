"""R230, R272: the purge keeps up with the writers, spreads a mass expiry over time, and makes no writer wait."""

from __future__ import annotations

import pytest
from support.world import World

from kvnode.config import StoreConfig
from kvnode.server import messages as m
from kvnode.server.cluster.repair_budget import RepairBudget
from kvnode.server.repair.purge import scheduler
from scripts.harness.simulator.mutants.overload import writes_do_not_speed_up_the_purge

pytestmark = [pytest.mark.patches, pytest.mark.slow]


def paced(patch: pytest.MonkeyPatch, nodes: int = 1, *, has_clients: bool = True) -> World:
    """Return a world in which a node with clients checks ten keys a second, beside those that writes add."""
    patch.setattr(scheduler, "_TOKENS_PER_S", 10)
    patch.setattr(scheduler, "_BATCH_KEYS", 4)
    patch.setattr(RepairBudget, "tick", lambda budget, now_s: setattr(budget, "is_idle", not has_clients))
    return World(nodes, store=StoreConfig("default", replicas=nodes, gc_grace_s=2))


@pytest.mark.parametrize("is_mutated", [False, True])
def test_rows_level_off_when_writers_are_faster_than_the_fixed_rate(monkeypatch, is_mutated: bool) -> None:
    if is_mutated:
        writes_do_not_speed_up_the_purge(monkeypatch)
    world, rows = paced(monkeypatch), []
    for step in range(240):
        calls = [world.write(f"{step}/{number}", b"v", ttl_ms=1000) for number in range(8)]
        world.run(0.25)
        assert {call.kind for call in calls} == {m.Applied}
        rows.append(len(world.hosts[0].engine.disk.keys))
    assert (max(rows[160:]) > 1.2 * max(rows[:160])) is is_mutated, rows[::20]


@pytest.mark.parametrize("has_clients", [False, True])
def test_a_mass_expiry_is_spread_over_time_only_while_the_node_has_clients(monkeypatch, has_clients: bool) -> None:
    world = paced(monkeypatch, has_clients=has_clients)
    for number in range(200):
        world.put(f"k{number}", b"v", ttl_ms=65_000, timeout_ms=100)
    world.run(73.0)
    stats = world.hosts[0].node.background.purge.stats()
    assert 30 < stats["purged"] < 70 if has_clients else stats["purged"] == 200
    assert (stats["late_s"] > 4) is has_clients
    world.run(19.0)
    stats = world.hosts[0].node.background.purge.stats()
    assert (stats["purged"], stats["late_s"]) == (200, 0)


def test_no_writer_waits_while_a_replica_is_down(monkeypatch) -> None:
    world = paced(monkeypatch, 3)
    world.crash(2)
    for second in range(15):
        calls = [world.write(f"{second}/{number}", b"v", 0, ttl_ms=1000) for number in range(20)]
        world.run(1.0)
        assert {call.kind for call in calls} == {m.Applied}
    assert world.hosts[0].node.background.purge.stats()["blocked"] > 0
