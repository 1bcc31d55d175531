"""Warn at the end of `kvnode up` and `kvnode reload` if a store already holds more than its size limit (its *budget*).

The warning is advisory, so a node that does not reply never fails the command.
"""

from __future__ import annotations

import asyncio
from collections.abc import Container, Mapping, Sequence
from pathlib import Path

from kvclient.wire.status import NodeStatus
from kvnode.tools.admin import diagnosis, output, probe, target

_WAIT_S = 3.0
"""The longest wait for the nodes to measure their stores."""
_POLL_S = 0.1


def warn_about_budgets(directory: Path, silent: Container[str] = ()) -> None:
    """Print a warning for each store of a local cluster that exceeds its size limit.

    The call first waits for the nodes to measure the stores. `directory` is the cluster's data directory. The nodes
    in `silent` have already failed to answer, and are not asked.
    """
    found = target.find(data_dir=directory)
    if found.config is None:
        return
    budgets = {name: store.bytes_max for name, store in found.config.stores.items() if store.bytes_max}
    if not budgets:
        return
    skipped = {(node.host, node.port) for node in found.config.nodes if node.id in silent}
    addresses = [address for address in found.addresses if address not in skipped]
    nodes = asyncio.run(_statuses_once_measured(addresses, found.cluster, budgets))
    for problem in diagnosis.budget_problems(nodes):
        output.notice(f"warning: {problem}")


async def _statuses_once_measured(
    addresses: Sequence[tuple[str, int]], cluster: str, budgets: Mapping[str, int]
) -> list[NodeStatus]:
    """Return the nodes' statuses once they have measured the stores in `budgets`, or after `_WAIT_S`."""
    loop = asyncio.get_running_loop()
    give_up_s = loop.time() + _WAIT_S
    while True:
        replies = await probe.statuses(addresses, cluster)
        nodes = [reply for reply in replies if not isinstance(reply, probe.ProbeError)]
        if all(_has_measured(node, budgets) for node in nodes) or loop.time() >= give_up_s:
            return nodes
        await asyncio.sleep(_POLL_S)


def _has_measured(node: NodeStatus, budgets: Mapping[str, int]) -> bool:
    """Return whether a node uses each of these budgets, and knows the size of its store."""
    for store, bytes_max in budgets.items():
        reported = node.get("budgets", {}).get(store, {})
        if not reported.get("is_measured") or reported["bytes_max"] != bytes_max:
            return False
    return True
