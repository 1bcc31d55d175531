"""A node whose data directory was rolled back to an earlier copy is rejected with an explanation (R1, R44)."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path
from typing import Any

import pytest

import kvclient
from kvnode.local.statefile import LocalError

pytestmark = pytest.mark.slow


def directory(cluster: Any) -> Path:
    return Path(cluster.directory) / "n1"


def restore_copy(cluster: Any, copy: Path) -> None:
    shutil.rmtree(directory(cluster))
    shutil.copytree(copy, directory(cluster))


async def write_for(kv: kvclient.Kv, seconds: float) -> int:
    """Make strong writes for `seconds`, and return the last value written."""
    loop = asyncio.get_running_loop()
    value, until_s = 0, loop.time() + seconds
    while loop.time() < until_s:
        value += 1
        await kv.put("k", value, consistency="strong")
        await asyncio.sleep(0.05)
    return value


async def startup_error(cluster: Any, copy: Path, kv: kvclient.Kv, last: int) -> str:
    """Start n1 on a copy of its directory and return the error. Check that the other nodes keep serving."""
    await asyncio.to_thread(cluster.control, "kill", "n1")
    restore_copy(cluster, copy)
    with pytest.raises(LocalError, match="is not serving") as refused:
        await asyncio.to_thread(cluster.control, "restart", "n1")
    item = await kv.get("k", consistency="strong")
    assert item is not None
    assert item.value == last
    return str(refused.value)


async def test_an_outdated_copy_of_a_stopped_node_is_rejected(cluster: Any, tmp_path: Path) -> None:
    await asyncio.to_thread(cluster.control, "kill", "n1")
    shutil.copytree(directory(cluster), tmp_path / "copy")
    await asyncio.to_thread(cluster.control, "restart", "n1")
    async with kvclient.connect(cluster.addresses) as kv:
        last = await write_for(kv, 0.5)
        assert "a copy or an old backup" in await startup_error(cluster, tmp_path / "copy", kv, last)


async def test_an_outdated_snapshot_of_a_running_node_is_rejected(cluster: Any, tmp_path: Path) -> None:
    """The incarnation alone cannot detect this, because the restart gets the expected next number."""
    async with kvclient.connect(cluster.addresses) as kv:
        await write_for(kv, 0.5)
        await asyncio.to_thread(cluster.control, "pause", "n1")
        shutil.copytree(directory(cluster), tmp_path / "copy")
        await asyncio.to_thread(cluster.control, "resume", "n1")
        last = await write_for(kv, 2.5)
        text = await startup_error(cluster, tmp_path / "copy", kv, last)
        assert "it was restored from a backup or snapshot" in text
        assert "restore the newest copy, or move" in text


async def test_an_up_to_date_snapshot_of_a_node_is_accepted(cluster: Any, tmp_path: Path) -> None:
    async with kvclient.connect(cluster.addresses) as kv:
        await write_for(kv, 0.5)
        await asyncio.sleep(2.5)
        await asyncio.to_thread(cluster.control, "pause", "n1")
        shutil.copytree(directory(cluster), tmp_path / "copy")
        await asyncio.to_thread(cluster.control, "kill", "n1")
        restore_copy(cluster, tmp_path / "copy")
        await asyncio.to_thread(cluster.control, "restart", "n1")  # returns once the node is serving
