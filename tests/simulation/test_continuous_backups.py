"""The follower of a continuous backup on a simulated cluster: outages, other clusters, options and distance (R116)."""

from __future__ import annotations

import asyncio
import io
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
from simulation.small import CONFIG, inside, put, serving
from support.continuous_files import history

import kvclient
from kvclient.errors import AccessDenied, ConfigError
from kvnode.config import StoreConfig, store_tables
from kvnode.core.acl import make_user
from kvnode.server import messages as m
from kvnode.server.storage.engine import Footprint
from kvnode.testing.simulation.world import MAIN, SimWorld
from kvnode.tools.admin import store_settings
from kvnode.tools.bulk.backup import archive, backup, snapshot
from kvnode.tools.bulk.continuous import reader, writer
from kvnode.tools.bulk.continuous.follower import Follower, Job
from kvnode.tools.bulk.continuous.identity import OtherCluster
from kvnode.tools.bulk.continuous.increments import Increments
from kvnode.tools.bulk.continuous.verification import verify
from kvnode.tools.cli import termination

pytestmark = pytest.mark.slow

EVERY_SECOND = Job(every_s=1)


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "shop.db"


@pytest.fixture
def log(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The follower's warnings."""
    lines: list[str] = []

    def warning(text: str, *args: object) -> None:
        if "it was interrupted again" not in args:  # `following` ends most followers that way
            lines.append(text % args)

    monkeypatch.setattr(logging.getLogger("kvnode.follower"), "warning", warning)
    return lines


@asynccontextmanager
async def following(
    world: SimWorld,
    path: Path,
    job: Job = EVERY_SECOND,
    source: type[Increments] = Increments,
    *,
    is_killed: bool = True,
) -> AsyncIterator[writer.Writer]:
    """Run a follower during the block. An error that has stopped it is raised at the end."""
    seeds = world.addresses.split(",")[:3]
    with writer.opened(path) as file:
        follower = Follower(file, job, source(file, 1.0))
        task = asyncio.create_task(follower.run(lambda members: kvclient.connect([*seeds, *members]).once()))
        try:
            yield file
        finally:
            task.cancel()
            while is_killed and not task.done():  # a second signal leaves no time for a last point
                await asyncio.sleep(0)
                task.cancel()
            await asyncio.wait([task])
        if not task.cancelled():
            task.result()


async def follow_for(world: SimWorld, path: Path, seconds: float, job: Job = EVERY_SECOND) -> None:
    async with following(world, path, job):
        await asyncio.sleep(seconds)


def intervals_s(path: Path) -> list[float]:
    with reader.opened(path) as file:
        return [(after.time_ms - before.time_ms) / 1000 for before, after in pairwise(file.points())]


async def replace_cluster(world: SimWorld, name: str) -> None:
    """Put an empty cluster at the addresses of the present one."""
    for host in world.hosts:
        world.crash(host.index)
    for host in world.hosts:
        host.replace_disk()
        host.config = replace(host.config, cluster_name=name)
        world.start(host.index)
    world.network.cluster = name
    await world.serving()


TYPES = {"default": StoreConfig()} | {kind: StoreConfig(type=kind) for kind in ("counter", "set", "siblings")}


@inside(lambda: serving(replace(CONFIG, stores=TYPES)))
async def test_a_point_equals_an_ordinary_backup(world: SimWorld, path: Path) -> None:
    async with kvclient.connect(world.addresses) as kv:
        await kv.put("expiring", b"\xff", ttl=3600)
        await kv.store("undeclared").put("a", {"b": 1})
        await kv.store("counter").add("hits", 3)
        await kv.store("set").add("tags", "red")
        for value in ("one", "other"):
            await kv.store("siblings").put("cart", value)
        async with kv.lock("lock", ttl=3600):
            await follow_for(world, path, 1.5)
            direct = io.BytesIO()
            expected = await backup.Backup(kv, direct, 1.0, can_restart=False).run(require_snapshot=True)
    converted = io.BytesIO()
    with reader.opened(path) as file:
        found = file.write_backup(file.newest(), converted)
    assert (found.stores, found.settings, found.cluster) == (expected.stores, expected.settings, expected.cluster)
    lines = [sorted(archive.decompressed(each).readlines()[1:-1]) for each in (direct, converted)]
    assert lines[0] == lines[1]
    assert found.keys == 7


@inside(serving)
async def test_a_later_point_has_new_stores_and_settings(world: SimWorld, path: Path) -> None:
    tables = store_tables.to_tables({**CONFIG.stores, "hits": StoreConfig("hits", type="counter", ttl_s=3600)})
    async with kvclient.connect(world.addresses) as kv, following(world, path):
        await asyncio.sleep(2.5)
        await kv.store("undeclared").put("new", 1)
        await asyncio.sleep(2)
        assert history(path)[-1] == {"new": 1}
        await kv._pool.links["n1"].send_request(store_settings.message(m.SET_STORES, tables), world.loop.time() + 10)
        await asyncio.sleep(5)
        await kv.store("hits").add("page", 3)
        await asyncio.sleep(2)
    with reader.opened(path) as file:
        first, last = (file.write_backup(point, io.BytesIO()) for point in (file.oldest(), file.newest()))
    assert ("hits" in first.settings, last.settings["hits"]["type"]) == (False, "counter")
    assert {name: tally.keys for name, tally in last.stores.items() if tally.keys} == {"hits": 1, "undeclared": 1}


@inside(serving)
async def test_it_waits_out_an_outage_and_erases_no_point_for_it(world: SimWorld, path: Path, log: list[str]) -> None:
    await put(world, "a", 1)
    async with following(world, path, Job(1, keep_s=30)):
        await asyncio.sleep(2.5)
        for host in world.hosts:
            world.crash(host.index)
        await asyncio.sleep(100)
        assert len([line for line in log if line.startswith("no point since")]) == 2
        for host in world.hosts:
            world.start(host.index)
        await world.serving()
        await put(world, "a", 2)
        await asyncio.sleep(5)
    states = history(path)
    assert (states[:3], states[-1]) == ([{"a": 1}] * 3, {"a": 2})
    assert max(intervals_s(path)) > 100


@inside(serving)
async def test_it_says_that_it_waits_for_a_change_of_the_ring(world: SimWorld, path: Path, log: list[str]) -> None:
    # A node with a new disk dies while it is replacing its former self, so the change stays unfinished.
    first, _, replaced = world.hosts
    async with kvclient.connect(world.addresses) as kv, following(world, path):
        world.crash(replaced.index)
        replaced.replace_disk()
        world.start(replaced.index)
        await asyncio.sleep(15)
        request = m.ChangeMembership(0, "replace", replaced.name, "", 0, b"")
        change = asyncio.ensure_future(kv._pool.links[first.name].send_request(request, world.loop.time() + 10))
        async with asyncio.timeout(10):
            while not first.node.view.membership.is_joint:
                await asyncio.sleep(0.001)
        world.crash(replaced.index)
        await asyncio.sleep(2)
        before = len(history(path))
        await asyncio.sleep(10)
        await change
    assert len(history(path)) == before
    assert any("a membership change is in progress" in line for line in log), log


@inside(serving)
async def test_a_snapshot_that_is_lost_while_it_is_read_becomes_no_point(world: SimWorld, path: Path) -> None:
    class Losing(Increments):
        async def read(self, *arguments: Any) -> Any:
            world.crash(0)
            world.crash(1)
            return await super().read(*arguments)

    await put(world, "a", 1)
    await follow_for(world, path, 0.9)
    async with following(world, path, source=Losing):
        await asyncio.sleep(20)
    assert history(path) == [{"a": 1}]


@pytest.mark.parametrize("name", [CONFIG.cluster_name, "other"])
@pytest.mark.parametrize("is_running", [False, True])
@inside(serving)
async def test_it_stops_without_writing_at_another_cluster(
    world: SimWorld, path: Path, name: str, is_running: bool
) -> None:
    await put(world, "a", 1)

    async def scenario() -> None:
        async with following(world, path):
            await asyncio.sleep(2.5)
            if is_running:
                await replace_cluster(world, name)
                await asyncio.sleep(30)
        await replace_cluster(world, name)
        await follow_for(world, path, 5, Job(1, keep_s=1))

    with pytest.raises(OtherCluster, match="start a new file"):
        await scenario()
    assert history(path) == [{"a": 1}] * 3


@inside(serving)
async def test_a_new_file_follows_only_the_cluster_that_was_named(world: SimWorld, path: Path) -> None:
    with pytest.raises(OtherCluster, match="not 'production'"):
        await follow_for(world, path, 2, Job(1, cluster="production"))
    assert history(path) == []


@pytest.mark.parametrize("is_running", [False, True])
@inside(serving)
async def test_a_cluster_whose_nodes_were_all_replaced_is_the_same(
    world: SimWorld, path: Path, is_running: bool
) -> None:
    async def replace_all() -> None:
        for host in world.hosts:
            world.crash(host.index)
            host.replace_disk()
            world.start(host.index)
            other = world.hosts[host.index - 1]
            while other.node.view.membership.is_joint or not host.is_serving:
                await asyncio.sleep(5)
                async with kvclient.connect(world.addresses) as kv:
                    request = m.ChangeMembership(0, "replace", host.name, "", 0, b"")
                    if not host.is_serving:
                        await kv._pool.links[other.name].send_request(request, world.loop.time() + 10)
            await asyncio.sleep(10)

    await put(world, "a", 1)
    async with following(world, path):
        await asyncio.sleep(2)
        if is_running:
            await replace_all()
    if not is_running:
        await replace_all()
    await put(world, "b", 2)
    await follow_for(world, path, 2)
    *earlier, last = history(path)
    assert last == {"a": 1, "b": 2}
    assert all(state["a"] == 1 for state in earlier)


@inside(serving)
async def test_the_file_remembers_keep_and_store(world: SimWorld, path: Path) -> None:
    async with kvclient.connect(world.addresses) as kv:
        await kv.put("ignored", 1)
        await kv.store("orders").put("order/7", "secret")
        await follow_for(world, path, 1.5, Job(1, keep_s=2.5, stores=["orders"]))
        await kv.store("orders").put("order/7", "erased")
    await follow_for(world, path, 9.5)
    assert history(path) == [{"order/7": "erased"}] * 4
    assert b"secret" not in path.read_bytes()
    await follow_for(world, path, 0.9, Job(1, stores=[]))
    assert history(path)[-1] == {"order/7": "erased", "ignored": 1}


@pytest.mark.parametrize("is_reachable", [True, False])
@inside(serving)
async def test_it_tries_a_last_point_when_it_is_stopped(
    world: SimWorld, path: Path, log: list[str], is_reachable: bool
) -> None:
    async with following(world, path, Job(60), is_killed=False):
        await asyncio.sleep(2)
        await put(world, "order", "paid")
        for host in [] if is_reachable else world.hosts:
            world.network.wire(MAIN, host.name).is_blocked = True
        stopped_s = asyncio.get_running_loop().time()
    assert asyncio.get_running_loop().time() - stopped_s < termination.CLEANUP_S
    assert history(path) == [{}, {"order": "paid"}][: 1 + is_reachable]
    assert [line.startswith("could not store a last point") for line in log] == [True] * (not is_reachable)


@inside(serving)
async def test_only_a_follower_gives_up_its_snapshot_for_an_erasure(world: SimWorld, path: Path) -> None:
    async with (
        kvclient.connect(world.addresses) as kv,
        kvclient.connect(world.addresses) as other,
        snapshot.taken(kv),
        snapshot.taken(other, marks=snapshot.Marks()),
    ):
        for host in world.hosts:
            host.engine.is_erasure_held = True
        await asyncio.sleep(2)
        assert [host.node.snapshots.count for host in world.hosts] == [1, 1, 1]
    async with following(world, path) as file:
        await asyncio.sleep(3)
        assert file.newest is None
        for host in world.hosts:
            host.engine.is_erasure_held = False
        await asyncio.sleep(3)
        assert file.newest is not None


WITH_CACHE = {"default": StoreConfig(), "cache": StoreConfig("cache", replicas=1)}


@inside(lambda: serving(replace(CONFIG, partitions=16, stores=WITH_CACHE)))
async def test_it_needs_only_the_stores_that_it_follows(world: SimWorld, path: Path) -> None:
    async with following(world, path, Job(1, stores=["default"])):
        world.crash(2)
        for value in (1, 2):
            await put(world, "order", value)
            await asyncio.sleep(5)
            assert history(path)[-1] == {"order": value}


@inside(serving)
async def test_it_goes_on_once_its_disk_has_room(world: SimWorld, path: Path, log: list[str]) -> None:
    async with following(world, path) as file:
        await asyncio.sleep(0.9)
        file.reader.db.execute("PRAGMA max_page_count = 30")
        await put(world, "large", "x" * 200_000)
        await asyncio.sleep(5)
        assert not any(history(path))
        assert any("disk is full" in line for line in log)
        file.reader.db.execute("PRAGMA max_page_count = 1000")
        await asyncio.sleep(2)
    assert list(history(path)[-1]) == ["large"]


@inside(serving)
async def test_pages_that_arrive_after_the_disk_has_filled_change_nothing(world: SimWorld, path: Path) -> None:
    # The pages of several partitions arrive together, as they do while the follower is busy.
    # One fills the disk, and SQLite rolls the draft back. The others fit, and run before their tasks are cancelled.
    class Busy(Increments):
        async def read(self, kv: kvclient.Kv, taken: Any, begin: Any) -> Any:
            read = taken.read
            wake_up = asyncio.create_task(asyncio.sleep(0))

            async def read_together(*arguments: Any) -> Any:
                nonlocal wake_up
                pages = await read(*arguments)
                if wake_up.done():
                    wake_up = asyncio.create_task(asyncio.sleep(0.05))
                await wake_up
                return pages

            taken.read = read_together
            return await super().read(kv, taken, begin)

    keys = [f"key/{number}" for number in range(100)]
    async with kvclient.connect(world.addresses) as kv:
        await kv.put_many(dict.fromkeys(keys, 1), raise_errors=True)
        await follow_for(world, path, 0.9)
        await kv.put_many(dict.fromkeys(keys, 2) | {"large": "x" * 200_000}, raise_errors=True)
    async with following(world, path, source=Busy) as file:
        file.reader.db.execute("PRAGMA max_page_count = 40")
        await asyncio.sleep(3)
    with reader.opened(path) as file:
        assert verify(file).damage == ""
    assert history(path) == [dict.fromkeys(keys, 1)]


@inside(serving)
async def test_the_permission_backup_suffices_and_is_needed(world: SimWorld, path: Path) -> None:
    def grant(permission: str) -> None:
        for link in (link for host in world.hosts for link in host.node.listener.clients):
            link.user = make_user("follower", [(permission, "", "")])

    async def scenario() -> None:
        async with following(world, path, Job(1, stores=["default"])):
            await asyncio.sleep(0.9)
            grant("backup")
            await asyncio.sleep(3)
            grant("read")
            await asyncio.sleep(3)

    with pytest.raises(AccessDenied):
        await scenario()
    assert len(history(path)) == 4


@pytest.mark.patches
@pytest.mark.parametrize("is_running", [False, True])
@inside(serving)
async def test_it_stops_if_a_node_denies_its_credentials_and_no_other_accepts_them(
    world: SimWorld, path: Path, monkeypatch: pytest.MonkeyPatch, is_running: bool
) -> None:
    async def scenario() -> None:
        async with following(world, path):
            if is_running:
                await asyncio.sleep(0.9)
            world.crash(0)
            for host in world.hosts[1:]:
                monkeypatch.setattr(host.node.authenticator, "authenticate", lambda *_: "the token is wrong")
                world.network.reset(MAIN, host.name)
            await asyncio.sleep(10)

    with pytest.raises(ConfigError, match=r"the token is wrong.*KVNODE_TOKEN_FILE"):
        await scenario()
    assert len(history(path)) == is_running


@pytest.mark.parametrize(("round_trip_ms", "interval_s"), [(1, 1), (50, 5), (100, 10)])
@inside(serving)
async def test_a_distant_follower_pauses_writes_for_a_hundredth_of_the_time(
    world: SimWorld, path: Path, log: list[str], round_trip_ms: int, interval_s: float
) -> None:
    for host in world.hosts:
        for wire in (world.network.wire(MAIN, host.name), world.network.wire(host.name, MAIN)):
            wire.latency_s = round_trip_ms / 2000
            wire.jitter_s = 0
    await follow_for(world, path, 3.5 * interval_s)
    assert intervals_s(path) == pytest.approx([interval_s] * 3, rel=0.2)
    assert any("run the follower nearer" in line for line in log) == (interval_s > 1)


@pytest.mark.patches
@inside(serving)
async def test_it_backs_off_while_a_node_keeps_copying_its_database(
    world: SimWorld, path: Path, log: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    copies = 0

    class Slow(Increments):
        async def read(self, *arguments: Any) -> Any:
            nonlocal copies
            copies = min(copies + 1, 2)
            await asyncio.sleep(8)
            return await super().read(*arguments)

    monkeypatch.setattr(world.hosts[1].engine, "footprint", lambda: Footprint(snapshot_copies=copies))
    async with following(world, path, Job(10), Slow):
        await asyncio.sleep(112)
    assert intervals_s(path) == pytest.approx([10, 80, 10], rel=0.05)
    assert any("makes n2 copy the SQLite database" in line for line in log)
