"""A replicated store that believes its clocks, for the experiment `clock`.  It loses writes: do not copy it."""

import time
from collections.abc import Iterable
from typing import NamedTuple


class Write(NamedTuple):
    """A value with its timestamp.  Writes compare by the timestamp, and the value breaks a tie."""

    timestamp_s: float
    value: str


class Replica:
    """One copy of the data, on a machine whose clock is `ahead_s` seconds fast."""

    def __init__(self, ahead_s: float = 0.0) -> None:
        self._ahead_s = ahead_s
        self._writes: dict[str, Write] = {}

    def put(self, key: str, value: str, others: Iterable["Replica"]) -> Write:
        """Stamp a value with this machine's time, hand it to every copy, and return it."""
        write = Write(time.time() + self._ahead_s, value)
        for replica in (self, *others):
            replica.receive(key, write)
        return write

    def receive(self, key: str, write: Write) -> None:
        """Keep the write with the greater timestamp.

        All copies end up equal, in whatever order the writes arrive.  The mistake is to take "greater" for "later".
        """
        if key not in self._writes or write > self._writes[key]:
            self._writes[key] = write

    def get(self, key: str) -> str | None:
        """Return this copy's value, or None if it has none."""
        write = self._writes.get(key)
        return None if write is None else write.value
