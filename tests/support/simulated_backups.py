"""Test helpers: backups of a simulated cluster, and simulated nodes that start from them."""

from __future__ import annotations

from dataclasses import replace
from functools import cache
from io import BytesIO

from simulation.small import CONFIG, run, start_world

import kvclient
from kvnode.config import StoreConfig
from kvnode.testing.simulation.world import SimWorld
from kvnode.tools.bulk.backup import archive
from kvnode.tools.bulk.backup.backup import Backup
from kvnode.tools.bulk.restore.restored_state import RestoredState

KEYS = [f"key{number}" for number in range(24)]
LATER_MS = 60_000
"""How much later than the lost cluster a restored one starts. The key "brief" has expired by then."""
LOST = replace(
    CONFIG,
    stores={
        **CONFIG.stores,
        "visits": StoreConfig("visits", type="counter"),
        "sessions": StoreConfig("sessions", consistency="strong", bytes_max=1 << 20),
    },
)
"""The lost cluster. It has two stores that the restored one does not declare."""


async def _fill(kv: kvclient.Kv, value: str) -> None:
    await kv.put_many(dict.fromkeys(KEYS, value))
    await kv.put(f"only in {value}", 1)
    await kv.put("bytes", b"\xff\0")
    await kv.put("spaced", kvclient.RawJson(" [1,\n2] "))
    await kv.put("brief", 1, ttl=30)
    await kv.put("lasting", 1, ttl=3600)
    await kv.put("lock-tokens", 7)
    await kv.store("sessions").put("ada", {"born": 1815})
    await kv.store("undeclared").put("é", None)
    await kv.store("visits").add("home", 5)
    await kv.store("sets").add("tags", ["a", "b"])
    for sibling in ("older", "newer"):
        await kv.store("siblings").put("cart", sibling, beside=True)


@cache
def backup(value: str = "saved") -> bytes:
    """Return a backup with every kind of store and value, in which each of `KEYS` has `value`."""
    world, file = start_world(LOST), BytesIO()

    async def main() -> None:
        await world.serving()
        async with kvclient.connect(world.addresses, consistency="strong") as kv:
            await _fill(kv, value)
            await Backup(kv, file, 1.0, can_restart=True).run(require_snapshot=True)

    run(world, main())
    return file.getvalue()


def start_from(world: SimWorld, index: int, content: bytes | None, later_ms: int = LATER_MS) -> None:
    """Start a stopped node on a new disk, which is built from the backup `content` unless that is None."""
    host = world.hosts[index]
    if host.has_run:
        host.replace_disk()
    if content is not None:
        state = RestoredState(host.config, archive.check(BytesIO(content), "backup"))
        for batch in state.batches(BytesIO(content)):
            host.disk.rows.update(row for replicas, rows in batch.items() if replicas >> index & 1 for row in rows)
        host.disk.keys = sorted(host.disk.rows)
    world.start(index, offset_ms=later_ms)
