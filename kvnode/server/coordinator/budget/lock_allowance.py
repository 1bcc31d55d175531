"""Let a full store accept a few locks beyond its size limit, because a worker may need a lock to free space (R160).

The allowance bounds the total size of the locks that one node has admitted in this way, and not the store's size. Locks
therefore work even in a store that is far above a limit that was lowered.
"""

from __future__ import annotations

from typing import Final

from kvclient.wire.values import body_content
from kvnode.core.marks import mark
from kvnode.core.paxos.register import visible_body
from kvnode.server.coordinator.budget.lock_records import is_lock_record
from kvnode.server.coordinator.request import Request
from kvnode.server.replica.register_cache import Registers

_SHARE: Final = 0.05
"""The fraction by which locks may take a store over its size limit.

This allowance is divided equally among the nodes. Each node's part is clamped between `_BYTES_MIN` and `_BYTES_MAX`.
"""
_BYTES_MIN: Final = 4 * 1024
_BYTES_MAX: Final = 64 * 1024


class _AdmittedLock:
    """The latest request that took or renewed a lock beyond the size limit, and the bytes reserved for that lock."""

    def __init__(self, request: Request, size_bytes: int) -> None:
        self.request = request
        self.size_bytes = size_bytes


class LockAllowance:
    """Tracks the locks that this node has admitted to one full store, and limits their total size."""

    def __init__(self, registers: Registers) -> None:
        self._registers = registers
        self._locks: dict[bytes, _AdmittedLock] = {}
        self._bytes = 0

    def take(self, request: Request, key: bytes, size_bytes: int, share_bytes: int) -> bool:
        """Try to reserve `size_bytes` for the lock `key` in a full store, and return whether that succeeded.

        The bytes come from this node's allowance for locks beyond the store's size limit. `share_bytes` is that limit
        divided by the number of nodes. Raises DamagedRow.
        """
        bytes_max = max(_BYTES_MIN, min(_BYTES_MAX, int(_SHARE * share_bytes)))
        if self._bytes + size_bytes > bytes_max:
            self._forget_released()  # nothing reports a release, so the total may be too high until now
        if self._bytes + size_bytes > bytes_max:
            mark("lock-allowance-spent")
            return False
        before = self._locks.get(key)
        before_bytes = 0 if before is None else before.size_bytes
        self._locks[key] = _AdmittedLock(request, max(size_bytes, before_bytes))
        self._bytes += max(0, size_bytes - before_bytes)
        return True

    def _forget_released(self) -> None:
        # A lock whose request is still open may not be stored yet, but will need its bytes.
        self._locks = {key: lock for key, lock in self._locks.items() if lock.request.is_open or self._is_held(key)}
        self._bytes = sum([lock.size_bytes for lock in self._locks.values()])

    def _is_held(self, key: bytes) -> bool:
        return is_lock_record(body_content(visible_body(self._registers.get(key).latest)))
