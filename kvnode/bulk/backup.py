"""`kvnode backup`: everything out, partitions side by side.

Decides: how much is read at once, and how long it rests in between.  Leaves to others: that a partition is read
completely (`kvclient.scan`, R71), and the file (`archive`).

The pace is a part of the time, not a number of keys: a busy cluster answers later, and so is left alone for longer.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path

from kvclient import Item, Kv
from kvclient.client import Partitions
from kvnode.admin import output
from kvnode.bulk import exporter
from kvnode.bulk.archive import Summary, Tally, Writer

PAGE_KEYS = 1000
PACED_PAGE_KEYS = 64
"""A node does nothing else while it makes a page: so many keys take it about as long as a strong write takes."""
READERS_MAX = 16
PAUSE_S_MAX = 1.0
"""A page that has waited for a dead node has cost the others nothing."""

OnPage = Callable[[list[Item], list[bytes]], None]
"""Is called with some items and their lines."""


async def take(kv: Kv, path: Path, pace: float) -> Summary:
    """Write a backup; `pace` as for `survey`.  Raises ConfigError or what a scan does, and leaves `output` as it is."""
    draft = path.with_name(path.name + ".partial")
    with exporter.atomic_output(path, draft, "backup") as file:
        try:
            file.truncate(0)
            writer, since = Writer(file), datetime.now(UTC)
            stores = await scan_all(kv, "backup", pace, writer.add)
            return writer.end(since, datetime.now(UTC), stores)
        except BaseException:
            draft.unlink()
            raise


async def scan_all(kv: Kv, title: str, pace: float = 1.0, on_page: OnPage | None = None) -> dict[str, Tally]:
    """Read every key, and return the tally of each store that holds one or is configured, by name.

    `pace`: the part of its time in which a reader works, above 0 and up to 1.  Raises what a scan or `on_page` does.
    """
    partitions = Partitions(kv)
    table = partitions.table
    tallies = {name: Tally(table.settings(name).type) for name in table.stores}
    todo, done, keys = iter(range(table.partitions)), 0, 0
    # A reader asks two nodes of three: with a pace, a node has one page to make at most; without, it never waits.
    readers, page_keys = (len(table.names) // 3 or 1, PACED_PAGE_KEYS) if pace < 1 else (len(table.names), PAGE_KEYS)

    async def read() -> None:
        nonlocal done, keys
        resumed_s = time.monotonic()
        for partition in todo:
            async for store, items in partitions.pages(partition, page_keys):
                exported = tallies.setdefault(store, Tally(table.settings(store).type)).add(store, items)
                if on_page is not None:
                    on_page(items, exported)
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
