"""What this node owes to others: one hint per key and target, oldest first, within bounds.

Decides: what is owed, what replaces what, and what is given up at the bounds.  Leaves to others: the rows that make it
survive a restart, what is sent, and when (`kvnode.coordinator.hints`).

A hint says "node T may lack what is here under this key".  What that is, is looked up when it is sent, so a thousand
writes of a key make one hint.  Only a node that is no replica of the key has nothing else to look up: its hint is for
one entry, whose version it names, and a newer entry replaces it.

A hint waits, or is sent.  If the key is written again meanwhile, it does both: what was sent may be older.

Bounds: `bytes_max` for each target and `count_max` for all; a hint beyond them is not taken.  One that is older than
its age is given up.  Both are counted: anti-entropy finds what they stood for.
"""

from __future__ import annotations

from collections import OrderedDict
from enum import IntEnum
from typing import Final, NamedTuple

from kvclient.wire.values import NO_VERSION, Version

HINT_BYTES: Final = 64
"""What a hint counts beside its key and its entry: the row's frame, and most of what it takes in memory."""


class Hint(NamedTuple):
    """One key that is owed to one node."""

    since_ms: int
    """When it was first owed, by this node's wall clock."""
    size_bytes: int
    version: Version
    """The entry that is owed; empty: whatever this node holds."""


class EnqueueResult(IntEnum):
    """What became of a hint that was to be noted."""

    NEW = 0
    """It is noted; its row must be written."""
    DUPLICATE = 1
    """It is there already, or something newer is."""
    FULL = 2
    """It is beyond a bound, and was counted as dropped."""


class HintQueue:
    """What is owed to one node."""

    __slots__ = ("compared", "delivered", "dropped", "expired", "sent", "size_bytes", "stale", "waiting")

    def __init__(self) -> None:
        self.waiting: OrderedDict[bytes, Hint] = OrderedDict()
        """By row key, the oldest first."""
        self.sent: dict[bytes, Hint] = {}
        self.size_bytes = 0
        self.delivered = self.dropped = self.expired = self.stale = 0
        self.compared = 0
        """Of the dropped and expired ones: how many a comparison has made up for."""

    def __len__(self) -> int:
        return len(self.waiting) + len(self.sent)

    @property
    def missing(self) -> int:
        """How much the node may lack: what is owed, and what is owed no more and was not made up for."""
        return len(self) + self.dropped + self.expired - self.compared

    def mark_repaired(self) -> None:
        """Note that the node has everything that was there."""
        self.compared = self.dropped + self.expired

    def contains(self, key: bytes) -> bool:
        """Return whether anything is owed under a key: then its row must stay."""
        return key in self.waiting or key in self.sent

    def take(self) -> tuple[bytes, Hint] | None:
        """Return the oldest hint that waits, which counts as sent from now on; None if it must wait for itself: the
        answer to what was sent earlier under its key would be taken for its own."""
        key = next(iter(self.waiting))
        if key in self.sent:
            self.waiting.move_to_end(key)
            return None
        self.sent[key] = hint = self.waiting.pop(key)
        return key, hint

    def take_expired(self, before_ms: int) -> bytes | None:
        """Give up the oldest hint that waits if it was owed before that time, and return its key."""
        for key, hint in self.waiting.items():
            if hint.since_ms >= before_ms:
                return None
            self.discard(key)
            self.expired += 1
            return key
        return None

    def acknowledge(self, key: bytes) -> bool:
        """Note that a hint that was sent is paid; True if nothing is owed under the key any more."""
        hint = self.sent.pop(key, None)
        if hint is not None:
            self.size_bytes -= hint.size_bytes
        return not self.contains(key)

    def discard(self, key: bytes) -> None:
        """Forget everything that is owed under a key."""
        for hints in (self.waiting, self.sent):
            hint = hints.pop(key, None)
            if hint is not None:
                self.size_bytes -= hint.size_bytes

    def requeue(self, key: bytes, *, first: bool) -> None:
        """Let a hint that was sent wait again, before all others or behind them."""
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
    """What is owed to every other node, by node index."""

    def __init__(self, targets: list[int], bytes_max: int, count_max: int) -> None:
        self.by_node = {target: HintQueue() for target in targets}
        self._bytes_max = bytes_max
        self._count_max = count_max

    @property
    def total(self) -> int:
        """Hints to all nodes."""
        return sum(len(ledger) for ledger in self.by_node.values())

    @property
    def has_room(self) -> bool:
        """True unless there are `count_max` hints."""
        return self.total < self._count_max

    def enqueue(
        self, target: int, key: bytes, now_ms: int, version: Version = NO_VERSION, entry_bytes: int = 0
    ) -> EnqueueResult:
        """Note that `target` may lack what is under `key`: the entry with this version, or what this node holds."""
        ledger = self.by_node[target]
        held, sent = ledger.waiting.get(key), ledger.sent.get(key)
        if held is not None and held.version >= version:
            return EnqueueResult.DUPLICATE
        if version and sent is not None and sent.version >= version:
            return EnqueueResult.DUPLICATE
        size_bytes = len(key) + HINT_BYTES + entry_bytes
        is_known = held is not None or sent is not None
        if ledger.size_bytes + size_bytes - (held.size_bytes if held is not None else 0) > self._bytes_max or (
            not is_known and not self.has_room
        ):
            ledger.dropped += 1
            return EnqueueResult.FULL
        since_ms = now_ms
        if held is not None:
            since_ms = held.since_ms
            ledger.size_bytes -= held.size_bytes
        ledger.waiting[key] = Hint(since_ms, size_bytes, version)
        ledger.size_bytes += size_bytes
        return EnqueueResult.DUPLICATE if sent is not None and not version else EnqueueResult.NEW

    def restore(self, target: int, key: bytes, hint: Hint) -> None:
        """Take up a hint from its row, in the order of a scan."""
        ledger = self.by_node[target]
        ledger.waiting[key] = hint
        ledger.size_bytes += hint.size_bytes
