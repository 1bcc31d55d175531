"""Runs every kind of operation against a cluster until stdin ends. A failed or lost operation ends it with an error.

`test_upgrade.py` runs `upgrade_load.py CLUSTER.TOML` with the current client and with the previous release's. For each
line of input it prints a line once every kind of operation has made progress.
"""

from __future__ import annotations

import asyncio
import sys
from collections import Counter
from itertools import count

import kvnode  # first, so that it selects the client of its own release

# isort: split
import kvclient
from kvclient import Kv, Put

OWN = kvclient.__version__
assert kvnode.__version__ == OWN
STEPS = 8
KEYS = 16
"""Enough keys that every node is the primary of some."""


async def strong(kv: Kv, step: int) -> None:
    await kv.put(f"{OWN}/strong/{step}", step, create=True)
    assert (await kv.get(f"{OWN}/strong/{step // 2}", consistency="strong")).value == step // 2


async def eventual(kv: Kv, step: int) -> None:
    await kv.put(f"{OWN}/eventual/{step}", step)
    await kv.get(f"{OWN}/eventual/{step}")


async def add(kv: Kv, step: int) -> None:
    assert (await kv.add(f"{OWN}/sum/{step % KEYS}", 1)).value == step // KEYS + 1


async def merge(kv: Kv, step: int) -> None:
    await kv.store("counters").add(f"{OWN}/{step % KEYS}", 1)


async def transact(kv: Kv, step: int) -> None:
    keys = [f"{OWN}/{side}/{step % KEYS}" for side in ("left", "right")]
    await kv.transact(dict.fromkeys(keys, Put(step)))
    assert [(await kv.get(key, consistency="strong")).value for key in keys] == [step, step]


async def batch(kv: Kv, step: int) -> None:
    """Write and read keys at once, so that nodes of this version batch their requests (R97)."""
    values = {f"{OWN}/batch/{key}": step for key in range(KEYS)}
    await asyncio.gather(*(kv.put(key, step, consistency="strong") for key in values))
    assert {key: item.value for key, item in (await kv.get_many(values, consistency="strong")).items()} == values


async def main(cluster: str) -> None:
    kinds, done, is_over = (strong, eventual, add, merge, transact, batch), Counter(), asyncio.Event()

    async def repeat(kind) -> None:
        for step in count():
            await kind(kv, step)
            done[kind] += 1
            await asyncio.sleep(0.01)
            if is_over.is_set():
                return

    lines = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
    async with kvclient.connect(cluster, timeout=60) as kv:
        async with asyncio.TaskGroup() as tasks:
            for kind in kinds:
                tasks.create_task(repeat(kind))
            async for _ in lines:
                before = done.copy()
                while any(done[kind] < before[kind] + STEPS for kind in kinds):
                    await asyncio.sleep(0.01)
                print("progress", flush=True)
            is_over.set()
        for kind in (strong, eventual):
            items = await kv.get_many([f"{OWN}/{kind.__name__}/{step}" for step in range(done[kind])], r=3)
            assert [item.value for item in items.values()] == list(range(done[kind]))
        counted = sum([(await kv.store("counters").get(f"{OWN}/{key}", r=3)).value for key in range(KEYS)])
        assert counted == done[merge]


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
