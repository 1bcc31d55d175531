"""A node's storage without the node, and rows for it, for the tests that damage a data directory or cut its power."""

from __future__ import annotations

import random
from dataclasses import replace
from pathlib import Path
from typing import NoReturn

from kvclient.wire.values import NO_BALLOT, TAG_BYTES, body_pack, content_pack
from kvnode.config import Limits, local
from kvnode.core.model.record import NO_ENTRY, NO_RECORD, KeyState, Record
from kvnode.core.model.version import ballot_make, version_strong
from kvnode.server.process.bootstrap import open_storage
from kvnode.server.storage.data_dir import DataDirectory
from kvnode.server.storage.disk import DiskEngine

NODE = "n1"
BLOB_BYTES = 40_000
"""The size of a value that a database stores apart from the small rows."""


def start(root: Path, write_buffer_bytes: int = 1 << 20, engine: str = "auto") -> tuple[DataDirectory, DiskEngine]:
    """Open the data directory `root / NODE` as a starting node does. A new one gets `engine`. Raises StorageError."""
    limits = Limits(disk_reserve_bytes=0, write_buffer_bytes=write_buffer_bytes)
    config = replace(local(1, root), limits=limits, storage_engine=engine)
    directory, opened = open_storage(config, NODE, DiskEngine.open, _fail, random.getrandbits)
    assert isinstance(opened, DiskEngine)
    return directory, opened


async def stop(directory: DataDirectory, engine: DiskEngine) -> None:
    """Close a data directory as a stopping node does."""
    try:
        await engine.close()
        directory.mark_clean()
    finally:
        directory.close()


def key_of(number: int) -> bytes:
    """Return a row key. The keys sort by `number`."""
    return b"\0\0default\0key%08d" % number


def state_of(write: int, size: int) -> KeyState:
    """Return the committed state that write number `write` stores, with a value of `size` bytes."""
    ballot = ballot_make(1, write + 1, 1, 1)
    value = content_pack(TAG_BYTES, random.Random(write).randbytes(size // 2).ljust(size, b"v"))
    record = Record(body_pack(version_strong(ballot, 0), 0, 0, value), b"")
    return KeyState(ballot, NO_BALLOT, NO_RECORD, ballot, record, NO_ENTRY, False)


def _fail(error: BaseException) -> NoReturn:
    raise error
