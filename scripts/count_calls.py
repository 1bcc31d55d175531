"""What one operation runs through, on three nodes and its client: functions called, files, and changes of file.

A reader who follows an operation through the code makes each of these steps; ARCHITECTURE.md tells the way in fewer.
`--list` names each call.  Three real nodes and a client share one event loop here; their storage threads are not seen.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import tempfile
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from itertools import pairwise
from pathlib import Path
from types import FrameType
from typing import Any

import kvclient
from kvnode import config as configuration
from kvnode.cluster.identity import ProcessIdentity
from kvnode.config import Config
from kvnode.local import plan
from kvnode.node import Node
from kvnode.runtime import real_runtime
from kvnode.security.credentials import Credentials
from kvnode.server.process import die
from kvnode.storage.rocksdb import RocksEngine

ROOT = Path(__file__).resolve().parents[1]
RUNS = 40
"""Of each operation; the one with the fewest calls counts, for nothing else went on in it."""
SETTLED_S = 0.003
"""After the answer: what follows it (commits, repairs) belongs to the operation."""

Call = tuple[str, str]
"""File below the repository, function."""


async def main(names: list[str], *, shows_calls: bool) -> None:
    """Print a line for each operation."""
    with tempfile.TemporaryDirectory(prefix="kvnode-calls-") as scratch:
        nodes, config = await _start(Path(scratch))
        client = await kvclient.connect([node.address for node in config.nodes])
        operations: dict[str, Callable[[], Awaitable[Any]]] = {
            "strong put": lambda: client.put("key", "value", consistency="strong"),
            "strong get": lambda: client.get("key", consistency="strong"),
            "eventual put": lambda: client.put("other", "value", consistency="eventual"),
            "eventual get": lambda: client.get("other", consistency="eventual"),
        }
        print(f"{'':14}{'files':>7}{'calls':>7}{'changes of file':>17}")
        for name in names or operations:
            calls = min([await _calls_of(operations[name]) for _ in range(RUNS)], key=len)
            files = [file for file, _ in calls]
            changes = sum(one != other for one, other in pairwise(files))
            print(f"{name:14}{len(set(files)):7}{len(calls):7}{changes:17}")
            if shows_calls:
                print(*(f"    {file}  {function}" for file, function in calls), sep="\n")
        await client.close()
        for node in nodes:
            await node.stop()


async def _start(scratch: Path) -> tuple[list[Node], Config]:
    config = replace(plan.on_free_ports(configuration.load(str(ROOT / "cluster.toml"))), data_dir=scratch)
    loop = asyncio.get_running_loop()
    nodes = []
    for number, address in enumerate(config.nodes, 1):
        engine = RocksEngine.open(scratch / address.id, config.limits, lambda error: die(str(error)), loop, create=True)
        identity, credentials = ProcessIdentity(address.id, number, 1, number), Credentials(config, address.id)
        nodes.append(Node(config, identity, engine, real_runtime(0), credentials, is_new=True))
    served = [loop.create_future() for _ in nodes]
    for node, future in zip(nodes, served, strict=True):
        node.on_serving = partial(future.set_result, None)
    await asyncio.gather(*(node.start() for node in nodes))
    await asyncio.gather(*served)
    return nodes, config


async def _calls_of(operation: Callable[[], Awaitable[Any]]) -> list[Call]:
    calls: list[Call] = []

    def note(frame: FrameType, event: str, argument: object) -> None:
        file = frame.f_code.co_filename
        if event == "call" and file.startswith((f"{ROOT}/kvnode", f"{ROOT}/client")):
            calls.append((file[len(str(ROOT)) + 1 :], frame.f_code.co_qualname))

    sys.setprofile(note)
    try:
        await operation()
        await asyncio.sleep(SETTLED_S)
    finally:
        sys.setprofile(None)
    return calls


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("operations", nargs="*", help="such as 'strong put'; all of them unless named")
    parser.add_argument("--list", action="store_true", help="name each call")
    arguments = parser.parse_args()
    asyncio.run(main(arguments.operations, shows_calls=arguments.list))
