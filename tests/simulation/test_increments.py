"""A point that is read as an increment equals the whole read of its snapshot (R263).

Each scenario needs one condition of the rule, and fails under the mutant that drops it. `PointCheck` compares.
"""

from __future__ import annotations

import asyncio
import copy
import logging
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from simulation.small import CONFIG, inside, run, serving
from simulation.test_snapshots import isolate
from support.continuous_files import history
from support.fixed_schedules import Broken, Case, both_ways, claim

import kvclient
from kvnode.config import Config, StoreConfig
from kvnode.core.model.dedup import decode_txn_state
from kvnode.core.model.record import KeyState
from kvnode.server.storage import changed_rows, row_codec
from kvnode.testing.simulation.world import MAIN, SimHost, SimWorld
from kvnode.tools.bulk.backup import pacing
from kvnode.tools.bulk.backup.snapshot import ClusterSnapshot
from kvnode.tools.bulk.continuous import audit, writer
from kvnode.tools.bulk.continuous.follower import Follower, Job
from kvnode.tools.bulk.continuous.increments import Increments
from scripts.harness.simulator.mutants import points as mutants
from scripts.harness.simulator.point_check import PointCheck
from scripts.harness.simulator.run import Trial, as_violations
from scripts.harness.simulator.swarm import Bias, draw
from scripts.harness.simulator.violation import Violation

pytestmark = pytest.mark.slow

ONE_COPY = replace(CONFIG, stores={"default": StoreConfig(replicas=1, q1=1, q2=1)})
Steps = Callable[[SimWorld, kvclient.Kv, PointCheck], Awaitable[None]]


def scenario(config: Config = CONFIG, **expected: int) -> Callable[[Steps], Callable[[], None]]:
    """Run the steps on a new cluster. `expected` counts the points that are "whole", and those that are "compared"."""

    def decorate(steps: Steps) -> Callable[[], None]:
        async def main(world: SimWorld) -> None:
            async with kvclient.connect(world.addresses) as kv:
                with PointCheck() as points:
                    await steps(world, kv, points)
            assert points.counts == expected

        def play() -> None:
            world = serving(config)
            try:
                run(world, main(world))
            except Violation as violation:
                raise Broken(str(violation)) from violation

        play.__name__ = steps.__name__
        return play

    return decorate


async def settled_point(kv: kvclient.Kv, points: PointCheck) -> None:
    await asyncio.sleep(1)
    await points.operate(kv)


async def write_at_one_replica(world: SimWorld, host: SimHost) -> None:
    isolate(world, host.name)
    await world.run_client_at(host, "writer", lambda writer: writer.put("lone", 1, w=1))
    await asyncio.sleep(5)


def before_read(points: PointCheck, step: Callable[[ClusterSnapshot], Awaitable[None]]) -> None:
    """Run `step` once, between taking the next snapshot and reading it."""

    async def read(kv: kvclient.Kv, taken: ClusterSnapshot, begin: Any) -> writer.Draft:
        del points.source.read
        await step(taken)
        return await points.source.read(kv, taken, begin)

    points.source.read = read


async def close_snapshots(host: SimHost) -> None:
    host.disk.is_full, host.engine.writable = True, False
    await asyncio.sleep(1)
    host.disk.is_full, host.engine.writable = False, True


@scenario(ONE_COPY, whole=1, compared=2)
async def a_commit_changes_a_key_whose_row_stays(world: SimWorld, kv: kvclient.Kv, points: PointCheck) -> None:
    # All disks stall once the secondary key has its intent. Then only the primary's disk goes on, and commits.
    # At the last point, the primary's row has not changed either.
    owners = {key: world.owners(f"default\0{key}".encode())[0] for key in "abcdefgh"}
    keys = list({host: key for key, host in owners.items()}.values())[:2]
    secondary = world.loop.create_future()

    def stall(replica: int, key: bytes, state: KeyState) -> None:
        intent = decode_txn_state(state.accepted.dedup_table or state.committed.dedup_table).intent
        if intent and intent.txn_primary != key and not secondary.done():
            secondary.set_result(owners[key[-1:].decode()])
            for host in world.hosts:
                host.disk.is_stalled = True
                host.engine.put_meta("obstacle", b"", sync=True, callback=None)

    world.watch(on_durable=stall)
    transaction = asyncio.create_task(kv.transact(dict.fromkeys(keys, kvclient.Put(1))))
    stalled = await secondary
    await points.operate(kv)
    for host in world.hosts:
        host.disk.is_stalled = host is stalled
    await asyncio.sleep(0.1)
    await points.operate(kv)
    await points.operate(kv)
    stalled.disk.is_stalled = False
    await transaction
    assert [len(values) for values in history(points.file.path)] == [0, 2, 2]


@scenario(whole=1, compared=2)
async def keys_expire_without_a_write(world: SimWorld, kv: kvclient.Kv, points: PointCheck) -> None:
    await kv.put_many({"old": 1, "renewed": 1}, ttl=3)
    await settled_point(kv, points)
    await kv.put("new", 1, ttl=2)
    await kv.put("renewed", 1)
    await settled_point(kv, points)
    await asyncio.sleep(0.2)
    await settled_point(kv, points)
    assert history(points.file.path)[-1] == {"renewed": 1}


@scenario(replace(CONFIG, stores={"default": StoreConfig(gc_grace_s=60)}), whole=2)  # the value waits for its batch
async def an_earlier_instant_revives_a_key(world: SimWorld, kv: kvclient.Kv, points: PointCheck) -> None:
    async def go_back(taken: ClusterSnapshot) -> None:
        taken.time_ms -= 60_000

    await kv.put("brief", 1, ttl=0.9)
    await settled_point(kv, points)
    before_read(points, go_back)
    await points.operate(kv)


@scenario(whole=1, compared=1)
async def one_replica_gets_a_write(world: SimWorld, kv: kvclient.Kv, points: PointCheck) -> None:
    await points.operate(kv)
    await write_at_one_replica(world, world.hosts[2])
    await points.operate(kv)


@scenario(whole=2, compared=1)
async def the_only_replica_with_a_write_dies(world: SimWorld, kv: kvclient.Kv, points: PointCheck) -> None:
    await write_at_one_replica(world, world.hosts[2])
    await points.operate(kv)
    world.crash(2)
    await settled_point(kv, points)
    await points.operate(kv)


@scenario(ONE_COPY, whole=2)
async def the_same_nodes_hold_other_partitions(world: SimWorld, kv: kvclient.Kv, points: PointCheck) -> None:
    # Only the follower's table changes, because a real transfer would also change the rows.
    async def move_partitions(taken: ClusterSnapshot) -> None:
        taken.table = table = copy.copy(taken.table)
        table.ring = (table.era, table.epoch + 1)
        table.preference = [order[::-1] for order in table.preference]

    await kv.put("a", 1)
    await settled_point(kv, points)
    before_read(points, move_partitions)
    await points.operate(kv)


@scenario(whole=2)
async def a_whole_read_loses_a_node(world: SimWorld, kv: kvclient.Kv, points: PointCheck) -> None:
    await write_at_one_replica(world, world.hosts[2])
    before_read(points, lambda taken: close_snapshots(world.hosts[2]))
    await points.operate(kv)
    await points.operate(kv)


@scenario(whole=2, compared=1)
async def the_nodes_restart(world: SimWorld, kv: kvclient.Kv, points: PointCheck) -> None:
    await points.operate(kv)
    await kv.put("a", 1)
    await asyncio.sleep(1)
    for index in range(3):
        world.crash(index)
        world.start(index)
    await asyncio.sleep(10)
    await points.operate(kv)
    await points.operate(kv)


@scenario(whole=1, compared=1)
async def a_point_is_not_stored(world: SimWorld, kv: kvclient.Kv, points: PointCheck) -> None:
    await points.operate(kv)
    for key in "ab":
        await kv.put(key, 1)
        await asyncio.sleep(1)
        await points.operate(kv, is_stored=False)
    await points.operate(kv)


@scenario(whole=1, compared=1)
async def a_delete_is_only_a_delta(world: SimWorld, kv: kvclient.Kv, points: PointCheck) -> None:
    # Only the coordinator accepts the tombstone, and stores it beside the row with the large value.
    await kv.put("large", "x" * 2000)
    await settled_point(kv, points)
    for host in world.hosts:
        isolate(world, host.name)
    deleting = asyncio.create_task(kv.delete("large"))
    await asyncio.sleep(0.02)
    try:
        await points.operate(kv)
    finally:
        deleting.cancel()


@scenario(whole=1, compared=1)
async def a_row_is_removed(world: SimWorld, kv: kvclient.Kv, points: PointCheck) -> None:
    await kv.put("gone", 1)
    await settled_point(kv, points)
    for host in world.hosts:
        for key in [key for key in host.disk.keys if key < row_codec.META_PREFIX and key.endswith(b"gone")]:
            host.engine.remove(key, sync=True, callback=None)
    await settled_point(kv, points)


@scenario(whole=1, compared=1)
async def a_group_waits_for_room_in_the_log(world: SimWorld, kv: kvclient.Kv, points: PointCheck) -> None:
    waiting = []
    for host in world.hosts:
        write = host.engine.groups._write
        host.engine.groups._write = lambda group, write=write: waiting.append((write, group))
    putting = asyncio.create_task(kv.put("a", 1, w=1))
    await asyncio.sleep(0.05)
    await points.operate(kv)
    claim(not any(history(points.file.path)), "the first point lacks the write")
    for write, group in waiting:
        write.__self__.groups._write = write
        write(group)
    await putting
    await points.operate(kv)


test_the_point_equals_the_whole_read, test_the_point_differs_without_the_condition = both_ways(
    [
        Case("R263", a_commit_changes_a_key_whose_row_stays, mutants.point_forgets_earlier_intents),
        Case("R263", a_commit_changes_a_key_whose_row_stays, mutants.point_reads_no_primary),
        Case("R263", keys_expire_without_a_write, mutants.point_keeps_expired_keys),
        Case("R263", an_earlier_instant_revives_a_key, mutants.point_ignores_a_clock_that_goes_back),
        Case("R263", one_replica_gets_a_write, mutants.point_asks_one_node_for_changes),
        Case("R263", the_only_replica_with_a_write_dies, mutants.point_ignores_other_nodes),
        Case("R263", the_same_nodes_hold_other_partitions, mutants.point_ignores_other_replicas),
        Case("R263", a_whole_read_loses_a_node, mutants.point_builds_on_pages_that_lack_a_node),
        Case("R263", the_nodes_restart, mutants.unknown_changes_count_as_none),
        Case("R263", a_point_is_not_stored, mutants.changes_start_at_the_latest_snapshot),
        Case("R263", a_delete_is_only_a_delta, mutants.changes_omit_deltas),
        Case("R263", a_row_is_removed, mutants.changes_omit_removals),
        Case("R263", a_group_waits_for_room_in_the_log, mutants.changes_omit_the_group_in_progress),
    ]
)


@pytest.mark.patches
@pytest.mark.parametrize("seed", range(6))
def test_points_equal_their_snapshots_under_random_faults(seed: int) -> None:
    trial = Trial(draw(seed, Bias(points=20)))
    try:
        with as_violations():
            trial.execute()
    finally:
        trial.world.close()
    assert trial.context.points.counts["compared"]


@scenario(whole=1, compared=1)
async def test_large_values_and_many_keys_take_several_pages(
    world: SimWorld, kv: kvclient.Kv, points: PointCheck
) -> None:
    await kv.put_many({f"large {number} gone": 1 for number in range(12)})
    await settled_point(kv, points)
    await kv.delete_many([f"large {number} gone" for number in range(12)])
    await kv.put_many({f"large {number}": "x" * 300_000 for number in range(12)})
    await kv.put_many({f"{number:01000}": 1 for number in range(600)})
    await settled_point(kv, points)
    assert points.file.newest.keys == 612


@scenario(whole=2, compared=1)
async def test_a_node_that_fails_twice_is_left_to_a_whole_read(
    world: SimWorld, kv: kvclient.Kv, points: PointCheck
) -> None:
    await points.operate(kv)
    for failures in (1, 2):
        await kv.put("a", failures)
        for _ in range(failures):
            before_read(points, lambda taken: close_snapshots(world.hosts[0]))
            await points.operate(kv)
        await points.operate(kv)
    assert history(points.file.path) == [{}, {"a": 1}, {"a": 2}]


@scenario(whole=2, compared=1)
async def test_a_node_drops_changes_that_exceed_its_limit(world: SimWorld, kv: kvclient.Kv, points: PointCheck) -> None:
    await points.operate(kv)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(changed_rows, "CHANGES_BYTES_MAX", 3 * changed_rows.CHANGES_KEY_OVERHEAD_BYTES)
        await kv.put_many(dict.fromkeys("abc", 1))
        await asyncio.sleep(1)
    assert [host.engine.groups.on_write for host in world.hosts] == [None] * 3
    await points.operate(kv)
    await points.operate(kv)


@scenario(whole=1, compared=2)
async def test_two_followers_have_their_own_changes(world: SimWorld, kv: kvclient.Kv, points: PointCheck) -> None:
    async with kvclient.connect(world.addresses) as second:
        with PointCheck() as others:
            for key in "abc":
                await kv.put(key, 1)
                await settled_point(kv, points)
                await others.operate(second)
    assert others.counts == points.counts


@inside(serving)
async def test_a_node_notes_nothing_once_its_follower_has_gone(world: SimWorld) -> None:
    async with kvclient.connect(world.addresses) as kv:
        with PointCheck() as points:
            await points.operate(kv)
        assert all(host.engine.groups.on_write for host in world.hosts)
    await asyncio.sleep(1)
    assert not any(host.engine.groups.on_write for host in world.hosts)


@pytest.mark.parametrize("is_wrong", [False, True])
@inside(serving)
async def test_an_audit_runs_beside_the_points_and_reports_a_difference(
    world: SimWorld, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_wrong: bool
) -> None:
    log: list[tuple[str, str, str | None]] = []
    for level in ("info", "warning", "error"):
        monkeypatch.setattr(
            logging.getLogger("kvnode.follower"),
            level,
            lambda text, *args, level=level: log.append((level, text % args, file.newest and file.newest.describe())),
        )
    monkeypatch.setattr(audit, "AUDIT_S", 10.0)
    monkeypatch.setattr(pacing, "PACED_PAGE_KEYS", 1)
    monkeypatch.setattr(pacing, "WINDOW_MAX", 1)
    if is_wrong:
        mutants.point_keeps_expired_keys(monkeypatch)
    async with kvclient.connect(world.addresses) as kv:
        with writer.opened(tmp_path / "shop.db") as file:
            follower = Follower(file, Job(every_s=1), Increments(file, 0.9))
            task = asyncio.create_task(follower.run(lambda members: kvclient.connect(world.addresses).once()))
            await asyncio.sleep(1.5)
            await kv.put_many({f"key {number}": 1 for number in range(300)})
            await kv.put("brief", 1, ttl=5)
            world.network.wire(MAIN, "n1").latency_s = 0.01
            if is_wrong:  # the nodes would soon replace the expired row, which corrects the point
                monkeypatch.setattr(writer.Draft, "delete", lambda draft, keys: None)
            await asyncio.sleep(30)
            task.cancel()
            await asyncio.wait([task])
    level, text, newest_by_then = next(line for line in log if "its snapshot" in line[1] or "its whole" in line[1])
    assert level == ("error" if is_wrong else "info")
    assert ("keys that the snapshot lacks: 1" in text) == is_wrong
    assert newest_by_then not in text, "further points were stored during the audit"
    assert "brief" not in history(file.path)[-1]
    assert sum(level == "error" for level, _, _ in log) > 1 or not is_wrong
    await asyncio.sleep(1)
    assert [host.node.snapshots.count for host in world.hosts] == [0] * 3
