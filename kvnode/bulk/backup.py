"""Take a backup by scanning all partitions in parallel.

Each partition is read with a complete scan (`kvclient.ops.scan`, R71). The scan is throttled by a duty cycle instead of
a key rate: a busy cluster replies more slowly, so the pauses grow with its load.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime
from pathlib import Path

from kvclient import Item, Kv
from kvclient.client import Partitions
from kvnode.admin import output
from kvnode.bulk import archive
from kvnode.bulk.archive import Summary, Tally, Writer

PAGE_KEYS = 1000
PACED_PAGE_KEYS = 64
"""Page size when throttled. A node is blocked while it builds a page, and this many keys take about as long as one
strong write.
"""
READERS_MAX = 16
PAUSE_S_MAX = 1.0
"""Longest pause between the pages of a throttled backup.

A pause grows with the time that its page took. It is capped because a page that only waited for a dead node put no load
on the other nodes.
"""

OnPage = Callable[[list[Item], list[bytes]], Awaitable[None]]
"""Callback that receives each page of items and their exported lines."""


async def take(kv: Kv, path: Path, pace: float) -> Summary:
    """Write a backup to `path` and return its summary. See `scan_all` for `pace`.

    Raises ConfigError or any scan error. A file is then left unchanged, and a stream lacks its summary line.
    """
    with archive.writing(path, "backup") as file:
        writer, since, turn = Writer(file), datetime.now(UTC), asyncio.Lock()

        async def write(items: list[Item], exported: list[bytes]) -> None:
            if file.seekable():
                writer.add(items, exported)
                return
            async with turn:  # a full pipe must not block the event loop, or the other readers would time out
                await asyncio.to_thread(writer.add, items, exported)

        stores = await scan_all(kv, "backup", pace, write)
        return writer.end(since, datetime.now(UTC), stores)


async def scan_all(kv: Kv, title: str, pace: float = 1.0, on_page: OnPage | None = None) -> dict[str, Tally]:
    """Read every key, and return a tally for each store that is configured or has keys, by store name.

    `pace` is the fraction of the time that each reader spends working, in (0, 1]. Errors from the scan and from
    `on_page` propagate.
    """
    partitions = Partitions(kv)
    table = partitions.table
    tallies = {name: Tally(table.settings(name).type) for name in table.stores}
    todo, done, keys = iter(range(table.partitions)), 0, 0
    # Each reader queries two of three nodes. When throttled, a node has at most one page to build; unthrottled, it is
    # never idle.
    readers, page_keys = (len(table.names) // 3 or 1, PACED_PAGE_KEYS) if pace < 1 else (len(table.names), PAGE_KEYS)

    async def read() -> None:
        nonlocal done, keys
        resumed_s = time.monotonic()
        for partition in todo:
            async for store, items in partitions.pages(partition, page_keys):
                exported = tallies.setdefault(store, Tally(table.settings(store).type)).add(store, items)
                if on_page is not None:
                    await on_page(items, exported)
                keys += len(items)
                await asyncio.sleep(min(PAUSE_S_MAX, (time.monotonic() - resumed_s) * (1 / pace - 1)))
                resumed_s = time.monotonic()
            done += 1
            advance(done, f"partitions, {output.counted(keys, 'key')}")

    try:
        with output.progress(title, table.partitions) as advance:
            async with asyncio.TaskGroup() as group:
                for _ in range(min(readers, READERS_MAX)):
                    group.create_task(read())
    except ExceptionGroup as failures:
        raise failures.exceptions[0] from None
    return dict(sorted(tallies.items()))
