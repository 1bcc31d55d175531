"""Notes when each client last wrote to a node of a test cluster.

`kvnode.History` checks the calls that it has recorded. A write of a client that it has not recorded would make its
verdict wrong, so it reads these notes to find such clients.

Each node has a table of client ids and times. It is a file that the node and the owner of the cluster map into their
memory, so a write costs no system call, and the table outlives a node that is killed. The node notes a write before it
handles it. All processes of a machine share the monotonic clock.
"""

from __future__ import annotations

import mmap
import struct
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from time import monotonic
from typing import Final

VARIABLE: Final = "KVNODE_WRITERS"
"""Environment variable that names the directory of the tables."""
CLIENTS_MAX: Final = 16_384
"""The number of clients in a table. A full table counts the older half of its clients as one unknown client."""
_ROW: Final = struct.Struct("16sd")
_UNKNOWN: Final = ""
"""Stands for the clients without an id, and for those that a full table has dropped."""


class WriterTable:
    """One node's table."""

    def __init__(self, path: Path) -> None:
        """Open an existing table. Raises OSError."""
        with path.open("r+b") as file:
            self._memory = mmap.mmap(file.fileno(), 0)
        self._offsets = self._read_offsets()

    def note(self, client: str) -> None:
        """Record that the client with this id writes now."""
        if client not in self._offsets:
            if len(self._offsets) == CLIENTS_MAX:
                self._drop_older_half()
            self._offsets.setdefault(client, len(self._offsets) * _ROW.size)
        offset = self._offsets[client]
        # `pack_into` would clear the row first, which a reader could see.
        self._memory[offset : offset + _ROW.size] = _ROW.pack(client.encode(), monotonic())

    def last_writes(self) -> Iterator[tuple[str, float]]:
        """Yield the id of each client that has written, with the time of its last write in seconds."""
        for client, at_s in _ROW.iter_unpack(self._memory):
            if not at_s:
                return
            yield client.rstrip(b"\0").decode(), at_s

    def _read_offsets(self) -> dict[str, int]:
        return {client: row * _ROW.size for row, (client, _) in enumerate(self.last_writes())}

    def _drop_older_half(self) -> None:
        """Keep the time of the last dropped write, so that only a history that began before it becomes incomplete."""
        rows = sorted(self.last_writes(), key=lambda row: row[1])
        middle = len(rows) // 2
        kept = {_UNKNOWN: rows[middle][1]} | dict(rows[middle + 1 :])
        packed = b"".join(_ROW.pack(client.encode(), at_s) for client, at_s in kept.items())
        self._memory[:] = packed.ljust(len(self._memory), b"\0")
        self._offsets = self._read_offsets()


@contextmanager
def tables(nodes: Iterable[str]) -> Iterator[tuple[dict[str, str], list[WriterTable]]]:
    """Yield the environment variables for the nodes, and their empty tables, which stay readable after the block."""
    with tempfile.TemporaryDirectory(prefix="kvnode-writers-") as directory:
        paths = [Path(directory, node) for node in nodes]
        for path in paths:
            path.write_bytes(bytes(CLIENTS_MAX * _ROW.size))  # in a sparse file, a full disk would crash the node
        yield {VARIABLE: directory}, [WriterTable(path) for path in paths]
