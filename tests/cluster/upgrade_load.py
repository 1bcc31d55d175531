"""Runs every kind of operation against a cluster until stdin ends. A failed or lost operation ends it with an error.

`test_upgrade.py` runs `upgrade_load.py CLUSTER.TOML` with the current client and with the previous release's. For each
line of input it prints a line once every kind of operation has made progress.

The competing writes are saved to `calls-VERSION.pickle`, because their checker needs modules of the current version.
"""

from __future__ import annotations

import asyncio
import pickle
import random
import sys
import time
from collections import Counter
from itertools import count
from pathlib import Path

import kvnode.testing  # first, so that it selects the client of its own release

# isort: split
import kvclient
from kvclient import Kv, Put

sys.path.append(str(Path(__file__).parents[2]))  # last, so that only `scripts` comes from the clone

from scripts.harness.promise_workload import PATTERNS, PromiseWorkload

OWN = kvclient.__version__
assert kvnode.__version__ == OWN
STEPS = 8
LONG_STEPS = 2
"""The progress of the kinds whose steps consist of many calls."""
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


async def mix(kv: Kv, step: int) -> None:
    """Change one key in sequence at levels whose quorums overlap. The previous release loses none of these writes."""
    key, level = f"{OWN}/mix/{step % KEYS}", ("quorum", "strong", "session")[step % 3]
    await kv.put(key, step, ttl=0.02, consistency=level)
    while await kv.get(key, consistency="strong") is not None:
        await asyncio.sleep(0.01)
    await kv.put(key, step, ttl=3600, consistency="quorum")
    assert await kv.touch(key, "never")
    assert (await kv.incr(key)).value == step + 1
    await kv.put(key, -step, ttl=3600, consistency="quorum")
    kept = await kv.put(key, step, ttl="keep")
    assert kept.expires_at is not None
    assert (await kv.pop(key)).etag == kept.etag
    await kv.put(key, step, consistency="quorum")
    await kv.delete(key, consistency=level)
    assert not await kv.touch(key, 3600)


RNG = random.Random(OWN)
QUICK = [name for name in PATTERNS if name != "abandon"]
MIXED = PromiseWorkload(time.monotonic, time.time() - time.monotonic(), RNG, 3, prefix=f"{OWN}/mixed/")


async def compete(kv: Kv, step: int) -> None:
    """Run three patterns at once, which mix all levels, TTLs, touches, conditions and deletes on a few keys."""
    await asyncio.gather(*(MIXED.operate(kv, "c", RNG.choice(QUICK), 60) for _ in range(3)))


async def save_competing_writes(kv: Kv) -> None:
    keys = iter(MIXED.keys)

    async def read_some() -> None:
        for key in keys:
            assert (await MIXED.read_finally(kv, key, 60, "all")).is_ok

    await asyncio.gather(*(read_some() for _ in range(16)))
    assert not [failure for failure in MIXED.log.failures if isinstance(failure.error, kvclient.InvalidRequest)]
    Path(f"calls-{OWN}.pickle").write_bytes(pickle.dumps(MIXED.log.operations))


async def main(cluster: str) -> None:
    kinds = strong, eventual, add, merge, transact, batch, mix, compete
    done, is_over = Counter(), asyncio.Event()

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
                while any(
                    done[kind] < before[kind] + (LONG_STEPS if kind in (mix, compete) else STEPS) for kind in kinds
                ):
                    await asyncio.sleep(0.01)
                print("progress", flush=True)
            is_over.set()
        for kind in (strong, eventual):
            items = await kv.get_many([f"{OWN}/{kind.__name__}/{step}" for step in range(done[kind])], r=3)
            assert [item.value for item in items.values()] == list(range(done[kind]))
        counted = sum([(await kv.store("counters").get(f"{OWN}/{key}", r=3)).value for key in range(KEYS)])
        assert counted == done[merge]
        await save_competing_writes(kv)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
