"""Backups during the transaction workload, and the check that each snapshot is a state of one instant (R115, R116).

A snapshot may contain a transaction whose outcome was unknown and that the cluster later discards. It is therefore not
checked as a read in the history, but against the transactions directly.
"""

from __future__ import annotations

import gzip
import io
import json
import random
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from types import SimpleNamespace
from typing import Any, Final

import kvclient
from kvclient.errors import KvError
from kvnode.testing.simulation.clocks import WALL_EPOCH_MS
from kvnode.testing.simulation.loop import EPOCH_S
from kvnode.tools.bulk.backup import backup, pacing
from scripts.harness.simulator.patching import Patcher
from scripts.harness.simulator.scenario import Action, Fault, Scenario
from scripts.harness.simulator.violation import fail_check
from scripts.harness.txn_workload import ACCOUNTS, OPENING, TxnWorkload

_ROUNDING_S: Final = 0.002
"""The instant of a snapshot is in whole milliseconds."""


def with_backups(rng: random.Random, scenario: Scenario, count: int) -> Scenario:
    """Insert `count` backups among the calls of the first client.

    In a run with faults, one node may also be further away from that client, so that it is paused after the others.
    """
    acts, faults, nodes = scenario.clients[0], scenario.faults, scenario.cluster.nodes
    for _ in range(count):
        at = rng.randrange(len(acts) + 1)
        acts = (*acts[:at], Action("backup", ("backup",), timeout_ms=5000), *acts[at:])
    if count and faults and rng.random() < 0.7:
        faults = (Fault("slow link", 0.0, 8000.0, (nodes, rng.randrange(nodes)), 20), *faults)
    return replace(scenario, clients=(acts, *scenario.clients[1:]), faults=faults)


@contextmanager
def small_pages() -> Iterator[None]:
    """Make backups read one row at a time, so that they change nodes within a partition, and print nothing."""
    silent = SimpleNamespace(notice=len, counted=lambda *_: "", progress=lambda *_: nullcontext(lambda *_: None))
    with Patcher() as patch:
        patch.setattr(pacing, "PACED_PAGE_KEYS", 1)
        patch.setattr(pacing, "WINDOW_MAX", 2)
        patch.setattr(backup, "output", silent)
        yield


class BackupWorkload:
    """Takes backups, and keeps the content of those that are snapshots."""

    def __init__(self, transactions: TxnWorkload) -> None:
        self._transactions = transactions
        self.snapshots: list[tuple[float, float, dict[str, Any]]] = []
        """For each snapshot, when its backup began, its instant, and the JSON values of the store "default"."""

    async def operate(self, kv: kvclient.Kv, now_s: float) -> None:
        """Take one backup. Faults may make it fail, or keep it from being a snapshot."""
        file = io.BytesIO()
        try:
            summary = await backup.Backup(kv, file, 0.9, can_restart=True).run(require_snapshot=False)
        except KvError:
            return
        if summary.snapshot_at is not None:
            lines = map(json.loads, gzip.decompress(file.getvalue()).splitlines())
            values = {
                line["key"]: line["value"] for line in lines if line.get("store") == "default" and "value" in line
            }
            self.snapshots.append((now_s, summary.snapshot_at.timestamp() - WALL_EPOCH_MS / 1000 + EPOCH_S, values))

    def check(self, *, clocks_are_correct: bool) -> None:
        """Raise Violation unless each snapshot has the right sum, and exactly the transactions before its instant."""
        for began_s, instant_s, values in self.snapshots:
            name = f"the backup that began at {(began_s - EPOCH_S) * 1000:.3f} ms"
            if (total := sum(values.get(key, OPENING) for key in ACCOUNTS)) != OPENING * len(ACCOUNTS):
                fail_check("snapshot has part of a transaction", f"{name}: the accounts add up to {total}")
            for each in self._transactions.transactions:
                found = {number in values.get(key, ()) for key, number in each.appends.items()}
                is_before = each.end_s < (instant_s - _ROUNDING_S if clocks_are_correct else began_s)
                is_after = clocks_are_correct and each.start_s > instant_s + _ROUNDING_S
                has_reads = all(tuple(values.get(key, ()))[: len(read)] == read for key, read in each.reads.items())
                if len(found) > 1:
                    fail_check("snapshot has part of a transaction", f"{name}: {each}")
                if each.outcome == "applied" and is_before and (False in found or not has_reads):
                    fail_check("snapshot lacks an acknowledged write", f"{name}: {each}")
                if True in found and (is_after or not has_reads or each.outcome == "not applied"):
                    fail_check("snapshot has a write that does not belong to its instant", f"{name}: {each}")
