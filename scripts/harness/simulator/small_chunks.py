"""Shrink the chunks between nodes, so that the simulator's short values are sent in chunks and get overtaken (R103)."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from kvnode.net import chunks, connection
from scripts.harness.simulator.patching import Patcher

SEEDS_PER_USE: Final = 8


@contextmanager
def small_chunks(*, is_used: bool) -> Iterator[None]:
    """If `is_used`, treat every message of 200 bytes as large for the duration of the context."""
    with Patcher() as patch:
        if is_used:
            patch.setattr(connection, "LARGE_BYTES", 200)
            patch.setattr(chunks, "CHUNK_BYTES", 100)
            patch.setattr(chunks, "WINDOW_MIN", 1)
            patch.setattr(chunks, "_WINDOW_MAX", 2)
        yield
