"""Maintain one outbound link to every other node, with heartbeats, clock offset measurement and reconnection.

The handler checks the peer's identity (`PeerHandler.accept_welcome`, R1) and acts on clock offsets (R4).

Invariants:
- `links[i]` is set exactly between `on_peer_up(i)` and `on_peer_lost(i)`, and only after the peer's clock was measured
  on that link (R4).
- At most one connection per peer takes requests at any time.
- A measured clock offset is kept after its link ends. Samples are stored relative to the monotonic clock, so a jump of
  the local wall clock changes all offsets at once.

A link is authenticated by the certificates with which it was opened. When either side gets a new certificate, a
successor link is opened and replaces the old one once it is up (S7). The old link delivers outstanding replies until it
times out.

If most peers are silent at once, this node is probably the one that is partitioned. It then closes their links after
two heartbeats, so that its clients get an error early enough to try another node.

Reconnection uses exponential backoff with jitter, to avoid reconnect storms: the upper bound doubles from
`reconnect_min_s` to `reconnect_max_s`, and the first heartbeat reply on a link resets it.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import AsyncExitStack
from functools import partial
from statistics import median
from typing import Any, Final, NamedTuple, cast

from kvclient.net.addressing.happy_eyeballs import connect_to_any
from kvclient.net.addressing.resolver import ResolveError, resolve
from kvclient.wire import codes
from kvclient.wire.handshake import Greeting, WelcomeFields
from kvnode.config import Limits
from kvnode.server.messages import HeartbeatReply, Hello, Message, MessageError, Ping, Pong
from kvnode.server.net.connection import PeerHandler, SocketLink
from kvnode.server.net.listener import check_greeting
from kvnode.server.net.timeouts import LinkTicker
from kvnode.server.runtime import JUMP_MS, Runtime, TimerHandle

_SAMPLES: Final = 5
_EXACT_RTT_FRACTION: Final = 0.25
"""A clock sample is treated as exact if its round trip took at most this fraction of `max_offset_ms`."""
_RTT_S_MAX: Final = 60.0
"""Heartbeat replies with a longer round trip are ignored."""
_DOUBLINGS_MAX: Final = 20
_MS_MAX: Final = 1 << 47
"""Largest clock reading accepted from a peer: half the range of an HLC timestamp."""


class Outage(NamedTuple):
    """Where, since when and why a peer is unreachable."""

    address: str
    since_s: float
    """Monotonic time at which the link was lost, or at which this node started."""
    last_error: str
    """The error of the last connection attempt, or "" if no attempt has finished yet."""


class _Peer:
    """Connection state and clock samples for one peer."""

    __slots__ = (
        "asked_ns",
        "attempt",
        "certificate",
        "connection",
        "failures",
        "host",
        "index",
        "is_gone",
        "is_stale",
        "last_error",
        "latest_ms",
        "median_ms",
        "port",
        "rough_ms",
        "rtt_ms",
        "samples_ms",
        "since_s",
        "successor",
        "timer",
    )  # fmt: skip

    def __init__(self, index: int, host: str, port: int, since_s: float) -> None:
        self.index = index
        self.host = host
        self.port = port
        self.since_s = since_s
        self.is_gone = False
        """Whether the peer was removed and is no longer dialled."""
        self.failures = 0
        self.last_error = ""
        self.samples_ms: deque[float] = deque(maxlen=_SAMPLES)
        """Recent samples of the peer's wall clock minus the local monotonic clock."""
        self.latest_ms = 0.0
        """The latest sample of the peer's clock, exact or not."""
        self.asked_ns: int | None = None
        """When `measure_clock` sent its heartbeat, until the peer has answered that or a later one."""
        self.median_ms = 0.0
        """The median of the peer's recent clock samples (`samples_ms`). It is cached because every tick reads it."""
        self.rough_ms: deque[tuple[float, float]] = deque(maxlen=_SAMPLES)
        """Imprecise samples of the peer's clock, as (offset, error bound), from heartbeats with a long round trip.

        A precise sample clears them.
        """
        self.rtt_ms: float | None = None
        self.attempt: asyncio.Task[None] | None = None
        self.connection: SocketLink | None = None
        """The only active connection to the peer.

        An abandoned connection attempt can still succeed, typically after the process was paused. The late connection
        is closed and does not replace this one, because a replacement would trigger another reconnection.
        """
        self.timer: TimerHandle | None = None
        self.certificate: Mapping[str, Any] = {}
        """The certificate that the peer presented on its latest inbound connection."""
        self.is_stale = False
        """Whether certificates have changed since `connection` was opened."""
        self.successor: SocketLink | None = None
        """The link being opened to replace `connection`."""

    def add_sample(self, ahead_ms: float, rtt_ms: float, exact_rtt_ms_max: float) -> None:
        """Record that the peer's wall clock was `ahead_ms` ahead of the local monotonic clock."""
        if abs(ahead_ms - self.latest_ms) > JUMP_MS:  # the older samples would hide the jump for seconds (R260)
            self.samples_ms.clear()
            self.rough_ms.clear()
        self.latest_ms = ahead_ms
        if rtt_ms <= exact_rtt_ms_max:
            self.samples_ms.append(ahead_ms)
            self.median_ms = median(self.samples_ms)
            self.rough_ms.clear()
        else:  # a slow reply (pause, load or distance) may be off by half its round trip
            self.rough_ms.append((ahead_ms, rtt_ms / 2))


class Dialer:
    """Keeps a link to every node in `addresses`, which maps a node index to its host and port.

    `links[i]` is the link to node i, or None while it is down, and may be read at any time. A link that has just ended
    may still be listed; its `send` returns False.
    """

    def __init__(
        self,
        addresses: Mapping[int, tuple[str, int]],
        handler: PeerHandler,
        limits: Limits,
        runtime: Runtime,
        wrap: Callable[[SocketLink], asyncio.Protocol],
    ) -> None:
        """Create a dialer. `wrap` returns the protocol, such as TLS, to put between a link and its transport."""
        self._wrap = wrap
        self.links: list[SocketLink | None] = [None] * (1 + max(addresses, default=0))
        self.alternate_addresses: Mapping[int, tuple[str, int]] = {}
        """Alternative addresses by node index. Connection attempts alternate between these and the usual ones."""
        self._handler = handler
        self._limits = limits
        self._runtime = runtime
        self._peers = {
            index: _Peer(index, host, port, runtime.clock.monotonic_s()) for index, (host, port) in addresses.items()
        }
        self._ticker = LinkTicker(runtime, limits.heartbeat_s, self._heartbeat)
        self._retired: dict[SocketLink, Callable[[], None]] = {}
        """Links that were replaced, each with the callback to invoke when it ends."""
        self._cut_off_s = 2 * limits.heartbeat_s
        self._stack = AsyncExitStack()
        self._tasks: asyncio.TaskGroup
        self._is_started = self._is_closing = False

    async def start(self) -> None:
        """Start dialling every peer and return immediately. The calling task must also call `close`."""
        self._tasks = await self._stack.enter_async_context(asyncio.TaskGroup())
        self._ticker.start()
        self._is_started = True
        for peer in self._peers.values():
            self._dial(peer)

    def follow(self, addresses: Mapping[int, tuple[str, int]]) -> None:
        """Set the peers, by index: dial new ones, update changed addresses, and disconnect from all others."""
        self.links += [None] * (1 + max(addresses, default=0) - len(self.links))
        for index, (host, port) in addresses.items():
            peer = self._peers.get(index)
            if peer is None:
                peer = self._peers[index] = _Peer(index, host, port, self._runtime.clock.monotonic_s())
                if self._is_started:
                    self._dial(peer)
            else:
                self._move(peer, host, port)
        for index, peer in self._peers.items():
            if index not in addresses and not peer.is_gone:
                peer.is_gone = True
                if peer.connection is not None:
                    peer.connection.close(codes.PEER_LEFT, "the ring has changed and this link is no longer needed")

    def _move(self, peer: _Peer, host: str, port: int) -> None:
        """Update a peer's address, and dial it immediately if it is not connected."""
        if (peer.host, peer.port) != (host, port):
            peer.host = host
            peer.port = port
            peer.samples_ms.clear()
            peer.rough_ms.clear()
            if peer.connection is not None:
                peer.connection.close(codes.PEER_LEFT, "the node's address has changed")
        was_gone, peer.is_gone = peer.is_gone, False
        if peer.timer is not None:
            self.nudge(peer.index)
        elif was_gone and self._is_started and peer.connection is None and peer.attempt is None:
            self._dial(peer)

    async def close(self) -> None:
        """Send GOODBYE on every link and stop dialling."""
        self._is_closing = True
        for peer in self._peers.values():
            if peer.timer is not None:
                peer.timer.cancel()
            if peer.attempt is not None:
                peer.attempt.cancel()
        await self._ticker.close(codes.SHUTDOWN, "the node is shutting down")
        await self._stack.aclose()

    def offset_ms(self, index: int) -> tuple[int, int] | None:
        """Return the clock offset of node `index` as a tuple of (offset, error bound), or None if it is unmeasured.

        A positive offset means that the peer's clock is ahead. The offset is normally the median of the recent samples
        that had a short round trip. A later sample with a long round trip is used instead if it contradicts that
        median. The error of such a sample is at most half its round trip.
        """
        peer = self._peers[index]
        clock = self._runtime.clock
        ahead_ms = peer.median_ms
        error_ms = 0
        if peer.rough_ms:
            rough_ms, rough_error_ms = min(peer.rough_ms, key=lambda sample: sample[1])
            if not peer.samples_ms or abs(rough_ms - ahead_ms) > rough_error_ms:
                ahead_ms = rough_ms
                error_ms = math.ceil(rough_error_ms)
        elif not peer.samples_ms:
            return None
        return round(ahead_ms + clock.monotonic_s() * 1e3 - clock.wall_ms()), error_ms

    def measure_clock(self, index: int) -> None:
        """Send node `index` a heartbeat now, if it is connected, because a clock has jumped (R260)."""
        if index < len(self.links) and (link := self.links[index]) is not None:
            self._ping(link)
            self._peers[index].asked_ns = link.pinged_ns

    def awaits_clock(self, index: int) -> bool:
        """Return whether node `index` is connected, and has yet to answer `measure_clock`."""
        return index < len(self.links) and self.links[index] is not None and self._peers[index].asked_ns is not None

    def rtt_ms(self, index: int) -> float | None:
        """Return the latest round-trip time to node `index` in milliseconds, or None if it is unmeasured."""
        return self._peers[index].rtt_ms

    def delivered_ns(self, index: int, replied_ns: int) -> int:
        """Return a time up to which all messages sent to node `index` are known to have arrived.

        `replied_ns` is the send time of a PING that the node has just answered.
        """
        link = self.links[index]
        return replied_ns if link is None else link.delivered_ns(replied_ns)

    def outage(self, index: int) -> Outage | None:
        """Return why node `index` is unreachable, or None if its link is up."""
        if self.links[index] is not None:
            return None
        peer = self._peers[index]
        return Outage(f"{peer.host}:{peer.port}", peer.since_s, peer.last_error)

    def nudge(self, index: int) -> None:
        """Skip any backoff and dial node `index` now. Called when that node has connected to this one."""
        peer = self._peers.get(index)
        if peer is not None and peer.timer is not None:
            peer.timer.cancel()
            peer.failures = 0
            self._dial(peer)

    def probe(self, index: int) -> None:
        """Send node `index` a heartbeat now, or dial it if it has no link."""
        if (link := self.links[index]) is not None:
            self._ping(link)
        else:
            self.nudge(index)

    @property
    def connections(self) -> list[SocketLink]:
        """All open links, including those that are not up yet or were replaced."""
        return [link for link in self._ticker.links if link.is_open]

    def renew(self) -> None:
        """Replace every link without interruption, because this node's certificates have changed."""
        for peer in self._peers.values():
            self._renew(peer)

    def on_certificate(self, index: int, certificate: Mapping[str, Any]) -> None:
        """Record the certificate that node `index` presented. If it has changed, replace the link to that node."""
        if (peer := self._peers.get(index)) is not None:
            before, peer.certificate = peer.certificate, certificate
            if before and before != certificate:
                self._renew(peer)

    # -- link callbacks

    def on_connected(self, link: SocketLink) -> None:
        """Send HELLO on a new connection, or close the connection if it is no longer needed."""
        self._ticker.links[link] = None
        peer = self._peers[link.index]
        if link is peer.successor and not self._is_closing:
            link.send(Hello(self._handler.hello()))
        elif self._is_closing or peer.is_gone or peer.connection is not None:
            link.close(codes.SHUTDOWN, "the node is shutting down" if self._is_closing else "duplicate connection")
        else:
            peer.connection = link
            peer.is_stale = False
            link.send(Hello(self._handler.hello()))

    def on_greeting(self, link: SocketLink, fields: Greeting) -> None:
        """Validate a WELCOME and send the first PING. The peer is up once it replies with its time."""
        welcome = cast(WelcomeFields, fields)
        check_greeting("WELCOME", welcome, ("time_ms", "restored_ms"), is_node=True)
        link.kind = "node"
        link.greeting = welcome
        refusal = self._handler.accept_welcome(link.index, welcome)
        if refusal is not None:
            link.close(refusal.code, refusal.text)
            return
        limits = self._limits
        silence_s_max = max(limits.link_silence_s, 2 * limits.heartbeat_s)
        link.admit("node", limits.frame_bytes_max, self._handler.on_batch, silence_s_max)
        self._ping(link)

    def reply_to_ping(self, link: SocketLink, sent_ns: int) -> Message:
        """Reply with PONG, although normally only the dialling side sends PINGs."""
        return Pong(sent_ns, self._runtime.clock.machine_ms())

    def on_heartbeat_reply(self, link: SocketLink, reply: HeartbeatReply) -> None:
        """Record a clock sample from a heartbeat reply, and mark the link as up after the first one.

        The sample assumes that the peer read its clock half a round trip ago.
        """
        latest_ms = max(reply.time_ms, reply.majority_time_ms)
        if latest_ms > _MS_MAX:
            raise MessageError(f"clock value {latest_ms} ms is out of range")
        clock = self._runtime.clock
        now_s = clock.monotonic_s()
        rtt_s = now_s - reply.sent_ns / 1e9
        if not 0 <= rtt_s <= _RTT_S_MAX:
            return
        peer = self._peers[link.index]
        peer.rtt_ms = rtt_s * 1e3
        peer.failures = 0
        ahead_ms = reply.time_ms - (now_s * 1e3 - peer.rtt_ms / 2)
        peer.add_sample(ahead_ms, peer.rtt_ms, _EXACT_RTT_FRACTION * self._limits.max_offset_ms)
        if peer.asked_ns is not None and reply.sent_ns >= peer.asked_ns:
            peer.asked_ns = None
        if not link.is_open:
            return
        if link is peer.successor and peer.connection is not None and peer.connection.is_open:
            self._retired[peer.connection] = self._handler.on_peer_relinked(link.index)
            peer.connection = link
            peer.successor = None
            peer.is_stale = False
            self.links[link.index] = None
        if link is not peer.connection:
            return
        is_first = self.links[link.index] is None
        self.links[link.index] = link
        self._handler.on_heartbeat(link.index, reply)
        if is_first:
            peer.last_error = ""
            self._handler.on_peer_up(link.index, link)

    def may_read(self, link: SocketLink, data: bytes) -> bool:
        """Return True, because traffic between nodes is never deferred."""
        return True

    def on_buffered(self, link: SocketLink) -> None:
        """Do nothing. Only client links share a memory budget; each link between nodes has its own limit."""

    def on_writable(self, link: SocketLink) -> None:
        """Do nothing, because no work waits for an outbound link to become writable."""

    def on_ended(self, link: SocketLink) -> None:
        """Notify the handler that the link has ended, and schedule a reconnection."""
        peer = self._peers[link.index]
        if link in self._retired:
            self._retired.pop(link)()
        if peer.successor is link:
            peer.successor = None
        if peer.connection is not link:
            return
        peer.connection = None
        self._drop_successor(peer)
        if self.links[link.index] is link:
            self.links[link.index] = None
            peer.since_s = self._runtime.clock.monotonic_s()
            self._handler.on_peer_lost(link.index, link)
        elif link.closed_by_peer:
            self._handler.on_refused(link.index, link.code, link.reason)
            if link.code == codes.IDENTITY_REJECTED:
                return
        self._retry(peer, f"{link.code}: {link.reason}")
        self._handler.on_unreachable(peer.index)

    def on_disconnected(self, link: SocketLink) -> None:
        """Stop tracking a link whose socket is closed."""
        self._ticker.links.pop(link, None)

    # -- internals

    def _heartbeat(self) -> None:
        linked = [link for link in self.links if link is not None]
        silent = [link for link in linked if link.quiet_s >= self._cut_off_s]
        nodes = 1 + sum(not peer.is_gone for peer in self._peers.values())
        heard = 1 + len(linked) - len(silent)  # including this node
        if silent and 2 * heard <= nodes:
            for link in silent:
                link.close(codes.PEER_SILENT, f"no data received from most nodes for {link.quiet_s:g} s")
        for link in linked:
            self._ping(link)
            self._dial_successor(self._peers[link.index])

    def _renew(self, peer: _Peer) -> None:
        """Redial a peer with the new certificates. A link that is up stays in use until its successor is up."""
        peer.is_stale = True
        self._drop_successor(peer)
        if self.links[peer.index] is not None:
            self._dial_successor(peer)
        elif peer.connection is not None:
            peer.connection.close(codes.SHUTDOWN, "certificates have changed")

    def _dial_successor(self, peer: _Peer) -> None:
        if peer.is_stale and peer.successor is None and peer.attempt is None and not self._is_closing:
            peer.successor = self._attempt(peer)

    def _drop_successor(self, peer: _Peer) -> None:
        """Close the peer's successor link, which was opened to replace its current link after a certificate change.

        A successor that is still connecting is kept, because it will use the latest certificates anyway. It is kept
        only as long as the peer has a current link.
        """
        if peer.successor is not None and (peer.successor.is_open or peer.connection is None):
            peer.successor.close(codes.SHUTDOWN, "replaced by another connection")
            peer.successor = None

    def _ping(self, link: SocketLink) -> None:
        link.pinged_ns = int(self._runtime.clock.monotonic_s() * 1e9)
        link.send(Ping(link.pinged_ns))

    def _dial(self, peer: _Peer) -> None:
        peer.timer = None
        if not (self._is_closing or peer.is_gone) and peer.connection is None:
            self._attempt(peer)

    def _attempt(self, peer: _Peer) -> SocketLink:
        link = SocketLink(self, self._limits, dialled_index=peer.index)
        peer.attempt = self._tasks.create_task(self._connect(peer, link), name=f"dial node {peer.index}")
        return link

    async def _connect(self, peer: _Peer, link: SocketLink) -> None:
        host = peer.host
        port = peer.port
        if peer.failures % 2:
            host, port = self.alternate_addresses.get(peer.index, (host, port))
        create_connection = asyncio.get_running_loop().create_connection
        timeout_s = self._limits.handshake_timeout_s
        try:
            addresses = await resolve(host, timeout_s)
            async with asyncio.timeout(timeout_s):
                try:
                    await connect_to_any(addresses, port, partial(create_connection, lambda: self._wrap(link)))
                except BaseException:
                    if link in self._ticker.links:  # it had just connected, and uvloop closes it without a callback
                        link.connection_lost(None)
                    raise
        except (OSError, UnicodeError) as error:  # includes ResolveError and TimeoutError
            if link is peer.successor:  # keep the current link; the next heartbeat retries
                peer.successor = None
                return
            reason = f"its host {error}" if isinstance(error, ResolveError) else str(error)
            self._retry(peer, reason or "connection timed out")
            self._handler.on_unreachable(peer.index)
        finally:
            peer.attempt = None

    def _retry(self, peer: _Peer, last_error: str) -> None:
        if self._is_closing or peer.is_gone or peer.timer is not None:
            return
        peer.last_error = last_error
        shortest_s = self._limits.reconnect_min_s
        longest_s = min(self._limits.reconnect_max_s, shortest_s * 2.0 ** (peer.failures + 1))
        pause_s = shortest_s + (longest_s - shortest_s) * self._runtime.rng.random()
        peer.timer = self._runtime.timers.call_later(pause_s, lambda: self._dial(peer))
        peer.failures = min(peer.failures + 1, _DOUBLINGS_MAX)
