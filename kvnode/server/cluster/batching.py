"""Request batching: the requests of many keys to one node share one message and one reply (R97).

A `KeyRpc` sends a request for its key and receives each node's reply through a callback. `Batcher` collects the
requests by node, kind and epoch, and sends them when the frame or timer that caused them has been handled:

    batcher.hold()
    batcher.send(rpc, owners, ACCEPTS, (key, ballot, ...), size_bytes)      # for each key
    batcher.release()                                                       # one message for each node

Without `hold`, the requests are sent in the next event-loop iteration.

The receiver handles each item as if it were a message of its own. One `BatchReply` acknowledges all items that
succeeded. An item that needs another answer, such as a rejection, gets a separate message, whose request number
identifies the item (`item_number`). A batch of just one Accept is sent as a plain Accept, which is cheaper. Batches and
their items have negative request numbers, and `Rpc` uses positive ones.

Invariants:
- Each addressed node produces at most one event for a request: its reply, or a `NoReply`. Replies to an earlier request
  of the same RPC are dropped.
- No callback runs during `send`.
- Each key counts its own replies, so a slow node delays no key that has a quorum without it.

A batch holds at most `BATCH_ITEMS_MAX` items and `BATCH_BYTES_MAX` bytes; a larger item is sent alone. A batch is
forgotten within one tick after the last of its RPCs has stopped waiting for it. Deadlines are the concern of the
RPC's owner.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from kvnode.server import messages as m
from kvnode.server.cluster.error_boundary import ErrorBoundary
from kvnode.server.cluster.event_clock import EventClock
from kvnode.server.cluster.no_reply import LOST, UNSENT, NoReply
from kvnode.server.cluster.peers import Link, Peers
from kvnode.server.cluster.validation import CHECKS
from kvnode.server.runtime import Runtime

BATCH_BYTES_MAX: Final = 64 * 1024
"""Payload limit of one batch. Beyond this size the cost of a message is negligible beside that of its bytes."""
_ITEMS_MAX: Final[int] = m.BATCH_ITEMS_MAX
_SLOT_BITS: Final = 8
"""A batch and its items take `2 ** _SLOT_BITS` consecutive request numbers."""
_SLOT_MASK: Final = 255
assert _ITEMS_MAX <= _SLOT_MASK, "each item needs a request number within the slot of its batch"

Item = tuple[bytes, ...]
"""One entry of a batch of prepares, accepts or reads: the key, followed by that request's other fields."""


class RequestKind:
    """Builds the message for one kind of request, either for a single key or for a batch of keys.

    `one(number, epoch, item)` builds the single form, and `many(number, epoch, items)` the batch form. Either is None
    if the request lacks that form.
    """

    def __init__(
        self, one: Callable[[int, int, Any], m.Message] | None, many: Callable[[int, int, Any], m.Message] | None
    ) -> None:
        self.one = one
        self.many = many


class KeyRpc:
    """Base class of an RPC about one key. Its requests may be batched with the requests for other keys.

    A subclass handles the replies.
    """

    __slots__ = ("epoch", "pending", "reached", "ticket")

    def __init__(self, epoch: int) -> None:
        self.epoch = epoch
        """The membership epoch that each request carries. A node in another epoch rejects the request (R40)."""
        self.pending = 0
        """Bitmask of the nodes whose replies are outstanding."""
        self.reached = 0
        """Bitmask of the nodes that may receive the current request. A node is removed if sending to it fails."""
        self.ticket = 0
        """A counter that identifies the current request, so that replies to earlier ones can be dropped."""

    def end(self) -> None:
        """End the current request, so that further replies to it are dropped."""
        self.ticket += 1
        self.pending = self.reached = 0

    def on_reply(self, index: int, reply: m.Message | NoReply) -> None:
        """Handle the reply of node `index`, or the reason why there is none."""
        raise NotImplementedError

    def on_ack(self, index: int, ack: bytes) -> None:
        """Handle node `index`'s acknowledgement of this request, which arrived in a `BatchReply`."""
        raise NotImplementedError

    def on_internal_error(self) -> None:
        """Abandon the exchange and report a failure to its client, because a reply handler has raised an exception."""
        raise NotImplementedError


class Batch:
    """The requests of one kind that are sent to one node together."""

    __slots__ = ("earlier", "epoch", "index", "items", "kind", "left", "link", "rpcs", "size_bytes", "tickets")

    def __init__(self, index: int, kind: RequestKind, epoch: int, earlier: Batch | None) -> None:
        self.index = index
        self.kind = kind
        self.epoch = epoch
        self.earlier = earlier
        """The previous unsent batch for the same node."""
        self.items: list[Item] = []
        self.rpcs: list[KeyRpc] = []
        self.tickets: list[int] = []
        """The request id (`KeyRpc.ticket`) of each item. It becomes -1 once the item is answered or has failed."""
        self.size_bytes = 0
        self.left = 0
        """Number of items that have neither been answered nor failed."""
        self.link: Link | None = None

    def take(self, position: int) -> KeyRpc | None:
        """Mark the item at `position` as finished, and return its RPC, or None if the RPC no longer waits for it."""
        ticket = self.tickets[position]
        if ticket < 0:
            return None
        self.tickets[position] = -1
        self.left -= 1
        rpc = self.rpcs[position]
        if rpc.ticket != ticket:
            return None  # the RPC has moved on, and would count this reply as a vote for its next request (R97)
        rpc.pending &= ~(1 << self.index)
        return rpc

    def is_awaited(self) -> bool:
        """Return whether any RPC still waits for the reply to its item in this batch."""
        return any(rpc.ticket == ticket for rpc, ticket in zip(self.rpcs, self.tickets, strict=True))


class Batcher(EventClock):
    """Groups the requests of `KeyRpc` objects into batches, and routes the replies back."""

    def __init__(
        self, peers: Peers, errors: ErrorBoundary, runtime: Runtime, on_rpc_reply: Callable[[Link, m.BatchReply], None]
    ) -> None:
        """Create the batcher.

        `on_rpc_reply` receives each `BatchReply` with a positive request number. Such a reply answers a batch that an
        `Rpc` sent directly, not through this batcher.
        """
        EventClock.__init__(self, runtime.clock)
        self._on_rpc_reply = on_rpc_reply
        self._peers = peers
        self._errors = errors
        self._timers = runtime.timers
        self._unsent: list[Batch] = []
        self._filling: list[Batch | None] = []
        """The latest unsent batch for each node, by index."""
        self._open: dict[int, Batch] = {}
        self._last = 0
        self.flushes = 0
        """Number of times that the collected requests were sent.

        Requests that are queued while it has the same value are sent together.
        """
        self.is_stopped = False
        self.protocol_error: m.MessageError | None = None
        """Set by an RPC while it handles a malformed reply. The link that delivered the reply is then closed."""

    # -- sending

    def hold(self) -> None:
        """Collect requests until the matching `release`. Calls may be nested."""
        self._holds += 1
        self._now_ms = 0
        self._now_s = -1.0

    def release(self) -> None:
        """Undo one `hold`. The outermost call sends the collected requests."""
        assert self._holds > 0
        try:
            # The local replica can reply during the flush, and its reply can cause further requests.
            while self._holds == 1 and self._unsent:
                self._flush()
        finally:
            self._holds -= 1
            self._now_ms = 0
            self._now_s = -1.0

    def __enter__(self) -> None:
        self.hold()

    def __exit__(self, kind: object, error: object, traceback: object) -> None:
        self.release()

    def send(self, rpc: KeyRpc, nodes: tuple[int, ...], kind: RequestKind, item: Item, size_bytes: int) -> None:
        """End the current request of `rpc`, and queue a new one for `nodes`."""
        rpc.end()
        for index in nodes:
            self.add(rpc, index, kind, item, size_bytes)

    def add(self, rpc: KeyRpc, index: int, kind: RequestKind, item: Item, size_bytes: int) -> None:
        """Queue the current request of `rpc` for one more node. `size_bytes` is the approximate size of `item`."""
        while index >= len(self._filling):
            self._filling.append(None)
        batch = latest = self._filling[index]
        # A message has one epoch, and each request must carry the one in which its round began (R40).
        while batch is not None and (batch.kind is not kind or batch.epoch != rpc.epoch):
            batch = batch.earlier
        if batch is None or batch.left == _ITEMS_MAX or batch.size_bytes + size_bytes > BATCH_BYTES_MAX:
            if not self._holds and not self._unsent:
                self._timers.call_soon(self._flush_unheld)
            batch = self._filling[index] = Batch(index, kind, rpc.epoch, latest)
            self._unsent.append(batch)
        batch.items.append(item)
        batch.rpcs.append(rpc)
        batch.tickets.append(rpc.ticket)
        batch.size_bytes += size_bytes
        batch.left += 1
        rpc.pending |= 1 << index
        rpc.reached |= 1 << index

    def _flush_unheld(self) -> None:
        self.hold()
        self.release()

    def _flush(self) -> None:
        """Send the collected batches.

        The local node's batches are sent last, because the local replica may reply before the send returns.
        """
        batches, self._unsent = self._unsent, []
        self.flushes += 1
        local = self._peers.view.local
        unsent: list[tuple[Batch, int]] = []
        for batch in batches:
            batch.earlier = self._filling[batch.index] = None
        for batch in batches:
            if batch.index != local:
                self._transmit(batch, unsent)
        for batch in batches:
            if batch.index == local:
                self._transmit(batch, unsent)
        for batch, position in unsent:
            self._deliver(batch, position, UNSENT)

    def _transmit(self, batch: Batch, unsent: list[tuple[Batch, int]]) -> None:
        """Send a batch, and append its items to `unsent` if they could not be sent."""
        kind = batch.kind
        items = batch.items
        link = batch.link = self._peers.nodes[batch.index].link
        batch.items = []
        self._last += 1
        self._open[self._last] = batch
        number = -(self._last << _SLOT_BITS)
        one = kind.one
        many = kind.many
        if link is not None and many is not None and (one is None or len(items) > 1):
            if link.send(many(number, batch.epoch, items)):
                return
            link = None
        for position, item in enumerate(items):
            if link is None or one is None or not link.send(one(item_number(number, position), batch.epoch, item)):
                unsent.append((batch, position))
                # This node cannot have stored the request, which may prove that a write had no effect (R21).
                if batch.rpcs[position].ticket == batch.tickets[position]:
                    batch.rpcs[position].reached &= ~(1 << batch.index)

    def redirect(self, rpc: KeyRpc, other: KeyRpc) -> None:
        """Deliver the outstanding replies to the sent requests of `rpc` to `other` instead."""
        for batch in self._open.values():
            for position, each in enumerate(batch.rpcs):
                if each is rpc and batch.tickets[position] == rpc.ticket:
                    batch.rpcs[position] = other
                    batch.tickets[position] = other.ticket
                    other.pending |= 1 << batch.index

    # -- receiving

    def on_batch_reply(self, link: Link, reply: m.BatchReply) -> None:
        """Deliver the acknowledgements of a batch. Raises MessageError if the reply is malformed."""
        slot = -reply.number >> _SLOT_BITS
        batch = self._open.get(slot)
        acks = reply.acks
        if batch is None or batch.index != link.index or self.is_stopped:
            if reply.number > 0:
                self._on_rpc_reply(link, reply)
            return
        if len(acks) != len(batch.rpcs):
            raise m.MessageError(f"BatchReply has {len(acks)} entries for a batch of {len(batch.rpcs)} requests")
        self.hold()
        try:
            for position in range(len(acks)):
                ack = acks[position]
                if ack is not None and (rpc := batch.take(position)) is not None:
                    try:
                        rpc.on_ack(batch.index, ack)
                    except Exception as error:
                        self._errors.take(error, rpc)
        finally:
            self._end_delivery(slot, batch)

    def on_reply(self, index: int, number: int, reply: m.Message) -> None:
        """Deliver node `index`'s reply to one request of a batch, or the node's rejection of the whole batch.

        `number` identifies the request or the batch. Raises MessageError if the reply is malformed.
        """
        slot = -number >> _SLOT_BITS
        position = (-number & _SLOT_MASK) - 1
        batch = self._open.get(slot)
        if batch is None or batch.index != index or position >= len(batch.rpcs):
            return
        check = CHECKS.get(type(reply))
        if check is not None:
            check(reply)
        self.hold()
        try:
            if position >= 0:
                self._deliver(batch, position, reply)
            elif isinstance(reply, m.Refused):
                # The number is that of the batch itself, for which only a rejection is a valid answer.
                self._deliver_all(batch, reply)
        finally:
            self._end_delivery(slot, batch)

    def _end_delivery(self, slot: int, batch: Batch) -> None:
        if not batch.left and slot in self._open:
            del self._open[slot]
        protocol_error, self.protocol_error = self.protocol_error, None
        self.release()
        if protocol_error is not None:
            raise protocol_error

    def _deliver(self, batch: Batch, position: int, reply: m.Message | NoReply) -> None:
        rpc = batch.take(position)
        if rpc is not None:
            self.notify(rpc, batch.index, reply)

    def _deliver_all(self, batch: Batch, reply: m.Message | NoReply) -> None:
        for position in range(len(batch.rpcs)):
            self._deliver(batch, position, reply)

    def notify(self, rpc: KeyRpc, index: int, reply: m.Message | NoReply) -> None:
        """Pass the reply of node `index`, or the reason why there is none, to `rpc`.

        If `rpc` raises an exception, normally only that RPC fails. The exception is re-raised if the node's state may
        be corrupt or a message was malformed.
        """
        if not self.is_stopped:
            try:
                rpc.on_reply(index, reply)
            except Exception as error:
                self._errors.take(error, rpc)

    def on_lost(self, index: int) -> None:
        """Handle a lost connection to node `index`: report LOST for each unanswered request that was sent on it."""
        link = self._peers.nodes[index].link
        self.hold()
        try:
            for batch in list(self._open.values()):
                # A batch that was sent on the node's new link can still be answered.
                if batch.index == index and batch.link is not link:
                    self._deliver_all(batch, LOST)
        finally:
            self.release()

    def tick(self) -> None:
        """Forget the batches that no RPC waits for, so that a silent node does not keep their values in memory."""
        for slot, batch in list(self._open.items()):
            if not batch.is_awaited():
                del self._open[slot]


def item_number(batch_number: int, position: int) -> int:
    """Return the request number of the item at `position` in a batch, for a reply to that item alone."""
    return batch_number - 1 - position
