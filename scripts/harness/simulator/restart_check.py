"""The last thing that happens to a cluster: nodes are killed after a write, and asked with default options as soon as
they serve again (R65).

Decides: who is killed, what was written before, and what must be seen at once.  Leaves to others: faults, which have
ended, so that nothing excuses an answer that is too old.

What a strong write has left, and every node has had the time to hear of, a restarted node shows with its first answer;
an eventual write made through it on top of that stands.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Any, Final

import kvclient
from kvclient.errors import KvError
from kvnode.simulation.world import SimHost, SimWorld
from scripts.harness.simulator.nemesis import Nemesis
from scripts.harness.simulator.violation import broken

TIMEOUT_S: Final = 10.0
HEARD_S: Final = 1.0
"""Within which all replicas have heard of a write, where nothing is wrong."""
_KEYS: Final = {"r-new": False, "r-old": False, "r-gone": True}
"""Keys of its own, and whether the last strong write deletes them."""

Shown = bytes | None


class Revival:
    """One kill of some nodes, and what follows."""

    def __init__(self, world: SimWorld, nemesis: Nemesis) -> None:
        self._world, self._nemesis = world, nemesis
        self._rng = world.stream("revival")

    async def come(self) -> None:
        """Write, kill, read and write again."""
        try:
            await self._come()
        except KvError as error:
            broken("no answer after a restart", str(error))

    async def _come(self) -> None:
        hosts = self._world.members
        killed = hosts if self._rng.random() < 0.5 else [self._rng.choice(hosts)]
        await self._world.let("writer before the kill", self._write_before)
        await asyncio.sleep(HEARD_S)
        for host in killed:
            self._world.crash(host.index, keep_unsynced=self._rng.choice((None, 0)))
        for host in killed:
            self._nemesis.start(host.index)
        await self._world.serving()
        for host in killed:
            await self._world.let_at(host, f"reader after the kill at {host.name}", partial(self._read_at, host))
        await self._world.let_at(killed[0], f"writer after the kill at {killed[0].name}", self._write_at)
        await asyncio.sleep(HEARD_S)
        await self._world.let("reader after the kill", self._read_after)

    async def _write_before(self, kv: kvclient.Kv) -> None:
        await kv.put("r-old", b"first", consistency="strong", timeout=TIMEOUT_S)
        await kv.put("r-gone", b"first", consistency="eventual", timeout=TIMEOUT_S)
        await asyncio.sleep(self._rng.choice((0.0, 3.0)))  # after some seconds marks are on disks
        for key, is_deleted in _KEYS.items():
            if is_deleted:
                await kv.delete(key, consistency="strong", timeout=TIMEOUT_S)
            else:
                await kv.put(key, b"before the kill", consistency="strong", timeout=TIMEOUT_S)

    async def _read_at(self, host: SimHost, kv: kvclient.Kv) -> None:
        for key, is_deleted in _KEYS.items():
            shown = await self._shown(kv, key, "eventual")
            if shown != (None if is_deleted else b"before the kill"):
                broken("a restarted node does not show what it had shown", f"{key} at {host.name}: {shown!r}")

    async def _write_at(self, kv: kvclient.Kv) -> None:
        for key in _KEYS:
            await kv.put(key, b"after the kill", consistency="eventual", timeout=TIMEOUT_S)

    async def _read_after(self, kv: kvclient.Kv) -> None:
        for key in _KEYS:
            shown = await self._shown(kv, key, "strong")
            if shown != b"after the kill":
                broken("a write after a restart is undone", f"{key}: {shown!r}")

    async def _shown(self, kv: kvclient.Kv, key: str, consistency: Any) -> Shown:
        item = await kv.get(key, consistency=consistency, timeout=TIMEOUT_S)
        return None if item is None else bytes(item.value)
