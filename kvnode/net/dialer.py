"""One dialled link to every other node: kept up, measured, and given up when it falls silent.

Decides: when to dial, when a link counts as up, how far the other's clock is off.  Leaves to others: whether the node
at the other end is the right one (`PeerHandler.accept_welcome`, R1) and what to do about a clock (R4).

Invariants: `links[i]` is set exactly between `on_peer_up(i)` and `on_peer_lost(i)`, and only once the node's clock was
measured on this very link (R4); at most one connection per node takes requests at any moment.  A measured offset
outlives its link, and the time that this node goes by: samples are held against the monotonic clock, so when our wall
clock is set all of them tell of it at once, not one by one.

A link rests on the certificates with which it began.  When either side has a new one, a successor is dialled beside it,
and takes its place once it is up (S7).  The old link brings the answers that are due, until it ends of its silence.

Where most nodes are silent at once it is this one that is cut off.  It gives them up after two heartbeats, so that
clients that ask it hear so while they can still ask another.

Dialling again waits a random time whose upper end doubles from `reconnect_min_s` to `reconnect_max_s`, so that nodes
that lost each other do not meet in storms; the first answer to a PING on a link sets it back.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import AsyncExitStack
from statistics import median
from typing import Any, Final, NamedTuple

from kvclient.wire.messages import WELCOME_FIELDS, HeartbeatReply, Hello, Message, MessageError, Ping, Pong
from kvnode.config import Limits
from kvnode.net.connection import Link, PeerHandler
from kvnode.net.listener import greeting_check, node_fields_check
from kvnode.net.timeouts import Sweep
from kvnode.runtime import Runtime, TimerHandle

_SAMPLES: Final = 5
_CLOSE: Final = 0.25
"""Of max_offset: a sample of a shorter round trip counts as exact."""
_RTT_S_MAX: Final = 60.0
"""An answer later than this says nothing about a clock."""
_DOUBLINGS_MAX: Final = 20
_MS_MAX: Final = 1 << 47
"""Half of what a stamp has room for."""


class Absence(NamedTuple):
    """Why a node is not linked."""

    address: str
    since_s: float
    """Monotonic time at which its link ended, or this node began."""
    complaint: str
    """What the last attempt came to; "" before it has ended."""


class _Peer:
    """What is known of one other node."""

    __slots__ = (
        "attempt", "complaint", "connection", "failures", "host", "index", "is_gone", "is_stale", "port", "rough_ms",
        "rtt_ms", "samples_ms", "shown", "since_s", "successor", "timer",
    )  # fmt: skip

    def __init__(self, index: int, host: str, port: int, since_s: float) -> None:
        self.index, self.host, self.port, self.since_s = index, host, port, since_s
        self.is_gone = False
        """True: it is not dialled any more."""
        self.failures = 0
        self.complaint = ""
        self.samples_ms: deque[float] = deque(maxlen=_SAMPLES)
        """How far its wall clock was ahead of our monotonic one."""
        self.rough_ms: deque[tuple[float, float]] = deque(maxlen=_SAMPLES)
        """The same from slow answers since the last quick one, and by how much each may be off."""
        self.rtt_ms: float | None = None
        self.attempt: asyncio.Task[None] | None = None
        self.connection: Link | None = None
        """The only one.  An attempt may succeed although it was given up, most easily after a pause of the process; of
        two links the first would lose its place, fall silent, be closed by the other node, and be dialled again."""
        self.timer: TimerHandle | None = None
        self.shown: Mapping[str, Any] = {}
        """The certificate with which it has last dialled us."""
        self.is_stale = False
        """True: certificates have changed since `connection` began."""
        self.successor: Link | None = None
        """What is dialled to take the place of `connection`."""


class Dialer:
    """Keeps a link to every node of `addresses` (host and port by node index).

    `links[i]` is node i's link, or None while it is not up; it may be read at any time.  Just after a link has ended it
    may still stand there: its `send` returns False.
    """

    def __init__(
        self,
        addresses: Mapping[int, tuple[str, int]],
        handler: PeerHandler,
        limits: Limits,
        runtime: Runtime,
        behind: Callable[[Link], asyncio.Protocol],
    ) -> None:
        """`behind` returns what stands between a link and its transport."""
        self._behind = behind
        self.links: list[Link | None] = [None] * (1 + max(addresses, default=0))
        self.elsewhere: Mapping[int, tuple[str, int]] = {}
        """Where else nodes may be, which is tried in turn with their addresses."""
        self._handler, self._limits, self._runtime = handler, limits, runtime
        self._peers = {
            index: _Peer(index, host, port, runtime.clock.monotonic_s()) for index, (host, port) in addresses.items()
        }
        self._sweep = Sweep(runtime, limits.heartbeat_s, self._heartbeat)
        self._retired: dict[Link, Callable[[], None]] = {}
        """Links that have given up their places, and what to call when each has ended."""
        self._cut_off_s = 2 * limits.heartbeat_s
        self._stack = AsyncExitStack()
        self._tasks: asyncio.TaskGroup
        self._is_started = self._is_closing = False

    async def start(self) -> None:
        """Begin to dial every node; returns at once.  The task that calls this must also call `close`."""
        self._tasks = await self._stack.enter_async_context(asyncio.TaskGroup())
        self._sweep.start()
        self._is_started = True
        for peer in self._peers.values():
            self._dial(peer)

    def follow(self, addresses: Mapping[int, tuple[str, int]]) -> None:
        """Keep links to these nodes, by index, and to no others, from now on."""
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
                    peer.connection.close("left", "the ring has changed, and this node is asked for nothing any more")

    def _move(self, peer: _Peer, host: str, port: int) -> None:
        """Dial a node at another address from now on; or again, if it could not be reached."""
        if (peer.host, peer.port) != (host, port):
            peer.host, peer.port = host, port
            peer.samples_ms.clear()
            peer.rough_ms.clear()
            if peer.connection is not None:
                peer.connection.close("left", "the node has another address now")
        was_gone, peer.is_gone = peer.is_gone, False
        if peer.timer is not None:
            self.nudge(peer.index)
        elif was_gone and self._is_started and peer.connection is None and peer.attempt is None:
            self._dial(peer)

    async def close(self) -> None:
        """Say GOODBYE to every node and dial no more."""
        self._is_closing = True
        for peer in self._peers.values():
            if peer.timer is not None:
                peer.timer.cancel()
            if peer.attempt is not None:
                peer.attempt.cancel()
        await self._sweep.close("shutdown", "the node is shutting down")
        await self._stack.aclose()

    def offset_ms(self, index: int) -> tuple[int, int] | None:
        """Return how far node `index`'s wall clock is ahead of our time, and by how much that may be off; None: nothing
        was measured.

        It is the median of the last quick answers, unless a slow one since then proves that it is so no more: that is
        off by half its round trip at most.
        """
        peer, clock = self._peers[index], self._runtime.clock
        ahead_ms, error_ms = (median(peer.samples_ms), 0.0) if peer.samples_ms else (0.0, math.inf)
        if peer.rough_ms:
            rough_ms, rough_error_ms = min(peer.rough_ms, key=lambda sample: sample[1])
            if error_ms > rough_error_ms or abs(rough_ms - ahead_ms) > rough_error_ms:
                ahead_ms, error_ms = rough_ms, rough_error_ms
        if error_ms == math.inf:
            return None
        return round(ahead_ms + clock.monotonic_s() * 1e3 - clock.wall_ms()), math.ceil(error_ms)

    def rtt_ms(self, index: int) -> float | None:
        """Return the last measured round trip to node `index` in milliseconds; None: none yet."""
        return self._peers[index].rtt_ms

    def absence(self, index: int) -> Absence | None:
        """Return why node `index` is not linked; None if it is."""
        if self.links[index] is not None:
            return None
        peer = self._peers[index]
        return Absence(f"{peer.host}:{peer.port}", peer.since_s, peer.complaint)

    def nudge(self, index: int) -> None:
        """Dial node `index` at once if its next attempt was put off: it has just dialled us, so it is there."""
        peer = self._peers.get(index)
        if peer is not None and peer.timer is not None:
            peer.timer.cancel()
            peer.failures = 0
            self._dial(peer)

    @property
    def connections(self) -> list[Link]:
        """All open links: also those that are not up yet, or have given up their places."""
        return [link for link in self._sweep.links if link.is_open]

    def renew(self) -> None:
        """Replace every link without a gap: this node has other certificates now."""
        for peer in self._peers.values():
            self._renew(peer)

    def on_shown(self, index: int, certificate: Mapping[str, Any]) -> None:
        """Hear with which certificate node `index` has dialled us; if that is a new one, replace our link to it."""
        if (peer := self._peers.get(index)) is not None:
            before, peer.shown = peer.shown, certificate
            if before and before != certificate:
                self._renew(peer)

    # -- what links tell their owner

    def on_connected(self, link: Link) -> None:
        """Introduce ourselves."""
        self._sweep.links[link] = None
        peer = self._peers[link.index]
        if link is peer.successor and not self._is_closing:
            link.send(Hello(self._handler.hello()))
        elif self._is_closing or peer.is_gone or peer.connection is not None:
            link.close("shutdown", "the node is shutting down" if self._is_closing else "there is another connection")
        else:
            peer.connection, peer.is_stale = link, False
            link.send(Hello(self._handler.hello()))

    def on_greeting(self, link: Link, welcome: dict[str, Any]) -> None:
        """Judge a WELCOME; if it is good, the peer is up as soon as it has told the time."""
        greeting_check("WELCOME", welcome, WELCOME_FIELDS)
        node_fields_check("WELCOME", welcome)
        link.kind, link.stats = "node", welcome
        refusal = self._handler.accept_welcome(link.index, welcome)
        if refusal is not None:
            link.close(refusal.code, refusal.text)
            return
        limits = self._limits
        silence_s_max = max(limits.link_silence_s, 2 * limits.heartbeat_s)
        link.admit("node", limits.frame_bytes_max, self._handler.on_batch, silence_s_max)
        self._ping(link)

    def answer_ping(self, link: Link, sent_ns: int) -> Message:
        """Answer, though the side that dialled asks."""
        return Pong(sent_ns, self._runtime.clock.machine_ms())

    def on_heartbeat_reply(self, link: Link, pulse: HeartbeatReply) -> None:
        """Take one sample, for the answerer read its clock about half a round trip ago, and how the node is."""
        latest_ms = max(pulse.time_ms, pulse.majority_time_ms)
        if latest_ms > _MS_MAX:
            raise MessageError(f"a clock that says {latest_ms} ms")
        clock = self._runtime.clock
        now_s = clock.monotonic_s()
        rtt_s = now_s - pulse.sent_ns / 1e9
        if not 0 <= rtt_s <= _RTT_S_MAX:
            return
        peer = self._peers[link.index]
        peer.rtt_ms = rtt_s * 1e3
        peer.failures = 0
        ahead_ms = pulse.time_ms - (now_s * 1e3 - peer.rtt_ms / 2)
        if peer.rtt_ms <= _CLOSE * self._limits.max_offset_ms:
            peer.samples_ms.append(ahead_ms)
            peer.rough_ms.clear()
        else:  # one side was paused or busy, or the way is long: it is off by up to half its round trip
            peer.rough_ms.append((ahead_ms, peer.rtt_ms / 2))
        if not link.is_open:
            return
        if link is peer.successor and peer.connection is not None and peer.connection.is_open:
            self._retired[peer.connection] = self._handler.on_peer_relinked(link.index)
            peer.connection, peer.successor, peer.is_stale = link, None, False
            self.links[link.index] = None
        if link is not peer.connection:
            return
        is_first, self.links[link.index] = self.links[link.index] is None, link
        self._handler.on_heartbeat(link.index, pulse)
        if is_first:
            peer.complaint = ""
            self._handler.on_peer_up(link.index, link)

    def may_read(self, link: Link, data: bytes) -> bool:
        """Say yes: nodes do not wait."""
        return True

    def on_growth(self, link: Link) -> None:
        """Ignore: each node's link has bounds of its own."""

    def on_room(self, link: Link) -> None:
        """Ignore: nothing waits for it."""

    def on_ended(self, link: Link) -> None:
        """Tell the handler, and dial again."""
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
        elif link.was_dismissed:
            self._handler.on_refused(link.index, link.code, link.reason)
            if link.code == "identity":
                return
        self._retry(peer, f"{link.code}: {link.reason}")
        self._handler.on_unreachable(peer.index)

    def on_disconnected(self, link: Link) -> None:
        """Forget the connection."""
        self._sweep.links.pop(link, None)

    # -- inside

    def _heartbeat(self) -> None:
        linked = [link for link in self.links if link is not None]
        silent = [link for link in linked if link.quiet_s >= self._cut_off_s]
        nodes = 1 + sum(not peer.is_gone for peer in self._peers.values())
        if silent and 2 * (1 + len(linked) - len(silent)) <= nodes:
            for link in silent:
                link.close("silent", f"nothing was heard from most nodes for {link.quiet_s:g} s")
        for link in linked:
            self._ping(link)
            self._dial_successor(self._peers[link.index])

    def _renew(self, peer: _Peer) -> None:
        """Give up what was begun with the certificates of before, unless it is in use, and dial anew."""
        peer.is_stale = True
        self._drop_successor(peer)
        if self.links[peer.index] is not None:
            self._dial_successor(peer)
        elif peer.connection is not None:
            peer.connection.close("shutdown", "there are new certificates")

    def _dial_successor(self, peer: _Peer) -> None:
        if peer.is_stale and peer.successor is None and peer.attempt is None and not self._is_closing:
            peer.successor = self._attempt(peer)

    def _drop_successor(self, peer: _Peer) -> None:
        """One that has not connected yet stays if it is needed: it will go by the certificates of that moment."""
        if peer.successor is not None and (peer.successor.is_open or peer.connection is None):
            peer.successor.close("shutdown", "another connection is made")
            peer.successor = None

    def _ping(self, link: Link) -> None:
        link.send(Ping(int(self._runtime.clock.monotonic_s() * 1e9)))

    def _dial(self, peer: _Peer) -> None:
        peer.timer = None
        if not (self._is_closing or peer.is_gone) and peer.connection is None:
            self._attempt(peer)

    def _attempt(self, peer: _Peer) -> Link:
        link = Link(self, self._limits, dialled_index=peer.index)
        peer.attempt = self._tasks.create_task(self._connect(peer, link), name=f"dial node {peer.index}")
        return link

    async def _connect(self, peer: _Peer, link: Link) -> None:
        host, port = peer.host, peer.port
        if peer.failures % 2:
            host, port = self.elsewhere.get(peer.index, (host, port))
        try:
            async with asyncio.timeout(self._limits.handshake_timeout_s):
                try:
                    await asyncio.get_running_loop().create_connection(lambda: self._behind(link), host, port)
                except BaseException:
                    if link in self._sweep.links:  # it had just connected: uvloop closes it without telling the link
                        link.connection_lost(None)
                    raise
        except (OSError, UnicodeError) as error:  # a timeout is an OSError
            if link is peer.successor:  # the link that stands goes on, and its next heartbeat tries again
                peer.successor = None
                return
            self._retry(peer, str(error) or "no answer")
            self._handler.on_unreachable(peer.index)
        finally:
            peer.attempt = None

    def _retry(self, peer: _Peer, complaint: str) -> None:
        if self._is_closing or peer.is_gone or peer.timer is not None:
            return
        peer.complaint = complaint
        shortest_s = self._limits.reconnect_min_s
        longest_s = min(self._limits.reconnect_max_s, shortest_s * 2.0 ** (peer.failures + 1))
        pause_s = shortest_s + (longest_s - shortest_s) * self._runtime.rng.random()
        peer.timer = self._runtime.timers.call_later(pause_s, lambda: self._dial(peer))
        peer.failures = min(peer.failures + 1, _DOUBLINGS_MAX)
