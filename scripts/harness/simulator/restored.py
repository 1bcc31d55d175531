"""Starts a scenario's cluster from a backup, as `--restore` does (R146, R147).

The backup has values for the ordinary keys, the accounts of the transactions and the CRDTs. They enter the workloads as
writes that were acknowledged before the run, so the usual checkers notice if one is lost. Only the backup declares the
CRDT stores. The product derives the rows; the files and their syncs (R148) are not simulated.

Operators make mistakes: a founder may first start from another backup or from none, and a node that joins or replaces
another may have restored a backup that it does not need.
"""

from __future__ import annotations

import asyncio
import gzip
import hashlib
import random
from collections import Counter
from dataclasses import replace
from datetime import UTC, datetime
from io import BytesIO
from typing import Any, Final

import msgspec

from kvclient.wire.lock_keys import TOKENS
from kvnode.core.model.row_key import name_of
from kvnode.server.storage import row_codec
from kvnode.testing.simulation.clocks import WALL_EPOCH_MS
from kvnode.testing.simulation.world import SimHost
from kvnode.tools.bulk import jsonl
from kvnode.tools.bulk.backup import archive
from kvnode.tools.bulk.restore.restored_state import RestoredState
from kvnode.tools.bulk.restore.tokens import TOKENS_SKIPPED
from scripts.harness.simulator.crdt_check import TYPES
from scripts.harness.simulator.nemesis import Nemesis
from scripts.harness.simulator.scenario import Scenario
from scripts.harness.simulator.violation import fail_check
from scripts.harness.simulator.workload import RunContext
from scripts.harness.txn_workload import ACCOUNTS, OPENING

_IDLE_KEYS: Final = ("s90", "s91", "s92", "t90")
"""Restored keys that no client uses before the final reads. A key that starts with "t" has expired."""
_FOREIGN_KEY: Final = "only in the other backup"
_AGES_MS: Final = (2, 60_000, 86_400_000)
_SAVED_TOKEN = 7
_LOST_TOKEN = _SAVED_TOKEN + TOKENS_SKIPPED + 1000
"""The latest fencing token of the lost cluster, which had been restored from the same backup (R259)."""
_OFFSETS: Final = (1, 2, 4, -7)
"""By how much the accounts differ from an absent one. No part of them adds up to 0, so any loss changes the total."""
_MISTAKE_FRACTION: Final = 0.4
_REFUSED_S: Final = 0.5

Line = dict[str, Any]


def with_restore(rng: random.Random, scenario: Scenario) -> Scenario:
    """Let the scenario start with most of its keys restored, unless its checks depend on the size of a store."""
    cluster = scenario.cluster
    if cluster.bytes_max or cluster.queue_bytes:
        return scenario
    keys = [key for key in scenario.keys if key[0] in "smetc" and key[1:].isdigit() and rng.random() < 0.8]
    return replace(scenario, cluster=replace(cluster, restored_keys=(*keys, *_IDLE_KEYS)))


class RestoredStart:
    """The backups of one run, and the operator who builds disks from them."""

    def __init__(self, scenario: Scenario, context: RunContext, nemesis: Nemesis) -> None:
        self._cluster, self._context, self._nemesis = scenario.cluster, context, nemesis
        self._world = context.world
        self._rng = context.world.stream("restore")
        self._time_ms = WALL_EPOCH_MS - self._rng.choice(_AGES_MS)
        self._saved = self._lines("restored")
        self._other = [*self._lines("foreign"), {"store": "default", "key": _FOREIGN_KEY, "value": 1}]

    def _lines(self, word: str) -> list[Line]:
        """Return the lines of a backup whose plain values contain `word`."""
        lines: list[Line] = [{"key": TOKENS, "value": _SAVED_TOKEN}]
        lines += [{"key": key, "value": OPENING - offset} for key, offset in zip(ACCOUNTS, _OFFSETS, strict=True)]
        for key in self._cluster.restored_keys:
            content = {"value": 1} if key[0] == "c" else {"base64": self._context.padded(f"{word}-{key}")}
            lines.append({"key": key, "expires_at": _instant(self._time_ms + 1) if key[0] == "t" else None, **content})
        if self._cluster.merges:  # each has the first two tokens of `crdt_check`
            crdts: tuple[Line, ...] = (
                {"value": 5},
                {"value": ["0", "1"]},
                {"siblings": [{"value": ["0"]}, {"value": ["1"]}]},
            )
            lines += [{"store": store, "key": f"j{at}", **crdts[at]} for at, store in enumerate(TYPES)]
        return [{"store": "default", **line} for line in lines]

    async def found(self) -> None:
        """Build and start the founders, and cut their power during the first handshakes."""
        world, rng, count = self._world, self._rng, self._cluster.nodes
        self._enter_into_workloads()
        mistaken = rng.choice(world.hosts[:count]) if rng.random() < _MISTAKE_FRACTION else None
        for host in world.hosts[:count]:
            if host is not mistaken:
                self._build_founder(host)
            elif rng.random() < 0.5:
                self._build_from_other(host)
            self._nemesis.start(host.index)
        if mistaken is not None:
            await asyncio.sleep(_REFUSED_S)
            if mistaken.is_bound:
                fail_check("founder serves without the backup", mistaken.name)
            world.crash(mistaken.index)
            mistaken.node_id = rng.getrandbits(64) or 1
            self._build_founder(mistaken)
            self._nemesis.start(mistaken.index)
        self._check_replicas()
        for _ in range(rng.randrange(3)):
            await asyncio.sleep(rng.uniform(0, 4 * self._cluster.delay_ms[1] / 1000))
            index = rng.randrange(count)
            world.crash(index, keep_unsynced=0 if self._cluster.durability == "fsync" else None)
            self._nemesis.start(index)
        self._nemesis.on_new_disk = self._on_new_disk

    def _enter_into_workloads(self) -> None:
        context, recorder = self._context, self._context.recorder
        for key in self._cluster.restored_keys:
            if key[0] == "c":
                context.adds[key] += 1
                recorder.ok(recorder.invoke("restore", "incr", key, 1), 1)
            else:
                recorder.ok(recorder.invoke("restore", "write", key, f"restored-{key}", ttl_ms=int(key[0] == "t")))
        for at in range(len(TYPES)) if self._cluster.merges else ():
            context.crdts.outcomes[f"j{at}"] = ["applied", "applied"]
        context.locks.issued_before = _LOST_TOKEN

    def _build_founder(self, host: SimHost) -> None:
        _build(host, self._saved, self._time_ms)
        for key, row in host.disk.rows.items():
            if not key.startswith(row_codec.META_PREFIX):
                self._context.oracle.on_restored(host.replica, key, row_codec.decode(key, row))

    def _build_from_other(self, host: SimHost) -> None:
        """The other backup is the later one, so its records would win against the restored ones."""
        _build(host, self._other, self._time_ms + 1)

    def _on_new_disk(self, host: SimHost) -> None:
        if (chance := self._rng.random()) < 1 / 3:
            _build(host, self._saved, self._time_ms)
        elif chance < 2 / 3:
            self._build_from_other(host)

    def _check_replicas(self) -> None:
        """Check that every replica starts with its keys, because they count as chosen without a round (R146)."""
        for line in self._saved:
            key = self._context.row_key(line["key"], line["store"])
            for host in self._world.owners(name_of(key)):
                if key not in host.disk.rows:
                    fail_check("replica starts without a restored key", f"{name_of(key)!r} at {host.name}")

    def check(self) -> None:
        """Check that the nodes that came later have dropped the rows of their own backups (R147)."""
        for host in self._world.members:
            if any(key.endswith(_FOREIGN_KEY.encode()) for key in host.disk.rows):
                fail_check("node keeps a key of another backup", host.name)


def _instant(time_ms: int) -> datetime:
    return datetime.fromtimestamp(time_ms / 1000, UTC)


def _build(host: SimHost, lines: list[Line], time_ms: int) -> None:
    """Replace the content of a stopped node's disk with its rows of the backup that has `lines`."""
    taken_at, encode = _instant(time_ms), msgspec.json.Encoder().encode_lines
    content = encode(
        [{jsonl.BEGIN: archive.FORMAT}, *({"expires_at": None, **line, "created_at": taken_at} for line in lines)]
    )
    counts = Counter(line["store"] for line in lines)
    stores = {name: archive.Tally(name if name in TYPES else "value", keys) for name, keys in counts.items()}
    stores["default"].lock_tokens = _SAVED_TOKEN
    summary = archive.Summary(taken_at, taken_at, stores, hashlib.sha256(content).hexdigest())
    file = BytesIO(gzip.compress(content + encode([{jsonl.END: summary}]), 0))
    batches = RestoredState(host.config, summary).batches(file)
    host.disk.rows = dict(
        row for batch in batches for replicas, rows in batch.items() if replicas >> host.index & 1 for row in rows
    )
    host.disk.keys = sorted(host.disk.rows)
