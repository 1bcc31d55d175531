"""In-memory queues for hinted handoff: one hint per key and target node, oldest first, with size limits.

A hint records that a target node may lack this node's state of a key. The state is looked up when the hint is sent, so
a thousand writes of one key produce one hint.

If this node is not a replica of the key, it has no such state. The hint then refers to one stored eventual write by its
version, and a newer write replaces that one. `kvnode.server.coordinator.hints` persists and delivers the hints.

A hint is either waiting or sent. If the key is written while its hint is in flight, the key gets a second, waiting
hint, because the data that was sent may be out of date.

Limits: `bytes_max` per target and `count_max` in total. A hint beyond either limit is dropped, and a hint that is too
old expires. Both cases are counted, and anti-entropy repairs the affected keys.
"""

from __future__ import annotations

from collections import OrderedDict
from enum import IntEnum
from typing import Final, NamedTuple

from kvclient.wire.values import NO_VERSION, Version

HINT_BYTES: Final = 64
"""The fixed number of bytes that each hint counts towards the size limit of its queue.

The hint's key and its stored write are counted in addition. This number covers the framing on disk and most of the
memory overhead.
"""


class Hint(NamedTuple):
    """A key that is pending delivery to one node."""

    since_ms: int
    """When the hint was first queued, in Unix milliseconds by this node's clock."""
    size_bytes: int
    version: Version
    """Version of the eventual write that is stored with the hint.

    If empty, the hint stores no write, and this node's current state of the key is delivered.
    """


class EnqueueResult(IntEnum):
    """The result of adding a hint to a queue."""

    NEW = 0
    """The hint was queued, and the caller must also store it on disk."""
    DUPLICATE = 1
    """The same hint or a newer one is already stored."""
    FULL = 2
    """A limit was reached, and the hint was counted as dropped."""


class HintQueue:
    """The pending hints for one target node."""

    __slots__ = ("compared", "delivered", "dropped", "expired", "sent", "size_bytes", "stale", "waiting")

    def __init__(self) -> None:
        self.waiting: OrderedDict[bytes, Hint] = OrderedDict()
        """Hints that are not yet sent, by row key, oldest first."""
        self.sent: dict[bytes, Hint] = {}
        self.size_bytes = 0
        self.delivered = self.dropped = self.expired = self.stale = 0
        self.compared = 0
        """Number of dropped and expired hints whose keys anti-entropy has since repaired."""

    def __len__(self) -> int:
        return len(self.waiting) + len(self.sent)

    @property
    def missing(self) -> int:
        """Number of keys that the target node may lack.

        This counts the pending hints. It also counts dropped and expired hints until anti-entropy repairs their keys.
        """
        return len(self) + self.dropped + self.expired - self.compared

    def mark_repaired(self) -> None:
        """Record that anti-entropy has repaired the keys of all hints that were dropped or expired so far."""
        self.compared = self.dropped + self.expired

    def contains(self, key: bytes) -> bool:
        """Return whether a hint for `key` is waiting or in flight. If so, its row must be kept."""
        return key in self.waiting or key in self.sent

    def take(self) -> tuple[bytes, Hint] | None:
        """Mark the oldest waiting hint as sent, and return a tuple of its key and the hint.

        If another hint for the same key is in flight, move the waiting hint to the back and return None. Sending both
        would make their acknowledgements indistinguishable.
        """
        key = next(iter(self.waiting))
        if key in self.sent:
            self.waiting.move_to_end(key)
            return None
        self.sent[key] = hint = self.waiting.pop(key)
        return key, hint

    def take_expired(self, before_ms: int) -> bytes | None:
        """Discard the oldest waiting hint if it was queued before `before_ms`, and return its key; otherwise None."""
        for key, hint in self.waiting.items():
            if hint.since_ms >= before_ms:
                return None
            self.discard(key)
            self.expired += 1
            return key
        return None

    def acknowledge(self, key: bytes) -> bool:
        """Remove the in-flight hint for `key` after delivery. Return True if no hint for the key remains."""
        hint = self.sent.pop(key, None)
        if hint is not None:
            self.size_bytes -= hint.size_bytes
        return not self.contains(key)

    def discard(self, key: bytes) -> None:
        """Remove the waiting and in-flight hints for `key`."""
        for hints in (self.waiting, self.sent):
            hint = hints.pop(key, None)
            if hint is not None:
                self.size_bytes -= hint.size_bytes

    def requeue(self, key: bytes, *, first: bool) -> None:
        """Return an in-flight hint to the queue, at the front if `first` is true and otherwise at the back."""
        hint = self.sent.pop(key, None)
        if hint is None:
            return
        if key in self.waiting:
            self.size_bytes -= hint.size_bytes
        else:
            self.waiting[key] = hint
            if first:
                self.waiting.move_to_end(key, last=False)


class HintQueues:
    """The hint queues for all other nodes, by node index."""

    def __init__(self, targets: list[int], bytes_max: int, count_max: int) -> None:
        self.by_node = {target: HintQueue() for target in targets}
        self._bytes_max = bytes_max
        self._count_max = count_max

    @property
    def total(self) -> int:
        """Number of pending hints for all nodes."""
        return sum(len(queue) for queue in self.by_node.values())

    @property
    def has_room(self) -> bool:
        """True while there are fewer than `count_max` hints."""
        return self.total < self._count_max

    def fits(self, target: int, size_bytes: int) -> bool:
        """Return whether the queue of node `target` may grow by `size_bytes`."""
        return self.by_node[target].size_bytes + size_bytes <= self._bytes_max

    def enqueue(
        self, target: int, key: bytes, now_ms: int, version: Version = NO_VERSION, entry_bytes: int = 0
    ) -> EnqueueResult:
        """Queue a hint, which records that node `target` may have missed a write of `key`.

        If `version` is given, the target later receives the stored eventual write with that version. Otherwise it
        receives this node's current state of the key.
        """
        queue = self.by_node[target]
        waiting = queue.waiting.get(key)
        sent = queue.sent.get(key)
        if waiting is not None and waiting.version >= version:
            return EnqueueResult.DUPLICATE
        if version and sent is not None and sent.version >= version:
            return EnqueueResult.DUPLICATE
        size_bytes = len(key) + HINT_BYTES + entry_bytes
        is_known = waiting is not None or sent is not None
        added_bytes = size_bytes - (waiting.size_bytes if waiting is not None else 0)
        if not self.fits(target, added_bytes) or not (is_known or self.has_room):
            queue.dropped += 1
            return EnqueueResult.FULL
        since_ms = now_ms
        if waiting is not None:
            since_ms = waiting.since_ms
            queue.size_bytes -= waiting.size_bytes
        queue.waiting[key] = Hint(since_ms, size_bytes, version)
        queue.size_bytes += size_bytes
        return EnqueueResult.DUPLICATE if sent is not None and not version else EnqueueResult.NEW

    def restore(self, target: int, key: bytes, hint: Hint) -> None:
        """Add a hint loaded from disk to the back of its queue, without checking the limits."""
        queue = self.by_node[target]
        queue.waiting[key] = hint
        queue.size_bytes += hint.size_bytes
