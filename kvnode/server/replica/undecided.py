"""Tracks the Paxos proposals that this replica has accepted but does not know to be chosen.

A proposal that stays undecided can then be found and resolved quickly.
"""

from __future__ import annotations

from itertools import islice
from math import inf

from kvnode.core.model.row_key import prefix_of


class Undecided:
    """The keys with a proposal that this node has accepted but does not know to be chosen.

    Maps each row key to the time of its latest Accept, in insertion order. Tracking costs one dictionary operation per
    Accept and one per commit. Once `keys_max` keys are tracked, only the partition of a further proposal is noted, so
    that a background scan of its rows can find the proposal.
    """

    __slots__ = ("_keys_max", "_since_s", "now_s", "overflowed", "untracked")

    def __init__(self, keys_max: int) -> None:
        self._keys_max = keys_max
        self._since_s: dict[bytes, float] = {}
        self.now_s = 0.0
        """The monotonic clock as of the last tick. It is precise enough, and saves a clock read per request."""
        self.overflowed = 0
        """Number of accepted proposals that were not tracked because the table was full."""
        self.untracked: dict[bytes, bytes] = {}
        """For the prefix of each partition that has untracked proposals, the key that was accepted last."""

    def __len__(self) -> int:
        return len(self._since_s)

    def __contains__(self, key: bytes) -> bool:
        """Return whether the key has a recently accepted proposal.

        Keys added as already overdue (`hurry`) do not count.
        """
        return self._since_s.get(key, -inf) > -inf

    def note(self, key: bytes) -> None:
        """Record that a proposal for `key` was accepted."""
        if len(self._since_s) < self._keys_max:
            self._since_s[key] = self.now_s
        else:
            self.overflowed += 1
            self.untracked[prefix_of(key)] = key

    def leave(self, key: bytes) -> None:
        """Leave the proposal of `key` to a scan of its partition."""
        self.untracked.setdefault(prefix_of(key), key)

    def hurry(self, key: bytes) -> None:
        """Track `key` as already overdue, so that its undecided proposal is resolved now.

        Use this when other work waits for the proposal. Does nothing if the key is already tracked.
        """
        if key in self._since_s:
            return
        if len(self._since_s) < self._keys_max:
            self._since_s[key] = -inf
        else:
            self.leave(key)

    def forget(self, key: bytes) -> None:
        """Stop tracking `key`, because its proposal is decided."""
        if key in self._since_s:
            del self._since_s[key]

    def oldest(self, before_s: float, count: int) -> list[bytes]:
        """Return the keys whose proposals were accepted before the time `before_s`, and stop tracking them.

        Only the first `count` tracked keys are examined.
        """
        if not self._since_s:
            return []
        first = list(islice(self._since_s.items(), count))
        old = [key for key, since_s in first if since_s < before_s]
        for key in old:
            del self._since_s[key]
        return old
