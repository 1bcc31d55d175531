"""The order in which an old replica streams its partitions to each node during a membership change (R42, R143).

The order affects only the cost of the change. Each old replica starts with the partitions in whose preference list it
is earliest, so that the senders share the work.

A partition goes to its new replicas first, and then to the replicas that already had it. The rows that were read for
the new replicas then also supply the digests for the others. This causes no delay, because the change cannot end
without the new replicas.
"""

from __future__ import annotations

from collections import defaultdict, deque
from typing import Final

from kvnode.server.cluster.view import View

STREAMS_PER_NODE: Final = 8
"""Partitions streamed concurrently to each new replica, or cleaned up concurrently, to hide the round trips."""


class StreamOrder:
    """The partitions that this node has yet to stream in the current ring."""

    def __init__(self, view: View) -> None:
        self.ready: defaultdict[int, deque[int]] = defaultdict(deque)
        """For each receiving node, the partitions that may be streamed to it next."""
        self.streams: defaultdict[int, int] = defaultdict(int)
        """By node, the number of running streams."""
        self._empty: dict[int, int] = {}
        """For each partition, the bitmask of its new replicas that have not been sent it yet.

        The other replicas wait for them.
        """
        self._staying: dict[int, list[int]] = {}
        sent = [
            (view.preference[partition].index(view.local), partition, voters)
            for partition in range(view.partitions)
            if (voters := [it.voters for it in view.placements(partition) if it.voters.members & view.local_bit])
        ]
        for _, partition, voters in sorted(sent):
            receivers = [index for index in view.others if any(it.joining >> index & 1 for it in voters)]
            empty = [index for index in receivers if any(it.joining_only >> index & 1 for it in voters)]
            if empty:
                self._empty[partition] = sum(1 << index for index in empty)
                self._staying[partition] = [index for index in receivers if index not in empty]
            for index in empty or receivers:
                self.ready[index].append(partition)

    def release(self, partition: int, index: int) -> list[int]:
        """Record that streaming `partition` to its new replica `index` has finished or been postponed.

        New replicas go first. Once none is left, queue the partition for its other replicas, and return their indexes.
        """
        if left := self._empty.pop(partition, 0) & ~(1 << index):
            self._empty[partition] = left
            return []
        staying = self._staying.pop(partition, [])
        for other in staying:
            self.ready[other].appendleft(partition)  # the sooner it follows, the fewer writes make its digests differ
        return staying
