"""How a node uses heartbeat replies: load, epochs, and the STATUS fields for other nodes."""

from __future__ import annotations

import pytest
from support.fixed_schedules import put, settle, trio
from support.world import World
from unit.fakes import ManualClock

from kvnode.config import local
from kvnode.core.load import Load
from kvnode.server import messages as m
from kvnode.server.cluster.generation import DirectoryGeneration
from kvnode.server.cluster.peers import Peers
from kvnode.server.cluster.view import View
from kvnode.server.metrics import Statistics
from kvnode.server.storage.memory import MemoryEngine

QUIET = Load(0, 0, 0)
LATE = Load(40, 50_000, 0)


class Measured:
    """Fixed link measurements; node 2 has none yet."""

    def offset_ms(self, index: int) -> tuple[int, int] | None:
        return None if index == 2 else (-3, 0)

    def rtt_ms(self, index: int) -> float | None:
        return None if index == 2 else 0.4567


def make_peers() -> Peers:
    clock, config = ManualClock(), local(3)
    age = DirectoryGeneration(
        MemoryEngine(lambda callback: None, print), clock, on_put=lambda: None, on_raised=lambda generation: None
    )
    return Peers(View(config, 0), config.limits, Statistics(clock), age, Measured())


def busy(peers: Peers) -> list[int]:
    return [index for index, row in enumerate(peers.health_table.rows) if row.is_busy]


def test_a_node_is_marked_busy_while_its_load_is_far_above_the_rest() -> None:
    peers = make_peers()
    peers.on_heartbeat_reply(1, 1, QUIET)
    peers.on_heartbeat_reply(2, 1, LATE)
    assert busy(peers) == [2]
    peers.on_heartbeat_reply(2, 1, QUIET)
    assert busy(peers) == []


def test_a_reported_load_is_discarded_when_the_link_is_lost() -> None:
    peers = make_peers()
    peers.on_heartbeat_reply(1, 1, QUIET)
    peers.on_heartbeat_reply(2, 1, LATE)
    peers.on_lost(2)
    assert busy(peers) == []
    peers.on_heartbeat_reply(1, 1, QUIET)
    assert busy(peers) == []


@pytest.mark.parametrize("load", [Load(-1, 50_000, 0), Load(0, -1, 0), Load(0, 1 << 62, 0)])
def test_an_impossible_load_is_ignored(load: Load) -> None:
    peers = make_peers()
    peers.on_heartbeat_reply(1, 1, QUIET)
    peers.on_heartbeat_reply(2, 1, load)
    assert busy(peers) == []


def test_loop_lag_is_measured_from_late_ticks_and_a_pause_is_capped() -> None:
    peers = make_peers()
    now_s = 0.0
    for _ in range(200):
        now_s += 0.05 + 0.02
        peers.tick(now_s)
    assert peers.load().loop_us == pytest.approx(20_000, rel=0.01)
    now_s += 3600.0
    peers.tick(now_s)
    assert peers.load().loop_us < 100_000


def test_status_reports_the_link_state_of_every_other_node() -> None:
    peers = make_peers()
    peers.detector.record_heartbeat(1, 10.0)
    peers.on_heartbeat_reply(1, 1, Load(7, 1500, 2250))
    stats = peers.stats(11.0)
    assert stats["peers"] == {"n2": "down", "n3": "down"}
    assert stats["links"]["n2"] == {
        "state": "down",
        "phi": 0.3,
        "rtt_ms": 0.457,
        "offset_ms": -3,
        "offset_error_ms": 0,
        "epoch": 1,
        "load": {"in_flight": 7, "loop_ms": 1.5, "commit_ms": 2.2},
        "busy": False,
        "degraded": "",
        "is_slow": False,
    }
    assert stats["links"]["n3"] == {
        "state": "down",
        "phi": 0.0,
        "rtt_ms": None,
        "offset_ms": None,
        "offset_error_ms": None,
        "epoch": None,
        "load": None,
        "busy": False,
        "degraded": "",
        "is_slow": False,
    }
    assert stats["load"] == {"in_flight": 0, "loop_ms": 0.0, "commit_ms": 0.0}


def record_reads(world: World, local: int) -> list[int]:
    queried: list[int] = []

    def note(source: int, target: int, message: tuple[object, ...]) -> bool:
        if type(message) is m.ReadBatch and source == local:
            queried.append(target)
        return True

    world.on_post = note
    return queried


def test_a_strong_read_queries_a_busy_replica_only_if_the_others_do_not_suffice() -> None:
    """Load changes the order of the replicas, never the number of replies that a read needs (R20)."""
    world, a, b, c = trio()
    put(world, b"v", a)
    settle(world)
    queried = record_reads(world, a)
    for busy_one, other in ((b, c), (c, b)):
        table = world.hosts[a].node.peers.health_table
        table.rows[busy_one].is_busy, table.rows[other].is_busy = True, False
        table.rank(0, 0.0)
        for _ in range(4):
            call = world.get("k", a)
            world.run()
            assert call.value == b"v"
        assert set(queried) == {other}
        queried.clear()
    world.cut(a, b)
    call = world.get("k", a)
    world.run()
    assert call.value == b"v"
    assert set(queried) == {c}
