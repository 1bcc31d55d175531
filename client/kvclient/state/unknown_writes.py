"""One client's strong writes whose outcome is unknown, which its reads must settle first (R281).

The table has at most `WRITES_MAX` writes, and forgets the oldest. It is thread-safe, and nearly always empty.
"""

from __future__ import annotations

import asyncio
from _thread import RLock
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

from kvclient.operation_ids import OperationId

WRITES_MAX: Final = 16_384
BYTES_MAX: Final = 32 << 20
"""Limit on the size of all keys, and separately of all values that are kept for repeating their writes."""


@dataclass(eq=False)
class UnknownWrite:
    """A strong write that may have been applied, or may still be."""

    operation: OperationId
    names: Sequence[bytes]
    """The write's keys. The first one records its outcome."""
    change: Any = None
    """The `Mutation` with which to repeat the write, or None to cancel it."""
    size_bytes: int = 0
    yields: bool = False
    """Whether the write must be cancelled once the client has written one of its keys again, so as not to undo that."""
    settling: asyncio.Event | None = None
    """While one read is settling the write, or a shared commit is still sending it, the event for which reads wait."""
    awaits_change: bool = False
    """Whether the write was listed before its request had ended, which will then supply `change` (R288)."""


class UnknownWrites:
    """The unknown writes, by operation id and by key."""

    def __init__(self) -> None:
        self.by_name: dict[bytes, dict[OperationId, UnknownWrite]] = {}
        self._writes: dict[OperationId, UnknownWrite] = {}
        self._name_bytes = 0
        self._value_bytes = 0
        self._lock = RLock()

    def __contains__(self, write: UnknownWrite) -> bool:
        return self._writes.get(write.operation) is write

    def add(self, write: UnknownWrite) -> None:
        """Remember a write, unless its operation id is already here. An entry that `awaits_change` takes this one's."""
        with self._lock:
            listed = self._writes.get(write.operation)
            if listed is None:
                listed = self._writes[write.operation] = write
                for name in write.names:
                    self.by_name.setdefault(name, {})[write.operation] = write
                self._name_bytes += sum(map(len, write.names))
            elif listed.awaits_change and listed is not write:
                listed.awaits_change = False
                listed.change = write.change
                listed.size_bytes = write.size_bytes
            else:
                return
            self._value_bytes += listed.size_bytes
            if self._value_bytes > BYTES_MAX:
                self._drop_change(listed)
            while len(self._writes) > WRITES_MAX or self._name_bytes > BYTES_MAX:
                self.remove(next(iter(self._writes)))

    def remove(self, operation: OperationId) -> None:
        """Forget the write with this id, if there is one."""
        with self._lock:
            if (write := self._writes.pop(operation, None)) is None:
                return
            self._drop_change(write)
            self._name_bytes -= sum(map(len, write.names))
            for name in write.names:
                del self.by_name[name][operation]
                if not self.by_name[name]:
                    del self.by_name[name]

    def prefer_cancelling(self, operation: OperationId) -> None:
        """Have the write with this id, if there is one, cancelled instead of repeated."""
        with self._lock:
            if (write := self._writes.get(operation)) is not None:
                self._drop_change(write)

    def note_written(self, names: Sequence[bytes]) -> None:
        """Record that a later write of the client has changed these keys."""
        with self._lock:
            for name in names:
                for write in self.by_name.get(name, {}).values():
                    if write.yields:
                        self._drop_change(write)

    def of(self, name: bytes, *, is_prefix: bool = False) -> list[UnknownWrite]:
        """Return the writes of the key `name`, or of all keys that start with it."""
        with self._lock:
            if is_prefix:
                return [each for each in self._writes.values() if any(key.startswith(name) for key in each.names)]
            return list(self.by_name.get(name, {}).values())

    def clear(self) -> None:
        """Forget all writes."""
        with self._lock:
            for operation in list(self._writes):
                self.remove(operation)

    def _drop_change(self, write: UnknownWrite) -> None:
        self._value_bytes -= write.size_bytes
        write.awaits_change = False
        write.change = None
        write.size_bytes = 0
