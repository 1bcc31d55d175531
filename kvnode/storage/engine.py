"""The contract of every storage engine: what the replica may rely on, and what it must do.

`rocks` keeps these promises (R45-R48), `memory` models them.

An engine maps a row key (partition, store, key) to an `Image`, and a short name to a meta value.  Rows put since the
last sync form a *group*: one atomic batch, one sync, then every callback of the group in the order of the puts.

A row put and a row removed in one group are one batch: after a crash both happened or neither did.

Invariants:
- `then` runs on the event loop, after the row is durable (`sync=True`) or written (`sync=False`), never before, never
  twice; groups complete in the order in which they were formed.
- A failed write or sync calls `fatal` and no callback ever again: a retried fsync lies (R45).
- `load` and `scan` show rows of completed groups; a row still in a group may or may not be seen, and a power cut may
  take it back, so the caller keeps in memory what it knows and what it may show of a key until its `then` has run.
- Every row carries a CRC32C over key and content, checked whenever it is read; a bad one raises `DamagedRow` (R46).
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from typing import Protocol

from kvnode.core.model.record import KeyState
from kvnode.storage.group_commit import GroupCommitter


class Engine(Protocol):
    """One node's durable rows.  All methods are called from the event loop's thread."""

    groups: GroupCommitter
    """What was put and is not complete.  The engine refuses nothing: refuse requests by its `backlog_bytes`."""

    @property
    def writable(self) -> bool:
        """False while free space is below the reserve: put nothing but what frees space; reads go on."""

    @property
    def has_reserve(self) -> bool:
        """False while less than half of the reserve is free: put nothing at all, the rest is for log and files."""

    @property
    def syncs(self) -> int:
        """Number of completed syncs since start."""

    def load(self, key: bytes) -> KeyState | None:
        """Return the row of `key`, or None.  Raises DamagedRow."""

    def put(self, key: bytes, image: KeyState, *, sync: bool, callback: Callable[[], None] | None) -> None:
        """Add a row to the open group; the group is synced if any row of it asks for that."""

    def remove(self, key: bytes, *, sync: bool, callback: Callable[[], None] | None) -> None:
        """Let the open group remove the row of `key`, if there is one; it is part of that batch like a row put."""

    def load_meta(self, name: str) -> bytes | None:
        """Return a meta value, or None.  Raises DamagedRow."""

    def put_meta(self, name: str, value: bytes, *, sync: bool, callback: Callable[[], None] | None) -> None:
        """Add a meta value to the open group, like `put`."""

    def remove_meta(self, name: str, *, sync: bool, callback: Callable[[], None] | None) -> None:
        """Let the open group remove a meta value, if there is one, like `remove`."""

    def scan_meta(self, prefix: str) -> Generator[tuple[str, bytes], None, None]:
        """Yield the meta values whose names begin with `prefix`, in the order of their bytes, like `scan`."""

    def scan(self, start: bytes, end: bytes) -> Generator[tuple[bytes, KeyState], None, None]:
        """Yield rows with start <= key < end in key order, from one snapshot, read as they are asked for.

        Close it when done before its end.  Raises DamagedRow.
        """

    def free_bytes(self) -> int:
        """Return how much more the disk takes; -1 if it does not say."""

    def stored_bytes(self) -> int:
        """Return the bytes that the engine's files take (0 for memory)."""

    async def close(self) -> None:
        """Finish the open group, sync, and release everything."""
