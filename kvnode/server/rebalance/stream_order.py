"""The order in which an old replica streams its partitions to each node of a joint ring (R42, R143).

The order affects only the cost of a change:

- Each old replica starts with the partitions in which it is preferred, so that the senders share the records.
- A partition goes to its *empty* replicas, which are new to it, before it goes to the replicas that stay. The read that
  supplies the records then also supplies the digests for the others. A change cannot end without the empty replicas, so
  this does not delay it.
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
        """For each partition, the bitmask of its new replicas, to which it is streamed before the other replicas."""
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
        """Stop making a partition's other replicas wait until it is streamed to the new replica `index`.

        Return the nodes to which the partition may now be streamed.
        """
        if left := self._empty.pop(partition, 0) & ~(1 << index):
            self._empty[partition] = left
            return []
        staying = self._staying.pop(partition, [])
        for other in staying:
            self.ready[other].appendleft(partition)  # the sooner it follows, the fewer writes make its digests differ
        return staying
