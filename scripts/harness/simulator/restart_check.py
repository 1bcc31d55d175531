"""The last check of a run: kill nodes after a write, and query them as soon as they serve again (R65).

All faults have ended, so a stale response is a violation. Once every replica has had time to learn of a strong write, a
restarted node must return it to its first eventual read. An eventual write made through that node must then supersede
it.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Any, Final

import kvclient
from kvclient.errors import KvError
from kvnode.testing.simulation.world import SimHost, SimWorld
from scripts.harness.simulator.nemesis import Nemesis
from scripts.harness.simulator.violation import fail_check

TIMEOUT_S: Final = 10.0
PROPAGATION_S: Final = 1.0
"""Time within which all replicas learn of a write when there are no faults."""
_KEYS: Final = {"r-new": False, "r-old": False, "r-gone": True}
"""The keys that this check uses, and whether the last strong write deletes each one."""

ReadValue = bytes | None


class RestartCheck:
    """Kills and restarts one node or all nodes, and checks their first responses."""

    def __init__(self, world: SimWorld, nemesis: Nemesis) -> None:
        self._world, self._nemesis = world, nemesis
        self._rng = world.stream("revival")

    async def run(self) -> None:
        """Write, kill and restart the nodes, then read and write again. Raises Violation on a stale or
        failed response.
        """
        try:
            await self._run()
        except KvError as error:
            fail_check("request fails after a restart", str(error))

    async def _run(self) -> None:
        hosts = self._world.members
        killed = hosts if self._rng.random() < 0.5 else [self._rng.choice(hosts)]
        await self._world.run_client("writer before the kill", self._write_before)
        await asyncio.sleep(PROPAGATION_S)
        for host in killed:
            self._world.crash(host.index, keep_unsynced=self._rng.choice((None, 0)))
        for host in killed:
            self._nemesis.start(host.index)
        await self._world.serving()
        for host in killed:
            await self._world.run_client_at(host, f"reader after the kill at {host.name}", partial(self._read_at, host))
        await self._world.run_client_at(killed[0], f"writer after the kill at {killed[0].name}", self._write_at)
        await asyncio.sleep(PROPAGATION_S)
        await self._world.run_client("reader after the kill", self._read_after)

    async def _write_before(self, kv: kvclient.Kv) -> None:
        await kv.put("r-old", b"first", consistency="strong", timeout=TIMEOUT_S)
        await kv.put("r-gone", b"first", consistency="eventual", timeout=TIMEOUT_S)
        await asyncio.sleep(self._rng.choice((0.0, 3.0)))  # after a few seconds, commit notifications are on disk
        for key, is_deleted in _KEYS.items():
            if is_deleted:
                await kv.delete(key, consistency="strong", timeout=TIMEOUT_S)
            else:
                await kv.put(key, b"before the kill", consistency="strong", timeout=TIMEOUT_S)

    async def _read_at(self, host: SimHost, kv: kvclient.Kv) -> None:
        for key, is_deleted in _KEYS.items():
            value = await self._read(kv, key, "eventual")
            if value != (None if is_deleted else b"before the kill"):
                fail_check("restarted node returns a stale value", f"{key} at {host.name}: {value!r}")

    async def _write_at(self, kv: kvclient.Kv) -> None:
        for key in _KEYS:
            await kv.put(key, b"after the kill", consistency="eventual", timeout=TIMEOUT_S)

    async def _read_after(self, kv: kvclient.Kv) -> None:
        for key in _KEYS:
            value = await self._read(kv, key, "strong")
            if value != b"after the kill":
                fail_check("write after a restart was lost", f"{key}: {value!r}")

    async def _read(self, kv: kvclient.Kv, key: str, consistency: Any) -> ReadValue:
        item = await kv.get(key, consistency=consistency, timeout=TIMEOUT_S)
        return None if item is None else bytes(item.value)
