"""One connection: bytes in, checked messages out; messages in, one write per loop turn out.

Decides: batching, back-pressure, what counts as a broken or dead link, and how a link ends.  Leaves to others: who may
connect (`listener`), when to dial (`dialer`), and what a message means (the handlers, declared here).

Invariants:
- A handler sees only messages of kinds that its link may carry, in the order sent.
- A link ends once: `is_open` turns False at once, and its owner hears of it once, in a later turn.
- Whatever a stranger sends ends at worst his link, with a reason.  An exception of a handler is a bug or a broken
  invariant instead: it goes to the loop's exception handler, which stops the node.
- A link holds at most: one incomplete frame, `outbox_bytes_max` (a client's a quarter of it) and one message of unsent
  answers.  What all clients hold together is bounded by `held`.

Back-pressure.  A link that we accepted is not read while its answers stay unsent: a client asks no faster than it
listens.  Nor is one whose requests wait for their turn (`turns`).  A link that we dialled is always read: were both
sides to stop reading, neither could go on.

Time.  No link has a timer: its owner calls `tick` for all of them together.  A tick counts as its nominal length,
however late it comes, so a process that was stopped for a minute does not find every link silent when it wakes.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple, Protocol, cast

from kvclient.net.tls import TlsError
from kvclient.wire import messages as m
from kvclient.wire.frames import (
    BATCH_BYTES,
    HANDSHAKE_BYTES_MAX,
    HEADER_BYTES,
    Decoder,
    FrameError,
    check_fits,
    join,
    pack,
)
from kvclient.wire.messages import Message, MessageError
from kvnode.config import Limits

WRITE_HIGH_WATER_BYTES: Final = 256 * 1024
"""Above this much unsent in the transport a link counts as full: one frame of `BATCH_BYTES` is on its way."""
LINGER_S: Final = 1.0
"""How long a closed connection may take to fetch our GOODBYE before it is reset."""
SHORT_BYTES: Final = 4096
"""So much is always looked at: it takes no longer than a small request."""
PINGS_MAX: Final = 256
"""Between two ticks.  Who is alive says so once in a while; an answer costs as much as a small request."""
REASON_CHARACTERS_MAX: Final = 500

_log = logging.getLogger(__name__)

_OWN_KINDS: Final = (*m.HANDSHAKES, *m.HEARTBEATS)
"""What is for the link itself."""
_OWN: Final = frozenset[type[Message]](_OWN_KINDS)
_read_stranger: Final = m.reader(_OWN_KINDS)
_read_client: Final = m.reader((m.Goodbye,), m.HEARTBEATS, m.CLIENT_REQUESTS)
_read_node: Final = m.reader((m.Goodbye,), m.HEARTBEATS, m.BETWEEN_NODES)


class Refusal(NamedTuple):
    """Why a handshake fails: the code and text of the GOODBYE that ends it."""

    code: str
    text: str


class Handler(Protocol):
    """What a listener calls; the node implements it."""

    def admit(self, link: Link, hello: dict[str, Any], then: Callable[[dict[str, Any] | Refusal], None]) -> None:
        """Judge a well-formed HELLO and call `then` once, now or later, with WELCOME's fields or a Refusal.

        `link.kind` is set; a handler that knows the node sets `link.index`.  `then` does nothing if the link has ended
        meanwhile, and `on_lost` is not called for it either.  Raises MessageError for malformed content.
        """

    def on_batch(self, link: Link, batch: list[Any]) -> None:
        """Take the messages of one frame.  Raises MessageError for malformed content: the link is closed with it."""

    def on_requests(self, link: Link, batch: list[Any]) -> int:
        """Take requests of a client, in order, until `link.is_full`; return how many were taken, or raise
        MessageError."""

    def on_lost(self, link: Link) -> None:
        """Hear that an admitted link has ended; `link.reason` says why.  Called once per admitted link."""

    def pulse(self) -> tuple[int, int, int, int, int]:
        """Return our epoch, load and time, as in PULSE."""


class PeerHandler(Protocol):
    """What the dialer calls for the links that this node dialled; the node implements it."""

    def hello(self) -> dict[str, Any]:
        """Return the fields of our HELLO."""

    def accept_welcome(self, index: int, welcome: dict[str, Any]) -> Refusal | None:
        """Judge the well-formed WELCOME of node `index`; a Refusal closes the link and it is dialled again later."""

    def on_peer_up(self, index: int, link: Link) -> None:
        """Hear that requests may be sent to node `index`; its first heartbeat was answered just before."""

    def on_peer_lost(self, index: int, link: Link) -> None:
        """Hear that a link that was up has ended; what was sent on it has an unknown fate."""

    def on_peer_relinked(self, index: int) -> Callable[[], None]:
        """Hear, in place of `on_peer_lost`, that a link gives way to another, for which `on_peer_up` follows at once.

        Answers may still come over the old one: return what is to be called when it has ended.
        """

    def on_batch(self, link: Link, batch: list[Any]) -> None:
        """Take the messages of one frame.  Raises MessageError for malformed content: the link is closed with it."""

    def on_heartbeat(self, index: int, pulse: m.HeartbeatReply) -> None:
        """Hear that node `index` has answered a heartbeat, so everything that was sent to it before that was sent has
        been received; and how the node is."""

    def on_unreachable(self, index: int) -> None:
        """Hear that a link to node `index` could not be made, or has ended; it will be tried again."""

    def on_refused(self, index: int, code: str, text: str) -> None:
        """Hear that node `index` answered our HELLO with GOODBYE; after the code "identity" it is not dialled again."""


class Owner(Protocol):
    """What a link tells whoever made it: the listener or the dialer."""

    def on_connected(self, link: Link) -> None:
        """The connection stands; nothing was exchanged."""

    def on_greeting(self, link: Link, fields: dict[str, Any]) -> None:
        """The other side's HELLO or WELCOME, unchecked.  May raise MessageError."""

    def answer_ping(self, link: Link, sent_ns: int) -> Message:
        """Return the answer to a PING."""

    def on_heartbeat_reply(self, link: Link, pulse: m.HeartbeatReply) -> None:
        """The answer to our PING, on a link that we dialled."""

    def may_read(self, link: Link, data: bytes) -> bool:
        """Return whether much `data` of a link may be looked at now; else it is given to `receive` in a later turn."""

    def on_growth(self, link: Link) -> None:
        """The link holds much: answers that are not read, or a frame that is not finished."""

    def on_room(self, link: Link) -> None:
        """The link is full no more."""

    def on_ended(self, link: Link) -> None:
        """The link has ended (once per link, in a turn of its own); the connection may still linger."""

    def on_disconnected(self, link: Link) -> None:
        """The connection is gone."""


class Link(asyncio.Protocol):
    """One connection of either side.

    `kind` is "client" or "node" (empty before the handshake); `index` is the node's index in the configuration, or -1;
    `facts` are the fields of the other's HELLO or WELCOME; `code` and `reason` say why it ended, and `was_dismissed` is
    True if they came with the other side's GOODBYE.  `user` is who a client is, as the handler says.  `requests` is the
    handler's count of what is in flight for it; `idle_s` is for how long a client has had none, `quiet_s` for how long
    nothing was heard, both in whole ticks.  `is_full`: its answers are not read as fast as they are given.
    """

    __slots__ = (
        "_advanced",
        "_asked",
        "_call_soon",
        "_decoder",
        "_frame_s",
        "_full_s",
        "_greeting_s",
        "_heard",
        "_is_greeted",
        "_is_held",
        "_is_reading",
        "_limits",
        "_linger_s",
        "_loop",
        "_on_batch",
        "_outbox",
        "_outbox_bytes",
        "_outbox_bytes_max",
        "_owner",
        "_pings",
        "_silence_s_max",
        "_transport",
        "code",
        "idle_s",
        "index",
        "is_admitted",
        "is_dialled",
        "is_full",
        "is_open",
        "is_waiting",
        "kind",
        "quiet_s",
        "reason",
        "requests",
        "stats",
        "user",
        "was_dismissed",
    )  # fmt: skip

    def __init__(self, owner: Owner, limits: Limits, *, dialled_index: int = -1) -> None:
        self.kind = ""
        self.index = dialled_index
        self.stats: dict[str, Any] = {}
        self.code = self.reason = ""
        self.requests = 0
        self.user: Any = None
        self.is_dialled = dialled_index >= 0
        self.is_open = self.is_admitted = self.was_dismissed = False
        self._owner, self._limits = owner, limits
        self._loop = asyncio.get_running_loop()
        self._decoder = Decoder(HANDSHAKE_BYTES_MAX, _read_stranger)
        self._call_soon = self._loop.call_soon
        self._outbox: list[bytes] = []
        self._outbox_bytes = 0
        self._outbox_bytes_max = limits.outbox_bytes_max
        self._on_batch: Callable[[Link, list[Any]], None]
        self._transport: asyncio.Transport
        self.is_full = self.is_waiting = self._is_greeted = False
        self._is_held = self._is_reading = True
        self._heard = self._advanced = self._asked = False
        self.idle_s = 0.0
        self._pings = 0
        self.quiet_s = self._greeting_s = self._frame_s = self._full_s = self._linger_s = self._silence_s_max = 0.0

    # -- sending

    def send(self, message: Message) -> bool:
        """Queue one message for the write at the end of this turn.

        Returns False if nothing was queued: the link has ended, its outbox is full, or the message exceeds the frame
        limit.  True promises nothing about arrival.  The message may be changed afterwards: it is packed at once.
        """
        if self._is_held and not (self.is_open and self.unsent_bytes < self._outbox_bytes_max):
            return False
        packed = pack(message)
        outbox = self._outbox
        if not outbox:
            self._call_soon(self.flush)
        outbox.append(packed)
        self._outbox_bytes = held_bytes = self._outbox_bytes + len(packed)
        return held_bytes < BATCH_BYTES or self._outbox_grew()

    def send_short(self, message: Message) -> bool:
        """Queue a message of some hundred bytes although the outbox is full: in the place of one that it did not take.

        Returns False if the link has ended.
        """
        is_held, self._is_held = self._is_held, False
        is_queued = self.is_open and self.send(message)
        self._is_held = is_held or self._is_held
        return is_queued

    def _outbox_grew(self) -> bool:
        """The outbox is large: take the last message back if it alone is too large, and refuse more at the limit.  What
        is there leaves now, so that it shows whether the other side reads."""
        packed_bytes = len(self._outbox[-1])
        try:
            check_fits(packed_bytes, self._limits.frame_bytes_max)
        except FrameError as error:
            del self._outbox[-1]
            self._outbox_bytes -= packed_bytes
            _log.error("a message for the %s at the other end was dropped: %s", self.kind or "stranger", error)
            return False
        self.flush()
        self._owner.on_growth(self)
        return True

    def close(self, code: str, reason: str) -> None:
        """End the link: send what is queued and a GOODBYE, then disconnect.  Does nothing to a link that has ended."""
        if not self.is_open:
            return
        reason = reason[:REASON_CHARACTERS_MAX]
        self._end(code, reason)
        goodbye = pack(m.Goodbye(code, reason))
        self._outbox.append(goodbye)
        self._outbox_bytes += len(goodbye)
        self._transport.write(self._take_outbox())
        # What still comes in is read and dropped, and only our half is shut: closing a socket with unread bytes resets
        # the connection, and the reset can overtake the GOODBYE.
        self._read_or_not()
        try:
            self._transport.write_eof()
        except (OSError, RuntimeError):  # the other side has reset the connection, and we were not told yet
            self._transport.abort()

    def abort(self, code: str, reason: str) -> None:
        """End the link and reset the connection; what is queued is dropped.  May follow `close`."""
        if self.is_open:
            self._end(code, reason)
        self._transport.abort()

    @property
    def unsent_bytes(self) -> int:
        """Bytes that were queued and that the operating system has not taken yet."""
        return self._outbox_bytes + self._transport.get_write_buffer_size()

    @property
    def held_bytes(self) -> int:
        """Bytes that this node holds for the other side: what it has not read, and what it has not finished."""
        return self.unsent_bytes + self._decoder.held_bytes

    def wait(self, is_waiting: bool) -> None:
        """Say whether requests of this link wait for their turn: meanwhile it is not read.  For owners."""
        self.is_waiting = is_waiting
        self._read_or_not()

    def _has_ended(self) -> bool:
        return not self.is_open

    def flush(self) -> None:
        """Send what is queued now, not at the end of this turn."""
        if self.is_open and self._outbox:
            self._transport.write(self._take_outbox())
            self._is_held = self.is_full

    def _take_outbox(self) -> bytes:
        data = join(self._outbox, self._outbox_bytes)
        self._outbox, self._outbox_bytes = [], 0
        return data

    def _end(self, code: str, reason: str) -> None:
        self.is_open = False
        self._is_held = True
        self.code, self.reason = code, reason
        self._loop.call_soon(self._owner.on_ended, self)

    # -- the handshake is through

    def admit(
        self,
        kind: str,
        frame_bytes_max: int,
        on_batch: Callable[[Link, list[Any]], None],
        silence_s_max: float,
    ) -> None:
        """Let what a client or a node may say through to `on_batch`; for owners.

        `silence_s_max` is how long the other side may say nothing at all; 0 means for ever.
        """
        self.kind = kind
        self.is_admitted = True
        self._on_batch, self._silence_s_max = on_batch, silence_s_max
        self._decoder.frame_bytes_max = frame_bytes_max
        self._decoder.read = _read_node
        if kind == "client":
            self._outbox_bytes_max //= 4
            self._decoder.read = _read_client

    @property
    def certificate(self) -> Mapping[str, Any]:
        """What the other side has shown, verified, as `ssl.SSLSocket.getpeercert` returns it; empty: nothing."""
        return self._transport.get_extra_info("peercert") or {}

    @property
    def address(self) -> str:
        """From where the other side comes."""
        return str((self._transport.get_extra_info("peername") or ("",))[0])

    @property
    def is_sealed(self) -> bool:
        """Whether nobody can listen."""
        return self._transport.get_extra_info("ssl_object") is not None

    # -- called by the transport

    def go_over(self, transport: asyncio.Transport) -> None:
        """Send and listen through another transport from now on, before anything was said."""
        self._transport = transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Begin; asyncio calls this."""
        self._transport = cast("asyncio.Transport", transport)
        self._transport.set_write_buffer_limits(high=WRITE_HIGH_WATER_BYTES)
        self.is_open = True
        self._is_held = False
        self._owner.on_connected(self)

    def data_received(self, data: bytes) -> None:
        """Take bytes of the stream; asyncio calls this."""
        self._heard = True
        if not self.is_open or (len(data) > SHORT_BYTES and not self._owner.may_read(self, data)):
            return
        try:
            self.receive(data)
        except Exception as error:
            self._fail(error)

    def receive(self, data: bytes) -> None:
        """Decode what has come and hand it on; owners call it within `guard`."""
        is_whole = False
        decoder = self._decoder
        decoder.take(data)
        while (batch := decoder.next()) is not None:
            is_whole = self._advanced = True
            if _OWN.isdisjoint(map(type, batch)):  # nearly every frame
                self._asked = True
                self._on_batch(self, batch)
            else:
                self._take_mixed(batch)
            if not self.is_open:
                return
        if not is_whole:
            self._owner.on_growth(self)

    def begins_small(self, data: bytes) -> bool:
        """Return whether what has come begins with a frame that is a small part of it: others as small may follow."""
        length = int.from_bytes(data[:HEADER_BYTES], "big")
        return length < len(data) // 8 and not self._decoder.is_mid_frame

    def guard(self, work: Callable[[], None]) -> None:
        """Do what was put off, like what has just come."""
        try:
            work()
        except Exception as error:
            self._fail(error)

    def _fail(self, error: Exception) -> None:
        """End the link for what was wrong with it; anything else that was raised is for the loop's handler."""
        if isinstance(error, FrameError | MessageError):
            hint = "" if self.is_admitted else f" (this port speaks the kvnode protocol {m.PROTOCOL_VERSION})"
            self.close("protocol", f"{str(error)[: REASON_CHARACTERS_MAX - len(hint)]}{hint}")
            return
        self.abort("internal", "the node failed while it handled a message")
        # asyncio would lose it if it is an OSError
        context = {"message": f"the handler of a {self.kind} link failed", "exception": error, "protocol": self}
        self._loop.call_exception_handler(context)

    def eof_received(self) -> bool:
        """The other side will send no more; asyncio calls this and closes the connection."""
        if self.is_open:
            self._end("lost", "the other side closed the connection")
        return False

    def connection_lost(self, exc: Exception | None) -> None:
        """The connection is gone; asyncio calls this."""
        if self.is_open:
            self._end("tls" if isinstance(exc, TlsError) else "lost", f"the connection was lost: {exc or 'closed'}")
        self._owner.on_disconnected(self)

    def pause_writing(self) -> None:
        """The other side does not keep up with reading; asyncio calls this."""
        self.is_full = self._is_held = True
        self._read_or_not()

    def resume_writing(self) -> None:
        """The transport has room again; asyncio calls this."""
        self.is_full = False
        self._full_s = 0.0
        if self.is_open:
            self._is_held = False
            self._owner.on_room(self)
            self._read_or_not()

    def _read_or_not(self) -> None:
        """Read unless this side has to catch up, or the other; once the link has ended, to find the end."""
        is_reading = not self.is_open or self.is_dialled or not (self.is_full or self.is_waiting)
        if is_reading != self._is_reading:
            self._is_reading = is_reading
            if is_reading:
                self._transport.resume_reading()
            else:
                self._transport.pause_reading()

    # -- receiving

    def _take_mixed(self, batch: list[Any]) -> None:
        """Split a batch that holds messages for the link itself, in order."""
        passed: list[Any] = []
        for message in batch:
            if type(message) not in _OWN:
                passed.append(message)
                continue
            if passed:
                self._on_batch(self, passed)
                passed = []
            if self._has_ended():
                return
            self._take_own(message)
        if passed and not self._has_ended():
            self._on_batch(self, passed)

    def _take_own(self, message: Message) -> None:
        if isinstance(message, m.Goodbye):
            self.was_dismissed = True
            self._end(message.code[:REASON_CHARACTERS_MAX], message.reason[:REASON_CHARACTERS_MAX])
            self._transport.close()
        elif self.is_admitted and isinstance(message, m.Ping):
            self._pings += 1
            if self._pings > PINGS_MAX:
                raise MessageError(f"more than {PINGS_MAX} PINGs came at once")
            self.send(self._owner.answer_ping(self, message.sent_ns))
        elif self.is_admitted and self.is_dialled and isinstance(message, m.HeartbeatReply):
            self._owner.on_heartbeat_reply(self, message)
        elif not self._is_greeted and isinstance(message, m.Welcome if self.is_dialled else m.Hello):
            self._is_greeted = True
            self._owner.on_greeting(self, message.fields)
        else:
            when = f"on a link of a {self.kind}" if self.is_admitted else "before the handshake was through"
            raise MessageError(f"{type(message).__name__.upper()} came {when}")

    # -- the passing of time

    def tick(self, elapsed_s: float) -> None:
        """Count `elapsed_s` towards every timeout of this link and end it if one has run out; for owners."""
        if not self.is_open:
            self._linger_s += elapsed_s
            if self._linger_s >= LINGER_S:
                self._transport.abort()
            self.idle_s = 0.0
            return
        self.quiet_s = 0.0 if self._heard or not self._is_reading else self.quiet_s + elapsed_s
        self._frame_s = self._frame_s + elapsed_s if self._decoder.is_mid_frame and not self._advanced else 0.0
        self._full_s = self._full_s + elapsed_s if self.is_full else 0.0
        is_idle = self.kind == "client" and not (self._asked or self.requests or self.is_full)
        self.idle_s = self.idle_s + elapsed_s if is_idle else 0.0
        self._heard = self._advanced = self._asked = False
        self._pings = 0
        overdue = self._overdue(elapsed_s)
        if overdue is not None:
            self.close(overdue.code, overdue.text)

    def _overdue(self, elapsed_s: float) -> Refusal | None:
        limits = self._limits
        if not self._is_greeted:
            self._greeting_s += elapsed_s
            if self._greeting_s >= limits.handshake_timeout_s:
                return Refusal("protocol", f"no handshake within {limits.handshake_timeout_s:g} s")
        if self._frame_s >= limits.frame_timeout_s:
            return Refusal("protocol", f"a frame was not completed within {limits.frame_timeout_s:g} s")
        if self._full_s >= limits.frame_timeout_s and not self.is_dialled:
            return Refusal("overloaded", f"answers were not read for {limits.frame_timeout_s:g} s")
        if self._silence_s_max and self.quiet_s >= self._silence_s_max:
            return Refusal("silent", f"nothing was heard for {self._silence_s_max:g} s")
        return None
