"""Probe nodes with full disks: puts must be rejected, reads and deletes must work, and puts must resume afterwards.

The probes use separate keys, so they do not interfere with the workload.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import count
from typing import Any, Final, Literal, NamedTuple

from kvclient import Kv, KvError
from scripts.harness.chaos.cluster import ChaosCluster
from scripts.harness.chaos.workload import connect_to

VALUE: Final = "before"
AFTER: Final = "after"
RESUME_S: Final = 5.0
"""Time within which writes must succeed once disk space is available again."""
WRITE_TIMEOUT_S: Final = 1.0


class Probe(NamedTuple):
    """The result of one request to one node, and whether it was the expected result."""

    node: str
    message: str
    is_ok: bool


RecordProbe = Callable[[Probe], None]


async def prepare(cluster: ChaosCluster, names: list[str]) -> dict[str, str]:
    """For each node, write a key that the node replicates to all its replicas. Return the keys by node name.

    A node is omitted if the write fails; other checks cover availability.
    """
    keys = {}
    for name in names:
        async with await connect_to(cluster.address(name)) as kv:
            with suppress(KvError):
                key = await _key_at(kv, name)
                for each in (key, *_to_delete(key).values()):
                    await kv.put(each, VALUE, consistency="strong", w=cluster.replicas)
                keys[name] = key
    return keys


def _to_delete(key: str) -> dict[Literal["strong", "eventual"], str]:
    """Return the keys that accompany a probe key, by the consistency level with which they are deleted."""
    return {"strong": f"{key}-strong", "eventual": f"{key}-eventual"}


async def _key_at(kv: Kv, name: str) -> str:
    for number in count():
        key = f"probe-{name}-{time.monotonic_ns()}-{number}"
        if any(replica["node"] == name for replica in (await kv.explain(key))["replicas"]):
            return key
    raise AssertionError("unreachable")


async def read(cluster: ChaosCluster, keys: dict[str, str], record_probe: RecordProbe) -> None:
    """Check that strong and eventual reads still return the probe value on each node."""
    for name, key in keys.items():
        async with await connect_to(cluster.address(name)) as kv:
            for consistency in ("strong", "eventual"):
                what = f"{consistency} read on a full disk"
                try:
                    item = await kv.get(key, consistency=consistency)
                except KvError as error:
                    record_probe(Probe(name, f"{what} fails: {error}", is_ok=False))
                else:
                    value = None if item is None else item.value
                    record_probe(Probe(name, f"{what} returns {value!r}", value == VALUE))


def _writes(kv: Kv, key: str) -> dict[str, Callable[[], Awaitable[Any]]]:
    return {
        "strong write": lambda: kv.put(key, "no", consistency="strong", timeout=WRITE_TIMEOUT_S),
        "default write": lambda: kv.put(key, "no", timeout=WRITE_TIMEOUT_S),
        "eventual write": lambda: kv.put(key, "no", consistency="eventual", w=1, timeout=WRITE_TIMEOUT_S),
        "first-write": lambda: kv.put(f"{key}-new", "no", create=True, timeout=WRITE_TIMEOUT_S),
    }


async def expect_rejected(cluster: ChaosCluster, keys: dict[str, str], record_probe: RecordProbe) -> None:
    """Check that every kind of put is rejected as "not applied" while all disks are full, and deletes work (R68)."""
    for name, key in keys.items():
        async with await connect_to(cluster.address(name)) as kv:
            for what, write in _writes(kv, key).items():
                try:
                    await write()
                except KvError as error:
                    message = f"{what} on a full disk: {error.outcome}: {error}"
                    record_probe(Probe(name, message, error.outcome == "not applied"))
                else:
                    record_probe(Probe(name, f"{what} on a full disk is acknowledged", is_ok=False))
            for consistency, doomed in _to_delete(key).items():
                what = f"{consistency} delete on a full disk"
                try:
                    await kv.delete(doomed, consistency=consistency)
                except KvError as error:
                    record_probe(Probe(name, f"{what} fails: {error}", is_ok=False))
                else:
                    record_probe(Probe(name, f"{what} is acknowledged", is_ok=True))


async def write(cluster: ChaosCluster, keys: dict[str, str], record_probe: RecordProbe) -> None:
    """Check that no rejected write is visible and that all replicas accept writes again."""
    for name, key in keys.items():
        async with await connect_to(cluster.address(name)) as kv:
            record_probe(await _probe_resumed(kv, name, key, cluster.replicas))


async def _probe_resumed(kv: Kv, name: str, key: str, replicas: int) -> Probe:
    until_s = time.monotonic() + RESUME_S
    right = {VALUE}
    while True:
        may_write = False
        try:
            item = await kv.get(key, consistency="strong", timeout=WRITE_TIMEOUT_S)
            value = None if item is None else item.value
            if value not in right:
                return Probe(name, f"after freeing space, a read returns the unexpected value {value!r}", is_ok=False)
            may_write = True
            await kv.put(key, AFTER, w=replicas, timeout=WRITE_TIMEOUT_S)
        except KvError as error:
            if may_write and error.outcome != "not applied":
                right.add(AFTER)  # a replica that is still full can fail the `w` quorum although the write was applied
            if time.monotonic() > until_s:
                return Probe(name, f"after freeing space, no write succeeded for {RESUME_S:g} s: {error}", is_ok=False)
            await asyncio.sleep(0.1)
        else:
            return Probe(name, f"after freeing space, a read returns {value!r} and a write succeeds", is_ok=True)
