"""`kvnode backup --follow` on real nodes: every point is a snapshot, whatever dies (R116)."""

from __future__ import annotations

import asyncio
import random
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
from support.continuous_files import history

import kvclient
from kvnode.tools.bulk.continuous import reader
from kvnode.tools.bulk.continuous.verification import verify

pytestmark = pytest.mark.slow

ACCOUNTS = [f"account/{number}" for number in range(20)]
OPENING = 1000


@contextmanager
def following(cluster: Any, path: Path, *options: str) -> Iterator[subprocess.Popen[str]]:
    """Run a follower during the block, and then kill it."""
    with cluster.start("backup", "--follow", str(path), "--every", "1s", *options) as process:
        try:
            yield process
        finally:
            process.kill()


async def points(follower: subprocess.Popen[str], path: Path, count: int = 1) -> None:
    """Wait until the file has `count` points whose instants are later than now."""
    now_ms = time.time() * 1000
    async with asyncio.timeout(120):
        while True:
            assert follower.poll() is None, follower.communicate()
            if path.exists():
                with reader.opened(path) as file:
                    if sum(point.time_ms > now_ms for point in file.points()) >= count:
                        return
            await asyncio.sleep(0.1)


async def move(transaction: kvclient.Transaction) -> None:
    amount = random.randrange(1, 500)
    for key, change in zip(random.sample(ACCOUNTS, 2), (-amount, amount), strict=True):
        transaction.put(key, (await transaction.get(key)).value + change)


async def transfer(kv: kvclient.Kv) -> None:
    while True:
        with suppress(kvclient.KvError):
            await kv.atomically(move)
        await asyncio.sleep(0.01)


async def test_every_point_conserves_the_sum_under_kills_and_across_a_join(
    cluster: Any, new_cluster: Any, tmp_path: Path
) -> None:
    path = tmp_path / "shop.db"
    async with kvclient.connect(cluster.addresses, timeout=30) as kv:
        await kv.put_many({**dict.fromkeys(ACCOUNTS, OPENING), "missed": 0}, raise_errors=True)
        transfers = [asyncio.create_task(transfer(kv)) for _ in range(4)]
        for victims in (["n1"], ["n2", "n3"]):
            with following(cluster, path) as follower:
                await points(follower, path, 2)
                for name in victims:
                    await asyncio.to_thread(cluster.control, "kill", name)
                if len(victims) == 1:
                    await points(follower, path, 2)
                for name in victims:
                    await asyncio.to_thread(cluster.control, "restart", name)
                await points(follower, path, 2)
        await kv.delete("missed")
        with following(cluster, path) as follower:
            await points(follower, path)
            joined = await asyncio.to_thread(cluster.kvnode, "join", "n4", "--yes")
            assert joined.returncode == 0, joined.stderr
            await kv.put("acknowledged", 1)
            await points(follower, path, 2)
        for task in transfers:
            task.cancel()
        await asyncio.wait(transfers)

    states = history(path)
    balances = [tuple(state[key] for key in ACCOUNTS) for state in states]
    assert {sum(each) for each in balances} == {OPENING * len(ACCOUNTS)}
    assert len(set(balances)) > 5
    assert ("missed" in states[0], "missed" in states[-1], states[-1]["acknowledged"]) == (True, False, 1)
    with reader.opened(path) as file, (tmp_path / "newest.gz").open("wb") as output:
        assert verify(file).damage == ""
        file.write_backup(file.newest(), output)

    with new_cluster("restored", nodes=1, store={"replicas": 1}) as new:
        assert new.kvnode("restore", str(tmp_path / "newest.gz")).returncode == 0
        async with kvclient.connect(new.addresses) as kv:
            assert {item.key: item.value async for item in kv.scan(complete=True)} == states[-1]
        before = path.read_bytes()
        refused = new.kvnode("backup", "--follow", str(path), "--keep", "1s")
        assert (refused.returncode, "start a new file" in refused.stderr) == (2, True), refused.stderr
        assert path.read_bytes() == before


async def test_no_command_replaces_the_file_of_a_running_follower(cluster: Any, tmp_path: Path) -> None:
    path = tmp_path / "shop.db"
    with following(cluster, path) as follower:
        await points(follower, path)
        for words, cause in (
            (("backup", "--follow", str(path)), "another follower"),
            (("backup", str(path)), "erase all its points"),
            (("export", "--output", str(path)), "erase all its points"),
        ):
            refused = cluster.kvnode(*words)
            assert (refused.returncode, cause in refused.stderr) == (2, True), refused.stderr
        await points(follower, path)
        assert cluster.kvnode("put", "last", "1").returncode == 0
        follower.terminate()
        said = follower.communicate()[1]
    assert "Traceback" not in said
    # A busy machine may need more than the three seconds.
    assert "it took more than" in said or ("stored the last point" in said and history(path)[-1]["last"] == 1), said
    assert sorted(each.name for each in tmp_path.glob("shop.db*")) == ["shop.db", "shop.db-lock", "shop.db-reserve"]
