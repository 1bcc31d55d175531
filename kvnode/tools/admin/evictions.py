"""Warn if a store has evicted keys while `kvnode import`, `restore` or `transact` wrote to it.

The nodes count each store's evictions, and this module compares the counts before and after the writes. The warning is
advisory, so a node that does not reply never fails the command.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Container
from contextlib import asynccontextmanager
from typing import Any

from kvclient import Kv, KvError
from kvclient.internal import Partitions
from kvnode.tools.admin import output

_WAIT_S = 3.0
"""The longest wait for the stores to make room, which they do only after a write."""
_POLL_S = 0.1

_Usage = dict[str, dict[str, Any]]
"""The counts of each store, by name, as `Kv.usage` returns them."""


@asynccontextmanager
async def noting_evictions(kv: Kv, written: Container[str]) -> AsyncIterator[None]:
    """A context manager that prints a warning on exit for each store in `written` that evicted keys meanwhile.

    `written` is read only on exit, so the caller may add store names to it inside the `with` block.
    """
    settings = Partitions(kv).table.store_fields
    may_evict = [name for name in settings if settings[name].get("when_full") == "evict"]
    before = await _usage(kv) if may_evict else {}
    yield
    stores = [name for name in may_evict if name in written and name in before]
    if not stores:
        return
    after = await _usage_once_within_limits(kv, stores)
    for name in stores:
        if name not in after:
            continue
        evicted = (after[name]["evictions"] or 0) - (before[name]["evictions"] or 0)
        if evicted > 0:
            output.notice(
                f"warning: store {name!r} evicted {output.counted(evicted, 'key')} meanwhile, possibly some of those"
                f" just written; raise its bytes_max of {output.size(settings[name]['bytes_max'])} to keep more"
            )


async def _usage_once_within_limits(kv: Kv, stores: list[str]) -> _Usage:
    """Return the usage once none of `stores` exceeds its size limit, or after `_WAIT_S`."""
    loop = asyncio.get_running_loop()
    usage = await _usage(kv)
    give_up_s = loop.time() + _WAIT_S
    while any(_exceeds_limit(usage[name]) for name in stores if name in usage) and loop.time() < give_up_s:
        await asyncio.sleep(_POLL_S)
        usage = await _usage(kv)
    return usage


def _exceeds_limit(counts: dict[str, Any]) -> bool:
    return bool(counts["bytes_max"]) and counts["bytes"] > counts["bytes_max"]


async def _usage(kv: Kv) -> _Usage:
    """Return the usage of all stores, or of none after a warning."""
    try:
        return dict((await kv.usage())["stores"])
    except KvError as error:
        output.notice(f"warning: evictions cannot be counted: {error}")
        return {}
