"""Per-key histories, with the value of each ETag.

A history is linearizable if and only if each key's subhistory is (Herlihy and Wing, 1990, theorem 1), so every check
runs key by key.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Final

from kvnode.testing.checker.operation import Operation, Value

ABSENT: Final = None
"""The value of a key that was never written, was deleted, or has expired."""
NEVER_NS: Final = 1 << 62
"""A time later than any in a history."""


def returned_ns(operation: Operation) -> int:
    """Return when an operation completed, or `NEVER_NS` if its outcome is unknown."""
    return NEVER_NS if operation.return_ns is None else operation.return_ns


def reveals_value(operation: Operation) -> bool:
    """Return whether the response reveals the key's value, as a successful read or a failed condition does."""
    return operation.is_ok and (operation.f == "read" or not operation.result)


def value_after(operation: Operation) -> Value:
    """Return the key's value after a mutation. For `incr` this is the returned sum, or ABSENT if none was returned."""
    if operation.f in ("delete", "pop"):
        return ABSENT
    if operation.f == "incr":
        return operation.saw if operation.is_ok else ABSENT
    return operation.value


@dataclass(frozen=True)
class KeyHistory:
    """All operations on one key, in invocation order."""

    key: str
    operations: Sequence[Operation]
    etags: Mapping[str | None, Value]
    """The value that each ETag identifies, collected from all responses."""

    @cached_property
    def changes(self) -> list[Operation]:
        """The operations that modified the key, may have modified it, or still may."""
        return [operation for operation in self.operations if operation.may_change]


def by_key(operations: Iterable[Operation]) -> list[KeyHistory]:
    """Split a history by key. Keys are ordered by their first operation."""
    groups: dict[str, list[Operation]] = defaultdict(list)
    for operation in sorted(operations, key=lambda operation: operation.call_ns):
        groups[operation.key].append(operation)
    return [KeyHistory(key, group, dict(_etags(group))) for key, group in groups.items()]


def _etags(operations: Iterable[Operation]) -> Iterable[tuple[str, Value]]:
    for operation in operations:
        if operation.saw_etag is not None:
            yield operation.saw_etag, etag_value(operation)


def etag_value(operation: Operation) -> Value:
    """Return the value that the ETag in an operation's response identifies."""
    return operation.saw if reveals_value(operation) else value_after(operation)
