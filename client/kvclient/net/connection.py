"""A multiplexed connection to one node: matches replies to requests, enforces deadlines and detects failures.

- Requests made in one event-loop iteration are sent in one write. Content larger than `FLUSH_BYTES` is sent at once, so
  that the transport's back-pressure takes effect within the iteration. While the transport is full, requests fail with
  Overloaded and are not sent.
- At most `in_flight_max` requests, and `LARGE_BYTES_MAX` bytes of large values, are in flight. Further requests fail
  with Overloaded and are not sent.
- There is no task or timer per request. One timer fires at the earliest deadline and expires all overdue requests.
- Every request gets exactly one result: the node's reply or a `NoReply` (`UNSENT`, `LOST`, `EXPIRED`). Callers never
  see socket exceptions, and an abandoned request needs no cleanup.
- A node is *suspected* if it sends nothing for a second while requests and a PING are outstanding. Pending requests
  that can be retried elsewhere then complete with LOST, and routing skips the node until it sends something. After
  `DEAD_TICKS` the connection is aborted. Ticks are counted instead of seconds, so that a stall of the client's event
  loop is not mistaken for a failure of the node. A send queue that is draining counts as a sign of life.
- A request that may be hedged first gets the interim result `Late` if its reply is overdue (see `hedging`).
- Content larger than `BULK_BYTES` travels over a second connection to the node, the *bulk lane*, so that pings and
  small requests do not wait behind it. So does a read that expects such a value. The lane is opened on demand and
  closed when it is idle.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from math import inf
from typing import Any, Final, cast

from kvclient.errors import NotConnected, Overloaded
from kvclient.net.addresses import Address
from kvclient.net.hedging import CHECK_S, NEVER, READ, TRANSACTION, WRITE, Hedging, Latency, Outlier
from kvclient.net.replies import EXPIRED, LOST, UNSENT, ClientRequest, Late, Pending, Reply
from kvclient.net.welcome import check_welcome
from kvclient.wire import codes, frames
from kvclient.wire import messages as m

WELCOME_BYTES_MAX: Final = 4 * 1024 * 1024
"""Frame size limit before the handshake completes. A WELCOME for 65,536 partitions with 7 replicas takes 0.5 MiB."""
FLUSH_BYTES: Final = 64 * 1024
OUTBOX_BYTES_MAX: Final = 16 * 1024 * 1024
LARGE_BYTES_MAX: Final = 16 * 1024 * 1024
"""Limit on the total size of large contents (over `FLUSH_BYTES`) in flight to one node; a single one may exceed it.

The node forwards each value to its peers over connections with their own limits, so more would only be rejected there,
later and at a higher cost.
"""
BULK_BYTES: Final = 256 * 1024
BYTES_PER_S_MIN: Final = 1024 * 1024
"""The slowest transfer of a large value that default timeouts and hedging allow for."""
TICK_S: Final = 0.25
SUSPECT_TICKS: Final = 5
DEAD_TICKS: Final = 24
_IDLE_TICKS: Final = 20
_LANE_IDLE_TICKS: Final = 120
_CLOCK_TICKS: Final = 240
_OVERLOAD_PERIOD_TICKS: Final = 40
BURST: Final = 4096
"""Number of overload rejections that the client retries regardless of the rejection rate.

It allows for one full set of in-flight requests to be rejected at once.
"""
_EXPIRY_INTERVAL_MIN_S: Final = 0.005
read_replies: Final = m.reader(m.HANDSHAKES, m.HEARTBEATS, m.CLIENT_REPLIES)
_NOTHING: Final = frozenset[type[m.Message]]()
_FINAL_REPLIES: Final = frozenset(m.CLIENT_REPLIES) - {m.TimestampReply}
"""Reply types that complete a request. A `TimestampReply` does not: the write follows it (see `send_request`)."""
_NO_CREDENTIALS: Final[Mapping[str, str]] = {}
_FULL: Final = f"the send buffer is full ({OUTBOX_BYTES_MAX} bytes): send less data at once"


class NodeConnection(asyncio.Protocol):
    """A connection to one node, from the handshake until it closes. Created by `dial.dial`."""

    def __init__(  # noqa: PLR0915
        self,
        address: Address,
        cluster: str,
        on_change: Callable[[], None],
        hello_fields: Mapping[str, str] = _NO_CREDENTIALS,
    ) -> None:
        """Create the protocol; `hello_fields` are the credentials to include in HELLO."""
        self.address = address
        self.name = str(address)
        self.is_open = False
        self.is_serving = False
        self.is_suspect = False
        self.degraded = ""
        """The cause for which the node reports itself as degraded, or "" (R101)."""
        self.is_refused = False
        """True after a protocol or authentication failure, which reconnecting would not fix."""
        self.offset_ms = 0.0
        """`loop.time() * 1000 + offset_ms` estimates server time, up to one round trip ahead and never behind.

        A key that this client writes with a TTL must not expire early, because it may be a lock (R81).
        """
        self.version = 1
        """The node's feature version; see `messages.VERSION`."""
        self.in_flight_max = 1
        self.watchers = 0
        """Number of pending requests that are watches."""
        self.overloads = 0
        """Number of requests that the node has recently rejected as overloaded."""
        self.borrowed = 0
        """Number of requests that the threads of a sync client have in flight to this node (see `direct`)."""
        self.hedging = Hedging()
        """The client's hedging policy. The pool replaces it with the one that all its connections share."""
        self.outlier = Outlier()
        self.read_latency = Latency()
        self.write_latency = Latency()
        self.open_lane: Callable[[NodeConnection], NodeConnection] | None = None
        """Returns a new connection to the same node, which queues requests until its handshake completes."""
        self.lane: NodeConnection | None = None
        self.main: NodeConnection | None = None
        """If this connection is a bulk lane, the main connection to its node."""
        self.loop = asyncio.get_running_loop()
        self.welcomed: asyncio.Future[dict[str, Any]] = self.loop.create_future()
        self.lost: asyncio.Future[str] = self.loop.create_future()
        """Resolves to the reason when the connection has closed."""
        self.on_welcome: Callable[[dict[str, Any]], None] | None = None
        """Called with each later WELCOME, which announces a membership change. May raise NotConnected if
        it is invalid.
        """
        self._has_all_replies = False
        self.was_idle = False
        """True if the node closed the connection because it was idle."""
        self._cluster = cluster
        self._hello_fields = hello_fields
        self._on_change = on_change
        self._decoder = frames.Decoder(WELCOME_BYTES_MAX, read_replies)
        self._frame_bytes_max = WELCOME_BYTES_MAX
        self._transport: asyncio.Transport | None = None
        self._pending: dict[int, Pending] = {}
        self._large: dict[int, int] = {}  # request number -> size, for large contents only
        self._out: list[ClientRequest] = []
        self._last_id = self._period_start_id = 0
        self._is_full = False
        self._expiry_at = inf
        self._expiry_timer: asyncio.TimerHandle | None = None
        self._reason = ""
        self._closed_deliberately = False
        """True once either side has closed the connection deliberately."""
        self._hello_at = 0.0
        self._received_since_tick = False
        self._silent_ticks = 0
        self._ping_ticks = 0
        self._ticks = 0
        self._rtt_s = inf
        self._queued_bytes = 0
        self._held_bytes = 0
        self._is_checking = False
        self._is_sampling = False
        self._has_expired = False

    # -- requests

    def send_request(
        self,
        message: ClientRequest,
        deadline_s: float,
        size: int = 0,
        hedge: int = NEVER,
        wait_for_reply: bool = False,
        write: m.Write | None = None,
    ) -> asyncio.Future[Reply]:
        """Assign a number to a request, send it, and return a future for its reply.

        Args:
            message: The request.
            deadline_s: Loop time at which the future resolves to EXPIRED.
            size: Length of the request's content or, for a read, of the value that is expected.
            hedge: The request's hedging class. Unless it is NEVER, the future may resolve to `Late`.
            wait_for_reply: Keep waiting if the node becomes suspected, because the request cannot be retried elsewhere.
            write: If `message` is a `GetTimestamp`, the write to fill in and send when the timestamp arrives. The
                future then resolves to the reply to that write.

        Raises:
            Overloaded: A limit of this connection is reached. Nothing was sent.
        """
        if size > BULK_BYTES and self.is_open and self.open_lane is not None:
            return self._lane(self.open_lane).send_request(message, deadline_s, size, hedge, wait_for_reply, write)
        pending = self._pending
        if len(pending) >= self.in_flight_max:
            raise Overloaded(
                f"{len(pending)} requests are in flight to {self.name}, which is its limit: send fewer at once"
            )
        if self._is_full:
            raise Overloaded(
                f"the send buffer for {self.name} is full ({OUTBOX_BYTES_MAX} bytes): send less data at once"
            )
        future: asyncio.Future[Reply] = self.loop.create_future()
        if not self.is_open and (self.main is None or self.lost.done()):
            future.set_result(UNSENT)
            return future
        if size > FLUSH_BYTES and hedge != READ:
            self._admit_large(size)
        self._last_id = message.number = number = self._last_id + 1
        entry = Pending(future, deadline_s, hedge, wait_for_reply, write)
        self._track(number, entry)
        out = self._out
        if not out:
            self.loop.call_soon(self._flush)
        out.append(message)
        if size > FLUSH_BYTES:
            self._large[number] = size
            entry.waited_s = -size / BYTES_PER_S_MIN
            self._flush()
        elif not self._is_sampling and hedge in (READ, WRITE):  # one sample per check is enough
            self._is_sampling, entry.sent_s = True, self.loop.time()
        return future

    def _track(self, number: int, entry: Pending) -> None:
        self._pending[number] = entry
        if entry.deadline_s < self._expiry_at:
            self._schedule_expiry(entry.deadline_s)
        self.count_request(entry.hedge)
        if entry.hedge and not self._is_checking:
            self._is_checking = True
            self.loop.call_later(CHECK_S, self._check_overdue)

    def count_request(self, hedge: int) -> None:
        """Credit a request to the hedging budget and to the node's record."""
        if hedge:
            self.hedging.requests += 1
            self.outlier.requests += 1

    def adopt(self, entry: Pending) -> int:
        """Apply this connection's deadlines, hedging and failure detection to a request that was sent over another.

        Return the number under which the caller passes the result to `complete`.
        """
        self._last_id += 1
        entry.is_adopted = True
        if self.is_open and (entry.wait_for_reply or not self.is_suspect):
            self._track(self._last_id, entry)
        else:
            entry.future.set_result(LOST)
        return self._last_id

    def complete(self, number: int, reply: Reply) -> None:
        """Deliver the result of an adopted request, unless it already has one."""
        if isinstance(reply, m.TimestampReply):
            self._on_timestamp(number, reply)
        else:
            self._resolve(number, reply)

    def cancel_watch(self, number: int) -> None:
        """End a pending watch with LOST, and free its place on the node."""
        if number in self._pending:
            self._resolve(number, LOST)
            if self.is_open and self.version >= m.MIN_VERSION_CANCEL_WATCH:
                self._flush()  # the watch itself may still be queued
                self._write(m.CancelWatch(number))

    def _lane(self, open_lane: Callable[[NodeConnection], NodeConnection]) -> NodeConnection:
        lane = self.lane
        if lane is None or lane.lost.done():
            self.lane = lane = open_lane(self)
            lane.main, lane.name, lane.in_flight_max, lane.hedging = self, self.name, self.in_flight_max, self.hedging
        return lane

    def _admit_large(self, size: int) -> None:
        total = sum(each for number, each in self._large.items() if self._pending[number].hedge != READ)
        if total and total + size > LARGE_BYTES_MAX:
            raise Overloaded(f"{total} bytes of values are in flight to {self.name}: send fewer large values at once")

    @property
    def is_accepted(self) -> bool:
        """True once the TCP connection is established, whether or not the peer is a node."""
        return self._transport is not None

    @property
    def has_died(self) -> bool:
        """True if the connection ended without either side closing it deliberately, so the node may have crashed."""
        return self.lost.done() and not self._closed_deliberately

    @property
    def in_flight(self) -> int:
        """The number of pending requests."""
        return len(self._pending) + self.borrowed

    @property
    def has_requests(self) -> bool:
        """True while a request other than a watch is pending."""
        return self.in_flight > self.watchers or (self.lane is not None and self.lane.has_requests)

    @property
    def is_avoided(self) -> bool:
        """True if requests should go to another node if there is one: this one is degraded, ejected or suspected."""
        return bool(self.degraded) or self.outlier.is_ejected or self.is_suspect

    @property
    def reply_bytes_max(self) -> int:
        """The size limit of a frame from the node."""
        return self._decoder.frame_bytes_max

    @property
    def peer(self) -> Any:
        """The node's socket address, or None if it is not known."""
        return None if self._transport is None else self._transport.get_extra_info("peername")

    @property
    def is_usable(self) -> bool:
        """True if the connection is open and its node is serving and not suspected."""
        return self.is_open and self.is_serving and not self.is_suspect

    def server_ms(self, now_s: float) -> int:
        """Return the estimated node time at loop time `now_s`, in milliseconds since 1970."""
        return int(now_s * 1000 + self.offset_ms)

    def resync_clock(self) -> None:
        """Send a PING to measure the node's clock again, because the current estimate appears to be wrong."""
        if self.is_open and not self._ping_ticks:
            self._rtt_s = inf
            self._ping()

    @property
    def is_overloaded(self) -> bool:
        """True if the node's recent overload rejections exceed `BURST` plus half of the recent requests."""
        return self.overloads > BURST + (self._last_id - self._period_start_id) // 2

    def note_serving(self, is_serving: bool) -> None:
        """Record whether the node is serving. Routing skips it while it is not."""
        if self.is_serving != is_serving:
            self.is_serving = is_serving
            self._on_change()

    def close(self, reason: str) -> None:
        """Close the connection. Pending requests complete with LOST or UNSENT."""
        self._reason = self._reason or reason
        self._closed_deliberately = self._closed_deliberately or not self.lost.done()
        if self._transport is not None:
            self._transport.close()
        self._end()

    def _abort(self, reason: str) -> None:
        """Close the connection, and discard what has not been sent."""
        self._reason = self._reason or reason
        if self._transport is not None:
            self._transport.abort()
        self._end()

    def _flush(self) -> None:
        if not self.is_open:  # a bulk lane flushes when its handshake completes
            return
        out, self._out = self._out, []
        if out and self._transport is not None:
            self._transport.write(frames.encode(out, self._frame_bytes_max))

    # -- asyncio.Protocol callbacks

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Send HELLO."""
        self._transport = transport = cast(asyncio.Transport, transport)
        transport.set_write_buffer_limits(high=OUTBOX_BYTES_MAX, low=OUTBOX_BYTES_MAX // 4)
        self._hello_at = self.loop.time()
        transport.write(frames.encode([self.hello(self._cluster)], WELCOME_BYTES_MAX))

    def hello(self, cluster: str) -> m.Hello:
        """Return the HELLO with which this client connects to `cluster`."""
        fields = {"protocol": m.PROTOCOL_VERSION, "cluster": cluster, "role": "client", "version": m.VERSION}
        return m.Hello({**fields, **self._hello_fields})

    def pause_writing(self) -> None:
        """Reject new requests, because the node is reading too slowly."""
        self._is_full = True

    def resume_writing(self) -> None:
        """Accept new requests again."""
        self._is_full = False

    def data_received(self, data: bytes) -> None:
        """Decode the received bytes and dispatch all complete messages."""
        self._received_since_tick = True
        if self.is_suspect:
            self.is_suspect = False
            self._on_change()
        try:
            self._decoder.take(data)
            while (batch := self._decoder.next()) is not None:
                self._receive(batch)
        except frames.FrameError as error:
            self._reject(str(error))

    def connection_lost(self, exc: Exception | None) -> None:
        """Record why the connection ended and complete the pending requests."""
        self._reason = self._reason or (f"the connection broke: {exc}" if exc else "it closed the connection")
        self._end()

    # -- replies

    def _receive(self, batch: list[Any]) -> None:
        """Resolve the future of each reply."""
        replies = _FINAL_REPLIES if self.is_open else _NOTHING
        for message in batch:
            if type(message) in replies:
                self._resolve(message.number, message)
            elif not self._receive_other(message):
                return

    def _resolve(self, number: int, reply: Any) -> None:
        entry = self._pending.pop(number, None)
        if entry is None:
            return
        entry.is_answered = True
        if self._large:
            self._large.pop(number, None)
        if entry.sent_s:
            self.note_latency(entry.hedge, self.loop.time() - entry.sent_s)
        future = entry.future
        if not future.done():
            future.set_result(reply)

    def note_latency(self, hedge: int, latency_s: float) -> None:
        """Record how long a request of the hedging class READ or WRITE took."""
        (self.read_latency if hedge == READ else self.write_latency).note(latency_s)

    def _receive_other(self, message: m.Message) -> bool:
        """Handle a message that does not complete a request. Return False if the connection was closed."""
        if isinstance(message, m.TimestampReply) and self.is_open:
            self._on_timestamp(message.number, message)
        elif isinstance(message, m.Pong):
            self._learn_time(message.sent_ns / 1e9, message.time_ms)
            self.outlier.note_probe(is_timely=self.loop.time() - message.sent_ns / 1e9 <= self.hedging.delays_s[READ])
        elif isinstance(message, m.HealthUpdate):
            self.degraded = message.degraded
            self._on_change()
        elif isinstance(message, m.Ping):
            self._write(m.Pong(message.sent_ns, self.server_ms(self.loop.time())))
        elif isinstance(message, m.Welcome) and self.is_open:
            self._on_later_welcome(message.fields)
        elif isinstance(message, m.Welcome) and not self.welcomed.done():
            self._welcome(message.fields)
        elif isinstance(message, m.Goodbye):
            self.is_refused = message.code in (codes.PROTOCOL_ERROR, codes.DENIED)
            self.was_idle = message.code == codes.IDLE
            self._has_all_replies = message.code in (codes.IDLE, codes.DRAINED)
            self.close(f"it closed the connection ({message.code}): {message.reason}")
            return False
        else:
            self._reject(f"unexpected {type(message).__name__} message")
            return False
        return True

    def _on_timestamp(self, number: int, reply: m.TimestampReply) -> None:
        """Send the write that was waiting for this timestamp. If its caller has given up, the write is never sent."""
        entry = self._pending.get(number)
        if entry is None:
            return
        write = entry.write
        if write is None or entry.future.done():
            self._resolve(number, reply)
            return
        if self._is_full:
            self._resolve(number, m.Failed(number, codes.OVERLOADED, "not applied", 0, _FULL))
            return
        entry.write, entry.is_adopted = None, False
        write.number, write.stamp = number, reply.stamp
        write.timeout_ms = max(1, int((entry.deadline_s - self.loop.time()) * 1000))
        if not self._out:
            self.loop.call_soon(self._flush)
        self._out.append(write)

    def _welcome(self, stats: dict[str, Any]) -> None:
        try:
            check_welcome(stats, self._cluster)
        except (KeyError, TypeError) as error:
            return self._reject(f"its WELCOME has a missing or invalid {error}")
        limits = stats["limits"]
        self.name = stats["name"]
        self.version = stats.get("version", 1)
        self.in_flight_max = limits["link_requests_max"]
        self._frame_bytes_max = frames.client_frame_bytes_max(limits["value_bytes_max"])
        self._decoder.frame_bytes_max = 4 * limits["value_bytes_max"] + (1 << 20)
        self._learn_time(self._hello_at, stats["time_ms"])
        self.is_open = True
        self.is_serving = stats["serving"]
        self.degraded = str(stats.get("degraded", ""))
        self.welcomed.set_result(stats)
        self._flush()
        return None

    def _on_later_welcome(self, stats: dict[str, Any]) -> None:
        try:
            check_welcome(stats, self._cluster)
            self.is_serving = stats["serving"]
            if self.on_welcome is not None:
                self.on_welcome(stats)
        except (KeyError, TypeError, NotConnected) as error:
            self._reject(f"it sent an invalid WELCOME update: {error}")

    def _learn_time(self, sent_at_s: float, server_ms: int) -> None:
        """Update the clock offset from a sample, unless its round trip was much longer than the best one."""
        now = self.loop.time()
        rtt = max(0.0, now - sent_at_s)
        if rtt <= 2 * self._rtt_s + 0.001:
            self._rtt_s = min(rtt, self._rtt_s)
            self.offset_ms = server_ms + rtt * 1000 - now * 1000

    # -- closing and expiry

    def _reject(self, reason: str) -> None:
        """Close the connection because of a protocol error."""
        self.is_refused = True
        self._write(m.Goodbye(codes.PROTOCOL_ERROR, reason))
        self.close(reason)

    def _write(self, message: m.Message) -> None:
        if self._transport is not None and not self.lost.done():  # uvloop raises if the transport is closed
            self._transport.write(frames.encode([message], self._frame_bytes_max))

    def _end(self) -> None:
        if self.lost.done():
            return
        self.is_open = self.is_serving = False
        if self._expiry_timer is not None:
            self._expiry_timer.cancel()
        unsent = {message.number for message in self._out}
        self._out = []
        pending, self._pending = self._pending, {}
        for number, entry in pending.items():
            if not entry.future.done():
                is_unsent = number in unsent or (self._has_all_replies and not entry.is_adopted)
                entry.future.set_result(UNSENT if is_unsent else LOST)
        self.lost.set_result(self._reason)
        self._on_change()

    def _schedule_expiry(self, at_s: float) -> None:
        if self._expiry_timer is not None:
            self._expiry_timer.cancel()
        self._expiry_at = at_s
        self._expiry_timer = self.loop.call_at(at_s, self._expire)

    def _expire(self) -> None:
        now = self.loop.time()
        next_at = inf
        for number, entry in list(self._pending.items()):
            if entry.deadline_s <= now:
                self._has_expired = True
                self._resolve(number, EXPIRED)
            elif entry.deadline_s < next_at:
                next_at = entry.deadline_s
        if not self.is_open:  # a bulk lane that is still connecting must not send expired requests later
            self._out = [message for message in self._out if message.number in self._pending]
        self._expiry_at, self._expiry_timer = inf, None
        if next_at < inf:
            self._schedule_expiry(max(next_at, now + _EXPIRY_INTERVAL_MIN_S))

    # -- hedging

    def _check_overdue(self) -> None:
        """Give each overdue request the result `Late`, as far as the budget allows (R104).

        The requests on an avoided node need no budget, because routing sends it no further ones.
        """
        self._is_checking = self._is_sampling = False
        hedging = self.hedging
        is_leaving = hedging.has_healthy_node and (self.main or self).is_avoided
        held_before, self._held_bytes = self._held_bytes, self._decoder.held_bytes
        is_transferring = self._held_bytes > max(held_before, FLUSH_BYTES) or self._unsent_bytes() > 0
        for number, entry in self._pending.items():
            if not entry.hedge or entry.future.done():
                continue
            self._is_checking = True
            if entry.is_reported or is_transferring:
                continue
            delay_s = hedging.delays_s[WRITE if is_leaving and entry.hedge == TRANSACTION else entry.hedge]
            if entry.waited_s < delay_s:
                entry.waited_s += CHECK_S
            elif is_leaving or (number not in self._large and hedging.spend()):
                future, entry.future, entry.is_reported = entry.future, self.loop.create_future(), True
                future.set_result(Late(entry))
        if self._is_checking:
            self.loop.call_later(CHECK_S, self._check_overdue)

    def _unsent_bytes(self) -> int:
        return self._transport.get_write_buffer_size() if self.is_open and self._transport is not None else 0

    # -- failure detection

    def tick(self) -> None:
        """Send a PING if one is due, and suspect or disconnect an unresponsive node. Called every `TICK_S`."""
        self._ticks += 1
        if self._ticks % _OVERLOAD_PERIOD_TICKS == 0:
            self.overloads, self._period_start_id = 0, self._last_id
        self._tick_outlier()
        queued_before, self._queued_bytes = self._queued_bytes, self._unsent_bytes()
        if self._received_since_tick or self._queued_bytes < queued_before:
            self._received_since_tick = False
            self._silent_ticks = self._ping_ticks = 0
            if self._ticks % _CLOCK_TICKS == 0:
                self._rtt_s = inf
                self._ping()
            return
        self._silent_ticks += 1
        if self._ping_ticks:
            self._ping_ticks += 1
            self._check_liveness()
        elif self._pending or self.has_requests or self._silent_ticks >= _IDLE_TICKS:
            self._ping()

    def _tick_outlier(self) -> None:
        was_ejected = self.outlier.is_ejected
        self.outlier.tick()
        if self.outlier.is_ejected:
            self._write(m.Ping(int(self.loop.time() * 1e9)))
        elif was_ejected:
            self._on_change()

    def tick_lane(self) -> None:
        """Close this bulk lane if it is idle or its node is unresponsive. Called every `TICK_S` instead of `tick`.

        A PING would wait behind the values, so the main connection decides whether the node is alive.
        """
        main = self.main
        queued_before, self._queued_bytes = self._queued_bytes, self._unsent_bytes()
        has_progress = self._received_since_tick or self._queued_bytes < queued_before
        self._received_since_tick = False
        is_alive = bool(self._pending) and main is not None and main.is_open and not main.is_suspect
        self._silent_ticks = 0 if has_progress or is_alive else self._silent_ticks + 1
        if self._pending:
            if self._silent_ticks > SUSPECT_TICKS:
                self._abort("its node is unresponsive")
        elif self._has_expired or self._silent_ticks >= _LANE_IDLE_TICKS:
            self._abort("it is no longer needed")

    def _ping(self) -> None:
        self._ping_ticks = 1
        self._write(m.Ping(int(self.loop.time() * 1e9)))

    def _check_liveness(self) -> None:
        if self._ping_ticks > DEAD_TICKS:
            self._abort(f"it did not respond for {DEAD_TICKS * TICK_S:g} seconds")
        elif self._ping_ticks > SUSPECT_TICKS and not self.is_suspect:
            self.is_suspect = True
            for entry in self._pending.values():
                if not entry.wait_for_reply and not entry.future.done():
                    entry.future.set_result(LOST)
            self._on_change()
