"""The order in which an old replica streams its partitions to each node during a membership change (R42, R143).

The order affects only the cost of the change. Each old replica sorts the partitions by its own position in their
preference lists, so that the senders share the work.

A partition goes to its new replicas first, and then to the replicas that already had it. The existing replicas mostly
need only digests, which the sender computes while it reads the rows for the new replicas. This order hardly delays the
change, because the change must wait for the new replicas anyway.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from typing import Final

from kvnode.core.quorum import Voters
from kvnode.server.cluster.view import View

STREAMS_PER_NODE: Final = 8
"""Number of partitions that are streamed concurrently to each new replica, to hide network latency.

The cleanup after a membership change uses the same concurrency.
"""


class StreamOrder:
    """The partitions that this node has yet to stream in the current ring."""

    def __init__(self, view: View) -> None:
        self.ready: defaultdict[int, deque[int]] = defaultdict(deque)
        """For each receiving node, the partitions that may be streamed to it next."""
        self.streams: defaultdict[int, int] = defaultdict(int)
        """Maps each receiving node's index to the number of streams that are running to it."""
        self.unsent: Counter[int] = Counter()
        """For each receiving node, the number of partitions that it has not got yet."""
        self.batches = 0
        """The number of batches that have been streamed, without repetitions."""
        self._reached: dict[tuple[int, int], bytes] = {}
        """The start of the furthest batch that has been streamed, by partition and receiver."""
        self._new_replicas: dict[int, int] = {}
        """Maps each partition to the bitmask of the new replicas to which it must still be streamed.

        The partition is streamed to its existing replicas only after those.
        """
        self._existing_replicas: dict[int, list[int]] = {}
        """Maps each such partition to the replicas that already have it, and whose streams wait."""
        own = [partition for partition in range(view.partitions) if _own_voters(view, partition)]
        for partition in sorted(own, key=lambda partition: view.preference[partition].index(view.local)):
            self._plan(view, partition)

    def _plan(self, view: View, partition: int) -> None:
        voters = _own_voters(view, partition)
        receivers = [index for index in view.others if any(each.joining >> index & 1 for each in voters)]
        self.unsent.update(receivers)
        new = [index for index in receivers if any(each.joining_only >> index & 1 for each in voters)]
        if new:
            self._new_replicas[partition] = sum(1 << index for index in new)
            self._existing_replicas[partition] = [index for index in receivers if index not in new]
        for index in new or receivers:
            self.ready[index].append(partition)

    def note_batch(self, partition: int, index: int, start: bytes) -> None:
        """Record that node `index` has the batch of `partition` that begins at the row key `start`."""
        if start > self._reached.get((partition, index), b""):
            self._reached[partition, index] = start
            self.batches += 1

    def release(self, partition: int, index: int) -> list[int]:
        """Record that the stream of `partition` to the new replica `index` has finished or been postponed.

        Once no new replica is waiting for the partition, it is queued for streaming to its existing replicas. Returns
        the indexes of the replicas for which this call queued it, which may be none.
        """
        if left := self._new_replicas.pop(partition, 0) & ~(1 << index):
            self._new_replicas[partition] = left
            return []
        staying = self._existing_replicas.pop(partition, [])
        for other in staying:
            self.ready[other].appendleft(partition)  # the sooner it follows, the fewer writes make its digests differ
        return staying


def _own_voters(view: View, partition: int) -> list[Voters]:
    """Return the replica sets of a partition's stores that include this node in the old ring."""
    return [each.voters for each in view.placements(partition) if each.voters.members & view.local_bit]
