"""Accept inbound connections, validate their HELLO, enforce connection limits, and shut down in stages.

The handler decides which peers are admitted (`Handler.admit`, R1) and handles the messages of nodes. The requests of
clients go to a `ClientQueue`.

`connection_slots` limits the number of clients. Up to `handshakes_max` further connections may be in their handshake or
closing. Beyond that the oldest is dropped, so that silent connections cannot lock others out.
"""

from __future__ import annotations

import asyncio
import errno
import logging
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Final, Protocol, cast

from kvclient.wire import codes
from kvclient.wire.frames import client_frame_bytes_max
from kvclient.wire.handshake import (
    FROM_NODE,
    MIN_RELEASE,
    PROTOCOL_VERSION,
    Greeting,
    HelloFields,
    WelcomeFields,
    is_too_old,
    missing,
)
from kvnode.config import Limits
from kvnode.server.messages import (
    HeartbeatReply,
    Message,
    MessageError,
    Pong,
    Welcome,
    short_repr,
)
from kvnode.server.net.buffer_budget import BufferBudget
from kvnode.server.net.connection import Handler, Refusal, SocketLink
from kvnode.server.net.connection_slots import ConnectionSlots
from kvnode.server.net.timeouts import LinkTicker
from kvnode.server.runtime import Runtime

_NO_SILENCE_LIMIT: Final = 0.0
"""A client may be idle for any time, unlike a node, which sends heartbeats."""
_LOG_PERIOD_S: Final = 1.0

_log = logging.getLogger(__name__)


class AddressError(Exception):
    """The node cannot listen on an address. The message gives the cause and the remedy."""


class ClientQueue(Protocol):
    """The scheduler that receives the requests of all clients, and decides when each is handled."""

    def may_read(self, link: SocketLink, data: bytes) -> bool:
        """Return whether `data` may be decoded now. If not, the queue passes it to `link.receive` later."""

    def take(self, link: SocketLink, batch: list[Any]) -> None:
        """Handle or queue the requests of one frame. Raises MessageError for malformed content."""

    def on_writable(self, link: SocketLink) -> None:
        """Resume handling a client's requests, because its link can take more replies again."""

    def forget(self, link: SocketLink) -> None:
        """Drop the queued requests of a link that has ended."""


class Listener:
    """Accepts links on one address.

    To shut down, call `stop_accepting`, let the node finish its requests in flight, then call `drain` and `close`.
    """

    def __init__(
        self,
        host: str,
        port: int,
        handler: Handler,
        queue: ClientQueue,
        limits: Limits,
        runtime: Runtime,
        wrap: Callable[[SocketLink], asyncio.Protocol],
        on_tls_failure: Callable[[SocketLink], None],
    ) -> None:
        """Create a listener.

        `wrap` returns the protocol, such as TLS, to put between a link and its transport. `on_tls_failure` is called
        with a link that failed at the TLS level before the handler could authenticate it.
        """
        self.host = host
        self.port = port
        self._wrap = wrap
        self._on_tls_failure = on_tls_failure
        self._handler = handler
        self._limits = limits
        self._runtime = runtime
        shortest_s = min(limits.handshake_timeout_s, limits.frame_timeout_s, limits.link_silence_s)
        self._ticker = LinkTicker(runtime, min(1.0, shortest_s / 4), self._on_tick)
        self._queue = queue
        self._buffers = BufferBudget(limits.clients_bytes_max)
        self.slots = ConnectionSlots(limits)
        self._unadmitted: dict[SocketLink, None] = {}
        """The links that are in their handshake or closing, oldest first. They count against `handshakes_max`."""
        self.connections = 0
        """Number of admitted links, from both clients and nodes."""
        self._dropped = 0
        self._server: asyncio.Server | None = None
        self._logged_s = float("-inf")
        self._unlogged = 0

    @property
    def turned_away(self) -> int:
        """Number of connections that were rejected or evicted because of a connection limit."""
        return self._dropped + self.slots.turned_away

    @property
    def addresses(self) -> list[str]:
        """The IP addresses on which the listener is bound."""
        sockets = self._server.sockets if self._server else ()
        return [one.getsockname()[0] for one in sockets]

    @property
    def links(self) -> list[SocketLink]:
        """The open, admitted links of clients and nodes."""
        return [link for link in self._ticker.links if link.is_admitted and link.is_open]

    @property
    def clients(self) -> list[SocketLink]:
        """The open, admitted links of clients."""
        return [link for link in self.links if link.kind == "client"]

    async def start(self) -> None:
        """Start listening. With port 0, the system chooses a port and `port` is updated. Raises AddressError."""
        loop = asyncio.get_running_loop()
        try:
            # The loop accepts the whole backlog before any connection can be rejected, so it must fit the handshake
            # limit.
            self._server = await loop.create_server(
                lambda: self._wrap(SocketLink(self, self._limits)),
                self.host,
                self.port,
                backlog=self._limits.handshakes_max,
            )
        except (OSError, OverflowError, UnicodeError) as error:
            address = f"{self.host or '*'}:{self.port}"
            raise AddressError(f"cannot listen on {address}: {_describe_bind_error(error)}") from error
        self.port = self._server.sockets[0].getsockname()[1]
        _log.info("listening on %s, port %d", ", ".join(self.addresses), self.port)
        self._ticker.start()

    def stop_accepting(self) -> None:
        """Stop accepting connections. Established connections stay open."""
        if self._server is not None:
            self._server.close()
            self._server = None

    async def drain(self) -> bool:
        """Wait up to `drain_timeout_s` until all replies are written to their sockets, and return whether they were."""
        links = self._ticker.links
        return await self._ticker.until(
            lambda: not any(link.is_open and link.unsent_bytes for link in links), self._limits.drain_timeout_s
        )

    async def close(self) -> None:
        """Send GOODBYE on every link and disconnect."""
        self.stop_accepting()
        for link in self.clients:
            # DRAINED lets the client resend unanswered requests elsewhere, even non-idempotent ones
            if not link.requests:
                link.close(codes.DRAINED, "the node is shutting down")
        await self._ticker.close(codes.SHUTDOWN, "the node is shutting down")

    # -- link callbacks

    def on_connected(self, link: SocketLink) -> None:
        """Track a new connection. If too many are in their handshake, drop the oldest."""
        self._ticker.links[link] = self._unadmitted[link] = None
        if len(self._unadmitted) > self._limits.handshakes_max:
            oldest = next(iter(self._unadmitted))
            del self._unadmitted[oldest]
            self._dropped += oldest.is_open
            oldest.abort(codes.OVERLOADED, "too many pending handshakes; dropped the oldest")

    def on_greeting(self, link: SocketLink, fields: Greeting) -> None:
        """Validate the format of a HELLO and pass it to the handler."""
        hello = cast(HelloFields, fields)
        check_greeting("HELLO", hello, ("cluster", "role"), is_node=hello.get("role") == "node")
        link.kind = hello["role"]
        link.greeting = hello
        self._handler.admit(link, hello, partial(self._finish_handshake, link))

    def reply_to_ping(self, link: SocketLink, sent_ns: int) -> Message:
        """Return the reply to a PING.

        Another node gets this machine's raw clock, for measuring clock offsets (R4), and this node's epoch and load. A
        client gets the time that the nodes have agreed on (R24).
        """
        clock = self._runtime.clock
        if link.kind == "node":
            return HeartbeatReply(sent_ns, clock.machine_ms(), *self._handler.heartbeat_fields())
        return Pong(sent_ns, clock.wall_ms())

    def on_heartbeat_reply(self, link: SocketLink, reply: HeartbeatReply) -> None:
        """Do nothing, because only the dialling side sends heartbeats."""

    def may_read(self, link: SocketLink, data: bytes) -> bool:
        """Return whether `data` may be decoded now. Only client traffic goes through the fair queue."""
        return link.kind != "client" or self._queue.may_read(link, data)

    def on_buffered(self, link: SocketLink) -> None:
        """Count a client's buffered bytes against the shared limit."""
        if link.kind == "client":
            self._buffers.update(link)

    def on_writable(self, link: SocketLink) -> None:
        """Resume the queued requests of a client whose link is writable again."""
        self._queue.on_writable(link)

    def on_ended(self, link: SocketLink) -> None:
        """Release an admitted link's resources and notify the handler, or log why a link was never admitted."""
        if not link.is_admitted:
            if link.code == codes.TLS_FAILED and not link.closed_by_peer:
                self._on_tls_failure(link)
            if not link.closed_by_peer and link.code != codes.CONNECTION_LOST:
                self._log(f"rejected a connection: {link.code}: {link.reason}")
            return
        self.connections -= 1
        if link in self._ticker.links:
            self._unadmitted[link] = None
        if link.kind == "client":
            self.slots.release(link)
            self._queue.forget(link)
            self._buffers.update(link)
        if link.code == codes.PROTOCOL_ERROR:
            self._log(f"closed a {link.kind} connection: {link.reason}")
        self._handler.on_lost(link)

    def on_disconnected(self, link: SocketLink) -> None:
        """Stop tracking a link whose socket is closed."""
        self._ticker.links.pop(link, None)
        self._unadmitted.pop(link, None)

    # -- internals

    def _on_tick(self) -> None:
        self._buffers.update_all([link for link in self._ticker.links if link.kind == "client" and not link.is_dormant])
        self.slots.tick()

    def _finish_handshake(self, link: SocketLink, result: WelcomeFields | Refusal) -> None:
        if not link.is_open or link.is_admitted:
            return
        if isinstance(result, Refusal):
            link.close(result.code, result.text)
            return
        limits = self._limits
        if link.kind == "client" and (why_not := self.slots.try_admit(link)):
            link.close(codes.OVERLOADED, why_not)
            return
        self.connections += 1
        del self._unadmitted[link]
        if link.kind == "client":
            link.admit("client", client_frame_bytes_max(limits.value_bytes_max), self._queue.take, _NO_SILENCE_LIMIT)
        else:
            # The dialling side sends a PING every heartbeat_s.
            silence_s_max = max(limits.link_silence_s, 3 * limits.heartbeat_s)
            link.admit("node", limits.frame_bytes_max, self._handler.on_batch, silence_s_max)
        link.send(Welcome(result))

    def _log(self, text: str) -> None:
        now_s = self._runtime.clock.monotonic_s()
        if now_s - self._logged_s < _LOG_PERIOD_S:
            self._unlogged += 1
            return
        more = f" (and {self._unlogged} more since the last such line)" if self._unlogged else ""
        _log.warning("%s%s", text, more)
        self._logged_s = now_s
        self._unlogged = 0


def _describe_bind_error(error: Exception) -> str:
    if isinstance(error, OSError) and error.errno == errno.EADDRINUSE:
        return "the address is in use by another process; stop that, or give the node another port"
    return f"{getattr(error, 'strerror', None) or error}; give the node another host and port"


def check_greeting(kind: str, fields: Greeting, required: Iterable[str], *, is_node: bool) -> None:
    """Raise MessageError unless a HELLO or WELCOME has a supported version (R137) and the `required` fields.

    The link then ends with PROTOCOL_ERROR. IDENTITY_REJECTED would let one upgraded node stop all the others.
    """
    if "protocol" not in fields:
        raise MessageError(f"{kind} lacks the field 'protocol'")
    if (protocol := fields["protocol"]) != PROTOCOL_VERSION:
        raise MessageError(
            f"the peer uses protocol {protocol}, this node uses {PROTOCOL_VERSION}; run compatible versions on both"
        )
    if is_too_old(fields):
        raise MessageError(
            f"node {short_repr(fields.get('name'))} runs a release before {MIN_RELEASE}, so it cannot share a cluster"
            " with the upgraded nodes; stop all nodes and upgrade them together (docs/how-to/upgrade.md)"
            if is_node
            else f"the client is of a release before {MIN_RELEASE}, which the nodes no longer serve; upgrade kvclient"
        )
    if name := missing(fields, (*required, *(FROM_NODE if is_node else ()))):
        raise MessageError(f"{kind} lacks the field {name!r}")
    if is_node and not fields["host"].isprintable():
        raise MessageError(f"{kind} has host = {short_repr(fields['host'])}, which is not a valid address")
