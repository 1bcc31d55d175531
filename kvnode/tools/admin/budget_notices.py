"""Warnings about the size limits (budgets) of stores: keys evicted during a bulk write, and limits that are too low.

They are advisory, so a node that does not reply never fails the command.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Container
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from kvclient import Kv, KvError
from kvclient.internal import Partitions
from kvclient.wire.status import NodeStatus
from kvnode.tools.admin import diagnosis, output, probe, target

_WAIT_S = 3.0
_POLL_S = 0.1


@asynccontextmanager
async def noting_evictions(kv: Kv, written: Container[str]) -> AsyncIterator[None]:
    """A context manager that prints a warning on exit for each store in `written` that evicted keys meanwhile.

    `written` is read only on exit, so the caller may add store names to it inside the `with` block.
    """
    fields = Partitions(kv).table.store_fields
    names = [name for name in fields if fields[name].get("when_full") == "evict"]
    before = await _usage(kv) if names else {}
    yield
    names = [name for name in names if name in written and name in before]
    if not names:
        return
    after = await _usage(kv)
    end_s = asyncio.get_running_loop().time() + _WAIT_S
    while any(_is_evicting(after.get(name)) for name in names) and asyncio.get_running_loop().time() < end_s:
        await asyncio.sleep(_POLL_S)  # a store makes room only after a write
        after = await _usage(kv)
    for name in names:
        if name in after and (evicted := (after[name]["evictions"] or 0) - (before[name]["evictions"] or 0)) > 0:
            output.notice(
                f"warning: store {name!r} evicted {output.counted(evicted, 'key')} meanwhile, possibly some of those"
                f" just written; raise its bytes_max of {output.size(fields[name]['bytes_max'])} to keep more"
            )


def _is_evicting(store: dict[str, Any] | None) -> bool:
    return store is not None and store["bytes"] > (store["bytes_max"] or store["bytes"])


async def _usage(kv: Kv) -> dict[str, Any]:
    try:
        return dict((await kv.usage())["stores"])
    except KvError as error:
        output.notice(f"warning: evictions cannot be counted: {error}")
        return {}


def warn_about_budgets(directory: Path, silent: Container[str] = ()) -> None:
    """Print a warning for each store of a local cluster that exceeds its size limit.

    The call first waits for the nodes to measure the stores. `directory` is the cluster's data directory. The nodes
    in `silent` have already failed to answer, and are not asked.
    """
    found = target.find(data_dir=directory)
    stores = found.config.stores if found.config else {}
    if budgets := {name: store.bytes_max for name, store in stores.items() if store.bytes_max}:
        nodes = found.config.nodes if found.config else ()
        skipped = {(node.host, node.port) for node in nodes if node.id in silent}
        for problem in diagnosis.budget_problems(asyncio.run(_statuses(found, budgets, skipped))):
            output.notice(f"warning: {problem}")


async def _statuses(
    found: target.Target, budgets: dict[str, int], skipped: Container[tuple[str, int]]
) -> list[NodeStatus]:
    addresses = [address for address in found.addresses if address not in skipped]
    end_s = asyncio.get_running_loop().time() + _WAIT_S
    while True:
        replies = await probe.statuses(addresses, found.cluster)
        nodes = [reply for reply in replies if not isinstance(reply, probe.ProbeError)]
        seen = [(node.get("budgets", {}).get(name, {}), size) for node in nodes for name, size in budgets.items()]
        is_done = all(budget.get("is_measured") and budget["bytes_max"] == size for budget, size in seen)
        if is_done or asyncio.get_running_loop().time() >= end_s:
            return nodes
        await asyncio.sleep(_POLL_S)
