"""Numbers one client's strong writes, and tracks which of them have no definite outcome yet (R23).

The numbers are part of the writes' operation ids; see `operation_ids`.
"""

from __future__ import annotations

from _thread import RLock
from collections import OrderedDict
from contextlib import nullcontext

from kvclient import runtime
from kvclient.operation_ids import SERIES_BYTES


class Series:
    """A series of operation ids, which share eight random bytes and have consecutive sequence numbers.

    The series assigns the numbers to one client's operations. For each key, it tracks the operations that have no
    definite outcome yet. It is thread-safe once `allow_threads` has been called.
    """

    def __init__(self) -> None:
        self.id = runtime.random_bytes(SERIES_BYTES)
        self._lock: RLock | None = None
        self._sequence = 0
        # Wire name -> its only incomplete sequence, or several in ascending order. Unlike a dict, an OrderedDict finds
        # its first key in O(1) however many keys were removed before it.
        self._open: dict[bytes, int | OrderedDict[int, None]] = {}

    def allow_threads(self) -> None:
        """Make this series thread-safe: from now on, each change takes a lock."""
        self._lock = RLock()

    def begin(self, *names: bytes) -> int:
        """Assign and return the next sequence number, and mark its operation as incomplete on each key in `names`."""
        if self._lock is None:
            return self._begin(names)
        with self._lock:
            return self._begin(names)

    def _begin(self, names: tuple[bytes, ...]) -> int:
        self._sequence = sequence = self._sequence + 1
        for name in names:
            held = self._open.get(name)
            if held is None:
                self._open[name] = sequence
            elif isinstance(held, int):
                self._open[name] = OrderedDict({held: None, sequence: None})
            else:
                held[sequence] = None
        return sequence

    def first_incomplete(self, name: bytes) -> int:
        """Return the lowest sequence number of a write to the key `name` without a definite outcome, or 0 if none."""
        held = self._open.get(name, 0)
        if isinstance(held, int):
            return held
        with self._lock or nullcontext():
            return next(iter(held), 0)

    def count_incomplete(self, name: bytes) -> int:
        """Return the number of writes to the key `name` without a definite outcome."""
        held = self._open.get(name)
        return 0 if held is None else 1 if isinstance(held, int) else len(held)

    def end(self, sequence: int, *names: bytes) -> None:
        """Record that the write with the number `sequence` has a definite outcome on each of its keys, `names`."""
        if self._lock is None:
            self._end(sequence, names)
        else:
            with self._lock:
                self._end(sequence, names)

    def _end(self, sequence: int, names: tuple[bytes, ...]) -> None:
        for name in names:
            held = self._open[name]
            if not isinstance(held, int):
                del held[sequence]
                if held:
                    continue
            del self._open[name]
