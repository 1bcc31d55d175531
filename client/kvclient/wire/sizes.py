"""The limit on the size of a node's messages, which the settings, the nodes and the clients share (R232)."""

from __future__ import annotations

from typing import Final

VALUE_BYTES_CEILING: Final = 64 << 20
"""The highest setting of `value_bytes_max`. A value that was stored earlier may exceed the current one."""


def node_frame_bytes_max(value_bytes_max: int = VALUE_BYTES_CEILING) -> int:
    """Return the size of a node's largest message: a Paxos promise with three values and a deduplication table."""
    return 4 * value_bytes_max + (1 << 20)
