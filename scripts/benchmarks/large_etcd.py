"""`bench.py large --etcd`: the time that etcd takes for a backup, a restore, a rebuild and a join.

Each follows etcd's operations guide, and lasts until the new members answer a linearizable read of the last key.
"""

from __future__ import annotations

import asyncio
import random
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

from kvnode.local import plan
from scripts.benchmarks import large_files, load, other_stores
from scripts.benchmarks.many_keys import BATCH_KEYS, Etcd
from scripts.benchmarks.other_stores import HOST, find

BATCH_BYTES_MAX: Final = 1 << 20
"""etcd refuses requests of more than 1.5 MiB."""
SETTINGS: Final = (f"--quota-backend-bytes={8 << 30}", "--strict-reconfig-check=false")
"""By default, etcd holds 2 GiB, and refuses a change of members until they have been connected for five seconds."""


def missing() -> str:
    """Return a message that names what must be installed, or "" if nothing is missing."""
    return other_stores.PEERS["etcd"].missing() or ("" if find("etcdctl") else "etcdctl is not on PATH.")


def _run(program: str, *words: str) -> None:
    done = subprocess.run([program, *words], capture_output=True, text=True, check=False)
    if done.returncode:
        raise SystemExit(f"{program} {' '.join(words)} failed: {done.stderr}")


class _Members(ExitStack):
    """Up to five numbered members of one cluster, which run until the block ends."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        ports = plan.free_ports(10)
        self.ports, self._peers = ports[:5], [f"http://{HOST}:{port}" for port in ports[5:]]
        self.numbers, self._folder = [0, 1, 2], folder
        self._running: dict[int, ExitStack] = {}

    def identity(self, number: int) -> list[str]:
        return [
            f"--name=n{number}",
            f"--data-dir={self._folder}/n{number}/data",
            f"--initial-advertise-peer-urls={self._peers[number]}",
            "--initial-cluster=" + ",".join(f"n{other}={self._peers[other]}" for other in self.numbers),
        ]

    def start(self, number: int, *options: str) -> None:
        folder, url = self._folder / f"n{number}", f"http://{HOST}:{self.ports[number]}"
        folder.mkdir(parents=True, exist_ok=True)
        command = [find("etcd"), *self.identity(number), *SETTINGS, *options, "--listen-peer-urls", self._peers[number]]
        command += ["--listen-client-urls", url, "--advertise-client-urls", url]
        self._running[number] = self.enter_context(ExitStack())
        self._running[number].enter_context(other_stores.servers(folder, [command]))

    def control(self, *words: str) -> None:
        _run(find("etcdctl"), f"--endpoints={HOST}:{self.ports[self.numbers[0]]}", *words)

    def add(self, number: int) -> None:
        self.control("member", "add", f"n{number}", f"--peer-urls={self._peers[number]}")
        self.numbers.append(number)
        self.start(number, "--initial-cluster-state=existing")

    async def kill_follower(self) -> str:
        """Kill a member that is not the leader, and return its id."""
        import aetcd

        async with aetcd.Client(HOST, self.ports[0]) as client:
            leader = (await client.status()).leader
            follower = await anext(member async for member in client.members() if member.id != leader.id)
        number = int(follower.name[1:])
        self._running[number].close()
        self.numbers.remove(number)
        return f"{follower.id:x}"

    async def until_served(self, key: str, *, exists: bool = True) -> None:
        import aetcd

        async def read() -> None:
            for number in self.numbers:
                async with aetcd.Client(HOST, self.ports[number], options={"grpc.use_local_subchannel_pool": 1}) as kv:
                    if await kv.get(key.encode()) is None and exists:
                        raise SystemExit(f"etcd has lost the key {key}")

        await other_stores.when_ready(self._folder / f"n{self.numbers[-1]}", read)


async def _fill(port: int, keys: int, value_bytes: int) -> None:
    import aetcd

    rng, step = random.Random(1), max(1, min(BATCH_KEYS, BATCH_BYTES_MAX // max(1, value_bytes)))
    batches = (
        {f"key{number:08}": large_files.random_text(rng, value_bytes) for number in range(keys)[first : first + step]}
        for first in range(0, keys, step)
    )
    async with aetcd.Client(HOST, port) as client:
        await load.fill(batches, Etcd(client).put_many, workers=4)


async def measure(folder: Path, keys: int, value_bytes: int, note: Callable[[str, str], None]) -> None:
    """Fill three members, and pass the title and the duration of each operation to `note`."""
    backup, last_key = str(folder / "etcd.db"), f"key{keys - 1:08}"

    @contextmanager
    def timed(title: str) -> Iterator[None]:
        began_s = time.perf_counter()
        yield
        note(f"etcd: {title}", f"{time.perf_counter() - began_s:.1f} s")

    with _Members(folder / "etcd-filled") as members:
        for number in members.numbers:
            members.start(number)
        await members.until_served(last_key, exists=False)
        await _fill(members.ports[0], keys, value_bytes)
        await members.until_served(last_key)
        with timed("backup"):
            members.control("snapshot", "save", backup)
    with _Members(folder / "etcd-restored") as members:
        with timed("restore three nodes, until they serve"):
            restore = (find("etcdutl") or find("etcdctl"), "snapshot", "restore", backup)  # etcdutl came with 3.5
            await load.fill(members.numbers, lambda each: asyncio.to_thread(_run, *restore, *members.identity(each)))
            for number in members.numbers:
                members.start(number)
            await members.until_served(last_key)
        lost = await members.kill_follower()
        with timed("rebuild a node"):
            members.control("member", "remove", lost)
            members.add(3)
            await members.until_served(last_key)
        with timed("add a fourth node"):
            members.add(4)
            await members.until_served(last_key)
