"""Send the eventual writes of a former replica to the keys' current replicas, before it drops its rows (R43).

A write with `w=1` may exist only on a node that has just stopped replicating its key. `streaming` therefore passes each
batch of rows here before it drops them. The current replicas are first asked which writes they already hold, and the
others are sent as hints until a majority has stored each.
"""

from __future__ import annotations

from collections import Counter
from typing import Final

from kvclient.wire.values import NO_BALLOT
from kvnode.core.fingerprint import split_fingerprints
from kvnode.core.marks import mark
from kvnode.core.model.record import Entry
from kvnode.core.quorum import Voters
from kvnode.server import messages as m
from kvnode.server.cluster.rpc import NEXT_REPLY, Rpc, Steps, Waiting, sleep
from kvnode.server.cluster.view import View
from kvnode.server.rebalance.batches import Batch
from kvnode.server.repair.anti_entropy.transfer import REPLY_TIMEOUT_S
from kvnode.server.runtime import Clock

CHECK_S: Final = 1.0
"""How long a former replica waits for the current replicas to say which of its eventual writes they already have.

Without their replies, it sends them all of those writes.
"""
_RETRY_S: Final = 0.25


class Handover:
    """Hands over the eventual writes in the rows that this node is about to drop."""

    def __init__(self, view: View, clock: Clock) -> None:
        self._view = view
        self._clock = clock

    def send(self, rpc: Rpc, number: int, start: bytes, batch: Batch) -> Steps:
        """Send a batch's eventual writes to their current replicas, retrying until a majority has stored each write.

        Stops early if this node's ring is no longer ring `number`.
        """
        for entries in self._by_owners(batch):
            for key in (yield from self._find_held(rpc, start, batch, entries)):
                del entries[key]
            for some in _in_messages(entries):
                left = some
                while left and self._view.membership.number == number:
                    left = yield from self._return_entries(rpc, left)
                    if left:
                        yield from sleep(_RETRY_S)

    def _find_held(self, rpc: Rpc, start: bytes, batch: Batch, entries: dict[bytes, Entry]) -> Waiting[list[bytes]]:
        """Return the keys of the eventual writes in `entries` that need not be handed over to their replicas (R143).

        A write need not be handed over if a majority of its replicas report the same state of the key as this node.
        """
        placement = rpc.place(next(iter(entries)))
        asked = placement.others
        majority = len(placement.owners) // 2 + 1
        digest = batch.summarize().digest
        if placement.voters.joining or len(asked) < majority:
            return []
        rpc.send(asked, self._clock.monotonic_s() + CHECK_S, m.CheckRows, [], start, digest)
        whole = 0
        holders = Counter[bytes]()
        for _ in asked:
            _, reply = yield NEXT_REPLY
            if isinstance(reply, m.Digest) and reply.digest == digest:
                whole += 1
            elif isinstance(reply, m.Digest):
                holders.update(split_fingerprints(reply.digest))
            if whole >= majority:
                mark("handover-not-needed")
                return list(entries)
        return [key for key in entries if whole + holders[batch.fingerprints[key]] >= majority]

    def _by_owners(self, batch: Batch) -> list[dict[bytes, Entry]]:
        """Return the overlay entries (eventual writes) in `batch`, grouped by replica set."""
        found: dict[Voters, dict[bytes, Entry]] = {}
        for key, key_state in batch.states.items():
            if key_state.overlay:
                found.setdefault(self._view.of_key(key).voters, {})[key] = key_state.overlay
        return list(found.values())

    def _return_entries(self, rpc: Rpc, entries: dict[bytes, Entry]) -> Waiting[dict[bytes, Entry]]:
        """Send eventual writes to their replicas, and return the writes that a majority has not stored.

        This node is a former replica, and may hold the only copy of these writes.
        """
        placement = rpc.place(next(iter(entries)))
        majority = len(placement.owners) // 2 + 1
        fields = [field for key, entry in entries.items() for field in (key, NO_BALLOT, b"", b"", entry)]
        rpc.send(placement.owners, self._clock.monotonic_s() + REPLY_TIMEOUT_S, m.Hints, fields, m.UNKNOWN_REMOVALS)
        stored = dict.fromkeys(entries, 0)
        for _ in placement.owners:
            index, reply = yield NEXT_REPLY
            if isinstance(reply, m.HintsReply):
                for key, outcome in zip(entries, reply.outcomes, strict=False):
                    stored[key] |= (outcome != m.HINT_LATER) << index
            if all(placement.voters.includes_at_least(nodes, majority) for nodes in stored.values()):
                return {}
        return {
            key: entries[key]
            for key, nodes in stored.items()
            if not placement.voters.includes_at_least(nodes, majority)
        }


def _in_messages(entries: dict[bytes, Entry]) -> list[dict[bytes, Entry]]:
    """Divide eventual writes into parts that fit a `Hints` message."""
    items = list(entries.items())
    return [dict(items[at : at + m.HINTS_MAX]) for at in range(0, len(items), m.HINTS_MAX)]
