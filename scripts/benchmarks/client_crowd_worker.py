"""One client process of `bench.py many-clients`. It runs with any release of `kvclient`.

Its arguments are the nodes' addresses and the number of clients. Each line of its input, `SECONDS RATE`, starts an open
loop of calls. It prints a line of JSON once it has connected, and after each loop.
"""

from __future__ import annotations

import asyncio
import json
import random
import resource
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import uvloop

import kvclient

if TYPE_CHECKING:
    from scripts.benchmarks import load
else:  # The clone's root on the path could shadow the other release.
    sys.path.append(str(Path(__file__).parent))
    import load

_CONNECTING_MAX: Final = 16
_KEYS: Final = 10_000


async def _make_calls(clients: list[kvclient.Kv], seconds: float, per_s: float) -> dict[str, Any]:
    async def call() -> None:
        kv, key = random.choice(clients), str(random.randrange(_KEYS))
        consistency: Any = random.choice(("strong", "eventual"))
        await (
            kv.put(key, 1, consistency=consistency) if random.getrandbits(1) else kv.get(key, consistency=consistency)
        )

    calls = load.OpenLoop(kvclient.KvError)
    await calls.send({"call": call}, per_s, seconds)
    spans = calls.spans()
    return {"latencies_s": [span.took_s for span in spans], "errors": [span.error for span in spans if span.error]}


async def _main(addresses: str, count: int) -> None:
    clients: list[kvclient.Kv] = []
    while missing := min(_CONNECTING_MAX, count - len(clients)):
        clients += await asyncio.gather(*(kvclient.connect(addresses, connect_timeout=30) for _ in range(missing)))
    print(json.dumps({"version": kvclient.__version__}), flush=True)
    while line := await asyncio.to_thread(sys.stdin.readline):
        print(json.dumps(await _make_calls(clients, *map(float, line.split()))), flush=True)


if __name__ == "__main__":
    _needed = 3 * int(sys.argv[2]) + 64
    _soft, _hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if _hard != resource.RLIM_INFINITY and _hard < _needed:
        sys.exit(f"a client process needs {_needed} open files, but the limit is {_hard}; raise --processes")
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(_soft, _needed), _hard))
    uvloop.run(_main(sys.argv[1], int(sys.argv[2])))
