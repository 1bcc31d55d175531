"""A toy last-write-wins store that trusts wall clocks, for the `clock` experiment. It loses writes; do not copy it."""

import time
from collections.abc import Iterable
from typing import NamedTuple


class Write(NamedTuple):
    """A value and its timestamp. Writes are ordered by timestamp, with ties broken by value."""

    timestamp_s: float
    value: str


class Replica:
    """One replica, on a machine whose clock is `ahead_s` seconds fast."""

    def __init__(self, ahead_s: float = 0.0) -> None:
        self._ahead_s = ahead_s
        self._writes: dict[str, Write] = {}

    def put(self, key: str, value: str, others: Iterable[Replica]) -> Write:
        """Timestamp a value with this machine's clock, send it to every replica, and return the write."""
        write = Write(time.time() + self._ahead_s, value)
        for replica in (self, *others):
            replica.receive(key, write)
        return write

    def receive(self, key: str, write: Write) -> None:
        """Keep the write with the higher timestamp.

        All replicas converge regardless of the arrival order. The flaw is that a higher timestamp need not mean a later
        write.
        """
        if key not in self._writes or write > self._writes[key]:
            self._writes[key] = write

    def get(self, key: str) -> str | None:
        """Return this replica's value for `key`, or None if it has none."""
        write = self._writes.get(key)
        return None if write is None else write.value
