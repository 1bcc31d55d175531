"""Outbound links: one per peer, with heartbeats, clock samples, silence timeouts and reconnection backoff."""

from __future__ import annotations

import asyncio
import contextlib
import gc
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from typing import Any
from uuid import uuid4

import pytest
from unit.fakes import ManualClock, ManualTimers, manual_runtime
from unit.name_server import name_server
from unit.server.net import harness
from unit.server.net.harness import (
    NODE,
    NODE_HELLO,
    WELCOME_FIELDS,
    RawPeer,
    Recorder,
    advancing_time,
    open_listener,
    raw_peer_protocol,
    run_until,
)

from kvclient.wire.handshake import MIN_VERSION, PROTOCOL_VERSION
from kvnode.config import Limits
from kvnode.local.plan import free_ports
from kvnode.server.messages import Accepted, Goodbye, HeartbeatReply, Hello, PrepareInReserve, Status, Welcome
from kvnode.server.net.connection import Refusal, SocketLink
from kvnode.server.net.dialer import Dialer


class RecordingPeerHandler(Recorder):
    """A peer handler that records its calls."""

    def __init__(self) -> None:
        super().__init__()
        self.received: list[tuple[Any, ...]] = []
        self.reasons: list[str] = []
        self.unreachable = 0
        self.verdict: Refusal | None = None

    def _note(self, *what: Any) -> None:
        self.received.append(what)
        self._changed.set()

    def hello(self) -> dict[str, Any]:
        return NODE_HELLO

    def accept_welcome(self, index: int, welcome: dict[str, Any]) -> Refusal | None:
        self._note("welcome", index)
        return self.verdict

    def on_peer_up(self, index: int, link: SocketLink) -> None:
        self._note("up", index)

    def on_peer_lost(self, index: int, link: SocketLink) -> None:
        self._note("lost", index, link.code)
        self.reasons.append(link.reason)

    def on_peer_relinked(self, index: int) -> Callable[[], None]:
        self._note("relinked", index)
        return lambda: self._note("retired", index)

    def on_batch(self, link: SocketLink, batch: list[Any]) -> None:
        self._note("batch", link.index, batch)

    def on_heartbeat(self, index: int, reply: HeartbeatReply) -> None:
        self._note("heartbeat", index, reply)

    def on_unreachable(self, index: int) -> None:
        self.unreachable += 1
        self._changed.set()

    def on_refused(self, index: int, code: str, text: str) -> None:
        self._note("refused", index, code, text)

    def count(self, *what: Any) -> int:
        return sum(one[: len(what)] == what for one in self.received)


@dataclass
class DialerFixture:
    """A dialer on manual time, and a server on which the test plays the peer."""

    peers: Dialer
    handler: RecordingPeerHandler
    clock: ManualClock
    timers: ManualTimers
    calls: asyncio.Queue[RawPeer]

    async def call(self) -> RawPeer:
        """Return the next incoming connection, after reading its HELLO."""
        one = await asyncio.wait_for(self.calls.get(), 20)
        assert await one.receive() == Hello(NODE_HELLO)
        return one

    async def established(self) -> RawPeer:
        """Return the next connection once it is up and its second heartbeat is in flight."""
        one = await self.welcomed()
        await self.come_up(one)
        self.peers._heartbeat()
        return one

    async def welcomed(self) -> RawPeer:
        """Return the next connection, after sending it a WELCOME."""
        one = await self.call()
        await one.send(Welcome(WELCOME_FIELDS))
        return one

    async def come_up(self, one: RawPeer) -> None:
        """Reply to a connection's first heartbeat with the local time, and wait until the link is up."""
        before = self.handler.count("up", 0)
        ping = await one.receive()
        await one.send(HeartbeatReply(ping.sent_ns, self.clock.wall_ms(), 1, 0, 0, 0, 0))
        await self.handler.until(lambda: self.handler.count("up", 0) == before + 1)

    async def idle(self) -> None:
        """Run the event loop until a reconnection is scheduled."""
        await run_until(lambda: bool(any(delay_s <= Limits().reconnect_max_s for delay_s in self._dials_s())))

    def _dials_s(self) -> list[float]:
        return [peer.timer.due_s - self.clock.now_s for peer in self.peers._peers.values() if peer.timer]  # type: ignore[attr-defined]


@contextlib.asynccontextmanager
async def open_dialer(*, listen: bool = True, host: str = "127.0.0.1", **limits: Any) -> AsyncIterator[DialerFixture]:
    runtime, clock, timers = manual_runtime()
    calls: asyncio.Queue[RawPeer] = asyncio.Queue()
    remotes: list[RawPeer] = []

    def on_call(remote: RawPeer) -> None:
        remotes.append(remote)
        calls.put_nowait(remote)

    loop = asyncio.get_running_loop()
    tcp_server = await loop.create_server(
        lambda: raw_peer_protocol(on_call, is_server=True), "127.0.0.1", free_ports(1)[0]
    )
    port = tcp_server.sockets[0].getsockname()[1]
    if not listen:
        tcp_server.close()
    handler = RecordingPeerHandler()
    peers = Dialer({0: (host, port)}, handler, Limits(**limits), runtime, harness.mode.dialled)
    await peers.start()
    try:
        yield DialerFixture(peers, handler, clock, timers, calls)
    finally:
        for one in remotes:
            one.hang_up()
        async with advancing_time(timers):
            await peers.close()
        tcp_server.close()


async def test_peer_is_up_after_its_first_heartbeat_reply() -> None:
    async with open_dialer() as one:
        remote = await one.welcomed()
        await one.handler.until(lambda: one.handler.count("welcome", 0) == 1)
        assert one.peers.links == [None], "its clock is not known"
        await one.come_up(remote)
        assert [each[0] for each in one.handler.received] == ["welcome", "heartbeat", "up"]
        link = one.peers.links[0]
        assert (link.kind, link.index, link.greeting) == ("node", 0, WELCOME_FIELDS)
        assert link.send(PrepareInReserve(1, 1, b"k", b"b"))
        assert await remote.receive() == PrepareInReserve(1, 1, b"k", b"b")
        await remote.send(Accepted(1, b""))
        await one.handler.until(lambda: ("batch", 0, [Accepted(1, b"")]) in one.handler.received)


async def test_link_is_replaced_without_a_gap_and_still_delivers_replies() -> None:
    """S7"""
    async with open_dialer() as one:
        first = await one.established()
        old, ping = one.peers.links[0], await first.receive()
        one.peers.renew()
        second = await one.welcomed()
        assert one.peers.links == [old]
        await one.come_up(second)
        new, heartbeats = one.peers.links[0], one.handler.count("heartbeat")
        assert [each[0] for each in one.handler.received[-3:]] == ["relinked", "heartbeat", "up"]
        assert one.peers.connections == [old, new]
        await first.send(HeartbeatReply(ping.sent_ns, 0, 1, 0, 0, 0, 0), Accepted(1, b""))
        first.hang_up()
        await one.handler.until(lambda: one.handler.count("retired") == 1)
        assert ("batch", 0, [Accepted(1, b"")]) in one.handler.received
        assert (one.peers.links, one.handler.count("heartbeat"), one.handler.count("lost")) == ([new], heartbeats, 0)


async def test_link_stays_up_while_its_successors_fail() -> None:
    async with open_dialer() as one:
        await one.established()
        old, peer = one.peers.links[0], one.peers._peers[0]
        for serial in "112":
            assert peer.successor is None
            one.peers.on_certificate(0, {"serialNumber": serial})
        (await one.call()).hang_up()
        await run_until(lambda: peer.successor is None)
        assert (one.peers.links, one.handler.unreachable) == ([old], 0)
        await run_until(lambda: peer.attempt is None)
        one.peers._heartbeat()
        await one.come_up(await one.welcomed())
        assert one.handler.count("relinked") == 1


async def test_link_that_ends_before_its_successor_is_up_is_lost_and_redialled() -> None:
    async with open_dialer() as one:
        first = await one.established()
        one.peers.renew()
        second = await one.call()
        first.hang_up()
        assert type(await second.receive()) is Goodbye
        one.peers.nudge(0)
        await one.established()
        assert (one.handler.count("lost"), one.handler.count("relinked")) == (1, 0)


async def test_abandoned_attempt_that_connects_does_not_displace_the_link() -> None:
    """This typically follows a process pause, when the attempt has both timed out and connected.

    With two links, one would get no heartbeats, be closed as silent and be redialled, indefinitely.
    """
    async with open_dialer() as one:
        await one.established()
        link = one.peers.links[0]
        one.peers._attempt(one.peers._peers[0])
        other = await asyncio.wait_for(one.calls.get(), 20)
        assert type(await other.receive()) is Goodbye
        assert await other.receive() is None
        other.hang_up()
        await run_until(lambda: len(one.peers._ticker.links) == 1)
        assert one.peers.links[0] is link
        assert one.handler.count("lost", 0) == 0
        assert one.peers._peers[0].timer is None


async def test_attempt_cancelled_as_it_connects_leaves_no_link() -> None:
    """uvloop closes such a connection without a callback, so a later write would raise and stop the node."""
    async with open_dialer() as one:
        peer, say_hello = one.peers._peers[0], one.handler.hello

        def hello() -> dict[str, Any]:
            one.handler.hello = say_hello  # type: ignore[method-assign]
            peer.attempt.cancel()
            return say_hello()

        one.handler.hello = hello  # type: ignore[method-assign]
        await one.handler.until(lambda: one.handler.unreachable == 1)
        assert not one.peers._ticker.links
        assert peer.connection is None
        await one.idle()
        (await one.calls.get()).hang_up()
        one.timers.advance(Limits().reconnect_max_s)
        await one.established()


async def test_dialer_and_listener_exchange_messages() -> None:
    async with open_listener() as server:
        handler = RecordingPeerHandler()
        runtime, _, timers = manual_runtime()
        peers = Dialer({0: ("127.0.0.1", server.listener.port)}, handler, Limits(), runtime, harness.mode.dialled)
        await peers.start()
        await handler.until(lambda: handler.count("up", 0) == 1)
        link = peers.links[0]
        server.handler.on_batch_do = lambda back, batch: [back.send(Accepted(each.number, b"")) for each in batch]
        assert link.send(PrepareInReserve(7, 1, b"k", b"b"))
        await handler.until(lambda: ("batch", 0, [Accepted(7, b"")]) in handler.received)
        async with advancing_time(timers):
            await peers.close()
        await server.handler.until(lambda: bool(server.handler.lost))
        assert server.handler.lost[0].code == "shutdown"
        assert handler.count("lost", 0) == 1


async def test_offset_is_the_median_of_recent_samples_and_outlives_the_link() -> None:
    """R4: an unreachable peer keeps its last measured offset; an unmeasured offset is None."""
    async with open_dialer() as one:
        remote = await one.welcomed()
        assert one.peers.offset_ms(0) is None
        assert one.peers.rtt_ms(0) is None
        for offset_ms in (100, 300, -50, 9_999, 120):
            await reply_after(one, remote, 0.01, offset_ms)
        assert one.peers.offset_ms(0) == (120, 0)
        assert one.peers.rtt_ms(0) == pytest.approx(10, abs=0.1)
        remote.hang_up()
        await one.handler.until(lambda: one.handler.count("lost", 0) == 1)
        assert one.peers.offset_ms(0) == (120, 0)
        one.clock.now_s += 30
        one.clock.offset_ms += 5_000  # a local clock step shows immediately, even for unreachable peers
        assert one.peers.offset_ms(0) == (120 - 5_000, 0)


async def test_heartbeat_reply_is_reported_with_its_send_time_and_fields() -> None:
    """The reply confirms that everything sent before that time was received."""
    async with open_dialer() as one:
        remote = await one.established()
        ping = await remote.receive()
        sent_s = one.clock.now_s
        one.clock.now_s += 0.5
        await remote.send(HeartbeatReply(ping.sent_ns, one.clock.wall_ms(), 1, 17, 2500, 900, 5))
        await one.handler.until(lambda: one.handler.count("heartbeat") == 2)
        (*_, reply) = one.handler.received[-1]
        assert reply.sent_ns / 1e9 == pytest.approx(sent_s)
        assert (reply.epoch, reply.in_flight, reply.loop_us, reply.commit_us, reply.majority_time_ms) == (
            1,
            17,
            2500,
            900,
            5,
        )


@pytest.mark.parametrize("sent_ns", [-1, 0, 1 << 62])
async def test_reply_with_implausible_send_time_is_not_sampled(sent_ns: int) -> None:
    async with open_dialer() as one:
        remote = await one.established()
        await remote.send(HeartbeatReply(sent_ns, 5, 1, 0, 0, 0, 0), Accepted(1, b""))
        await one.handler.until(lambda: one.handler.count("batch") == 1)
        assert one.peers.offset_ms(0) == (0, 0)


async def reply_after(one: DialerFixture, remote: RawPeer, rtt_s: float, ahead_ms: int) -> None:
    """Reply to the next PING after `rtt_s`, with a clock that is `ahead_ms` ahead and was read halfway."""
    ping = await remote.receive()
    one.clock.now_s = ping.sent_ns / 1e9 + rtt_s
    wall_ms = round(one.clock.wall_ms() - rtt_s * 500 + ahead_ms)
    received = one.handler.count("heartbeat")
    await remote.send(HeartbeatReply(ping.sent_ns, wall_ms, 1, 0, 0, 0, 0))
    await one.handler.until(lambda: one.handler.count("heartbeat") > received)
    one.timers.advance(Limits().heartbeat_s)


async def test_slow_reply_bounds_the_offset_by_half_its_round_trip() -> None:
    """R4: a paused node must not be mistaken for a skewed one, but high latency must not hide skew indefinitely."""
    async with open_dialer() as one:
        remote = await one.welcomed()
        await reply_after(one, remote, 0.5, 40_000)
        assert one.peers.offset_ms(0) == (40_000, 250)
        await reply_after(one, remote, 0.3, 40_020)
        await reply_after(one, remote, 0.9, 40_300)
        assert one.peers.offset_ms(0) == (40_020, 150)  # the sample with the smallest error
        await reply_after(one, remote, 0.01, 40_060)
        assert one.peers.offset_ms(0) == (40_060, 0)


async def test_slow_reply_is_ignored_unless_it_proves_a_clock_change() -> None:
    async with open_dialer() as one:
        remote = await one.welcomed()
        await reply_after(one, remote, 0.01, 100)
        await reply_after(one, remote, 0.4, 250)
        assert one.peers.offset_ms(0) == (100, 0)
        await reply_after(one, remote, 0.3, 60_000)
        assert one.peers.offset_ms(0) == (60_000, 150)


async def test_unreachable_peer_is_reported_to_the_handler() -> None:
    """R1: a restarted node need not wait for an unreachable peer to accept its identity."""
    async with open_dialer(listen=False) as one:
        await one.handler.until(lambda: one.handler.unreachable == 1)
    async with open_dialer() as one:
        remote = await one.call()
        assert one.handler.unreachable == 0
        remote.hang_up()
        await one.handler.until(lambda: one.handler.unreachable == 1)


async def test_peer_that_connects_inbound_is_dialled_immediately() -> None:
    """A restarted node becomes reachable at once, instead of after the longest backoff."""
    async with open_dialer() as one:
        remote = await one.established()
        remote.hang_up()
        await one.handler.until(lambda: one.handler.count("lost", 0) == 1)
        assert one.peers._peers[0].timer is not None
        one.peers.nudge(0)
        assert one.peers._peers[0].timer is None
        assert one.peers._peers[0].attempt is not None


async def test_silent_peer_is_lost_once_and_redialled() -> None:
    async with open_dialer() as one:
        await one.established()
        one.timers.advance(Limits().link_silence_s + 1)
        await one.handler.until(lambda: one.handler.count("lost", 0) == 1)
        assert ("lost", 0, "silent") in one.handler.received
        assert one.peers.links == [None]
        one.timers.advance(Limits().reconnect_max_s)
        await one.established()
        assert one.handler.count("lost", 0) == 1
        assert one.handler.count("up", 0) == 2


async def test_links_time_out_sooner_when_most_peers_are_silent() -> None:
    """The node is probably partitioned, and its clients still have time to try another node."""
    limits = Limits()
    async with open_dialer() as one:
        await one.established()
        one.timers.advance(4 * limits.heartbeat_s)
        assert 4 * limits.heartbeat_s < limits.link_silence_s
        await one.handler.until(lambda: one.handler.count("lost", 0) == 1)
        assert "from most nodes" in one.handler.reasons[0]


async def test_peer_that_replies_to_pings_stays_up() -> None:
    async with open_dialer() as one:
        remote = await one.established()
        for _ in range(30):
            ping = await remote.receive()
            await remote.send(HeartbeatReply(ping.sent_ns, 0, 1, 0, 0, 0, 0), Accepted(1, b""))
            before = one.handler.count("batch")
            await one.handler.until(lambda before=before: one.handler.count("batch") > before)  # type: ignore[misc]
            one.timers.advance(Limits().heartbeat_s)
        assert one.handler.count("lost") == 0


async def test_lost_link_is_reported_once_and_redialled() -> None:
    async with open_dialer() as one:
        for round_number in range(1, 4):
            remote = await one.established()
            link = one.peers.links[0]
            remote.reset()
            await one.handler.until(lambda n=round_number: one.handler.count("lost", 0) == n)  # type: ignore[misc]
            assert not link.is_open
            assert link.send(PrepareInReserve(1, 1, b"k", b"b")) is False
            one.timers.advance(Limits().reconnect_max_s)
        await one.established()


async def test_reconnect_backoff_grows_with_jitter_up_to_its_limit() -> None:
    async with open_dialer(listen=False) as one:
        pauses = []
        for _ in range(12):
            await one.idle()
            (pause_s,) = one._dials_s()
            pauses.append(pause_s)
            one.timers.advance(pause_s)
        limits = Limits()
        longest_s = [min(limits.reconnect_max_s, limits.reconnect_min_s * 2.0 ** (n + 1)) for n in range(12)]
        assert all(limits.reconnect_min_s <= pause <= most for pause, most in zip(pauses, longest_s, strict=True))
        assert len({round(pause, 6) for pause in pauses}) == 12
        assert max(pauses) > 0.5


async def test_healthy_link_resets_the_backoff() -> None:
    async with open_dialer() as one:
        one.peers._peers[0].failures = 12
        remote = await one.established()
        ping = await remote.receive()
        await remote.send(HeartbeatReply(ping.sent_ns, 0, 1, 0, 0, 0, 0))
        await run_until(lambda: not one.peers._peers[0].failures)
        remote.hang_up()
        await one.idle()
        assert one._dials_s()[0] <= 2 * Limits().reconnect_min_s


async def test_rejection_by_the_peer_is_reported_and_retried() -> None:
    async with open_dialer() as one:
        remote = await one.call()
        await remote.send(Goodbye("cluster", "this is cluster b"))
        await one.handler.until(lambda: bool(one.handler.received))
        assert one.handler.received == [("refused", 0, "cluster", "this is cluster b")]
        one.timers.advance(Limits().reconnect_max_s)
        await one.established()


async def test_identity_rejection_is_not_retried() -> None:
    """R1: the rejected node stops and logs the reason."""
    async with open_dialer() as one:
        remote = await one.call()
        await remote.send(Goodbye("identity", "n2 is known under another id"))
        await one.handler.until(lambda: bool(one.handler.received))
        assert one.handler.received == [("refused", 0, "identity", "n2 is known under another id")]
        assert one._dials_s() == []
        assert one.peers._peers[0].attempt is None


async def test_goodbye_on_an_established_link_is_a_loss_not_a_rejection() -> None:
    async with open_dialer() as one:
        remote = await one.established()
        await remote.send(Goodbye("shutdown", "the node is shutting down"))
        await one.handler.until(lambda: one.handler.count("lost", 0) == 1)
        assert one.handler.count("refused") == 0
        await one.idle()


async def test_welcome_rejected_by_the_handler_gets_a_goodbye_with_the_reason() -> None:
    async with open_dialer() as one:
        one.handler.verdict = Refusal("cluster", "that is another cluster")
        remote = await one.call()
        await remote.send(Welcome(WELCOME_FIELDS))
        assert await remote.receive() == Goodbye("cluster", "that is another cluster")
        assert one.handler.received == [("welcome", 0)]
        assert one.peers.links == [None]
        await one.idle()


@pytest.mark.parametrize(
    ("welcome", "text"),
    [
        ({**WELCOME_FIELDS, "protocol": PROTOCOL_VERSION + 1}, "uses protocol 2, this node uses 1"),
        ({}, "WELCOME lacks the field 'protocol'"),
        ({**WELCOME_FIELDS, "time_ms": "now"}, "got `str` - at `$[0][1].time_ms`"),
        ({**WELCOME_FIELDS, "epoch": -5}, ">= 0 - at `$[0][1].epoch`"),
        ({**WELCOME_FIELDS, "version": MIN_VERSION - 1}, "upgrade them together"),
        ({name: value for name, value in WELCOME_FIELDS.items() if name not in NODE}, "WELCOME lacks the field"),
    ],
)
async def test_malformed_welcome_is_rejected_with_the_cause(welcome: dict[str, Any], text: str) -> None:
    async with open_dialer() as one:
        remote = await one.call()
        await remote.send(Welcome(welcome))
        received = await remote.receive()
        assert (type(received), received.code) == (Goodbye, "protocol")
        assert text in received.reason
        assert one.handler.received == []


@pytest.mark.parametrize("answer", [b"HTTP/1.1 400 Bad Request\r\n\r\n", b"\x00\x00\x00\x01\xc1", b"SSH-2.0-x\r\n"])
async def test_server_with_another_protocol_is_disconnected_and_redialled(answer: bytes) -> None:
    async with open_dialer() as one:
        remote = await one.call()
        await remote.write(answer)
        assert isinstance(await remote.receive(), Goodbye)
        await one.idle()
        assert one.handler.received == []


async def test_peer_without_welcome_is_closed_after_the_handshake_timeout() -> None:
    async with open_dialer() as one:
        remote = await one.call()
        one.timers.advance(Limits().handshake_timeout_s + 1)
        assert await remote.receive_all() == [Goodbye("silent", "no handshake within 5 s")]
        await one.idle()
        assert one.handler.received == []


@pytest.mark.parametrize("message", [Status("x"), Hello(NODE_HELLO), (999,)])
async def test_peer_that_sends_a_forbidden_message_is_disconnected(message: Any) -> None:
    async with open_dialer() as one:
        remote = await one.established()
        await remote.send(message)
        await one.handler.until(lambda: one.handler.count("lost", 0, "protocol") == 1)


async def test_peer_that_never_reads_is_still_read_and_its_outbox_is_bounded() -> None:
    """If both ends stopped reading while they cannot write, they would deadlock."""
    async with open_dialer(outbox_bytes_max=1 << 21) as one:
        remote = await one.established()
        remote.writer.transport.pause_reading()  # type: ignore[attr-defined]
        link = one.peers.links[0]
        while link.send(PrepareInReserve(1, 1, bytes(100_000), b"b")):
            await asyncio.sleep(0)
        assert link.unsent_bytes <= (1 << 21) + 200_000
        await remote.send(Accepted(1, b""))
        await one.handler.until(lambda: one.handler.count("batch", 0) == 1)
        one.timers.advance(Limits().link_silence_s + 2)
        await one.handler.until(lambda: one.handler.count("lost", 0, "silent") == 1)


async def test_outage_reports_address_start_time_and_error() -> None:
    async with open_dialer() as one:
        await one.established()
        assert one.peers.outage(0) is None
    async with open_dialer(listen=False) as one:
        for _ in range(6):
            await one.idle()
            one.timers.advance(Limits().reconnect_max_s)
        outage = one.peers.outage(0)
        assert outage is not None
        assert outage.address.startswith("127.0.0.1:")
        assert outage.since_s <= one.clock.now_s - 5 * Limits().reconnect_max_s
        assert "refused" in outage.last_error or "Connect call failed" in outage.last_error


async def test_close_sends_goodbye_on_every_link_and_stops_dialling() -> None:
    async with open_dialer() as one:
        remote = await one.established()
        async with advancing_time(one.timers):
            await one.peers.close()
        assert (await remote.receive_all())[-1] == Goodbye("shutdown", "the node is shutting down")
        assert ("lost", 0, "shutdown") in one.handler.received
        assert one.peers.links == [None]
        assert one._dials_s() == []


@pytest.mark.sampled(1)
async def test_a_lookup_that_fails_after_its_attempt_has_timed_out_does_not_reach_the_loop() -> None:
    raised: list[Any] = []
    asyncio.get_running_loop().set_exception_handler(lambda loop, context: raised.append(context))
    host = f"slow-{uuid4()}.test"
    with name_server() as names:
        async with open_dialer(host=host, handshake_timeout_s=0.01) as dialer:

            async def next_error() -> str:
                before = dialer.handler.unreachable
                dialer.peers.nudge(0)
                await dialer.handler.until(lambda: dialer.handler.unreachable > before)
                return dialer.peers.outage(0).last_error

            for _ in range(3):
                assert "its host did not resolve within" in await next_error()
            assert names.lookups[host] <= 1
            names.replies.set()
            while "its host does not resolve" not in await next_error():
                pass
    gc.collect()
    assert not raised


async def test_the_next_address_of_a_peer_is_tried_if_the_first_refuses() -> None:
    with name_server({"two-families.test": ["::1", "127.0.0.1"]}):
        async with open_dialer(host="two-families.test") as dialer:
            await dialer.established()
