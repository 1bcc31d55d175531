"""Count the batches of strong requests in a run, and what happened to their keys (R97).

The counts show whether a campaign exercised the batch path, including its failures.
"""

from __future__ import annotations

from collections import Counter
from typing import Any

from kvnode.server import messages as m
from kvnode.server.cluster.batching import Batch, KeyRpc
from kvnode.server.cluster.no_reply import EXPIRED, LOST, UNSENT
from kvnode.testing.simulation.world import SimHost

MANY = 4
"""Number of keys from which a batch counts as large."""


def count_batches(host: SimHost, counts: Counter[str]) -> None:
    """Add the batches of the node process that has just started on `host` to `counts`, from now on."""
    if not host.is_up:
        return
    batcher, strong = host.node.rpcs.batcher, host.node.strong
    transmit, on_reply = batcher._transmit, strong.on_reply
    tickets: dict[KeyRpc, int] = {}

    def counting_transmit(batch: Batch, unsent: Any) -> None:
        if len(batch.items) > 1 and batch.kind.many is not None:
            counts.update(batches=1, keys=len(batch.items), large=int(len(batch.items) >= MANY))
            tickets.update(zip(batch.rpcs, batch.tickets, strict=True))
        transmit(batch, unsent)

    def counting_reply(queue: Any, index: int, reply: Any) -> None:
        if tickets.get(queue) == queue.ticket and (label := _label(reply)):
            counts[label] += 1
        on_reply(queue, index, reply)

    batcher._transmit = counting_transmit  # type: ignore[method-assign]
    strong.on_reply = counting_reply  # type: ignore[method-assign]


def _label(reply: Any) -> str:
    if isinstance(reply, m.Nack | m.UnseenOverlay):
        return "conflicts"
    if isinstance(reply, m.Refused):
        return "refused"
    return "timed_out" if reply is EXPIRED else "lost" if reply is LOST or reply is UNSENT else ""


def describe_batches(counts: Counter[str]) -> str:
    """Return the line of a campaign's report for `counts`."""
    return (
        f"{counts['batches']} batches ({counts['large']} with {MANY} or more keys) held {counts['keys']} requests: "
        f"{counts['conflicts']} conflicted, {counts['timed_out']} timed out, {counts['refused']} were refused, "
        f"{counts['lost']} were lost"
    )
