"""Row builders for the storage tests, and a helper that waits for pending writes."""

from __future__ import annotations

import asyncio

from kvclient.wire.values import NO_BALLOT, Ballot
from kvnode.config import Limits
from kvnode.core.model.record import NO_ENTRY, NO_RECORD, KeyState, Record
from kvnode.server.storage.engine import Engine

LIMITS = Limits(disk_reserve_bytes=0, write_buffer_bytes=1 << 20, block_cache_bytes=1 << 20)


def key_state(number: int, size: int = 61) -> KeyState:
    """Return a key state that is unique to `number`."""
    ballot = Ballot(number.to_bytes(28, "big"))
    return KeyState(ballot, NO_BALLOT, NO_RECORD, ballot, Record(number.to_bytes(size, "big"), b""), NO_ENTRY, False)


def key(number: int, partition: int = 0) -> bytes:
    """Return a row key."""
    return partition.to_bytes(2, "big") + b"default\0" + b"k%06d" % number


def numbers(engine: Engine) -> list[int]:
    """Return the numbers of all keys that have a row."""
    return [int(found[-6:]) for found, _ in engine.scan(b"", b"\xff\xff")]


async def written(engine: Engine, *, sync: bool = True) -> None:
    """Wait until all earlier writes have completed, and have been synced if `sync` is true."""
    done = asyncio.Event()
    engine.put_meta("mark", b"", sync=sync, callback=done.set)
    await done.wait()
