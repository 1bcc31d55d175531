"""Tests of simulated connections: TCP's guarantees, their limits, and the effect of each link fault."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from math import inf
from random import Random
from typing import Any, cast

import pytest
from simulation.small import inside

from kvnode.testing.simulation.loop import SimLoop
from kvnode.testing.simulation.network import SOCKET_BYTES, SimNetwork
from kvnode.testing.simulation.processes import SimProcess
from kvnode.testing.simulation.transport import SimTransport

ADDRESS = ("host", 1)


class End(asyncio.Protocol):
    """A protocol that records all data and events at one end of a connection."""

    def __init__(self) -> None:
        self.received = b""
        self.pieces = 0
        self.events: list[str] = []
        self.error: Exception | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("SimTransport", transport)

    def data_received(self, data: bytes) -> None:
        self.received += data
        self.pieces += 1

    def eof_received(self) -> bool:
        self.events.append("eof")
        return False

    def connection_lost(self, exc: Exception | None) -> None:
        self.events.append("lost")
        self.error = exc

    def pause_writing(self) -> None:
        self.events.append("pause")

    def resume_writing(self) -> None:
        self.events.append("resume")


class Pair:
    """Two hosts: "a" connects and "b" listens."""

    def __init__(self, seed: int = 0) -> None:
        self.loop = SimLoop(Random(seed))  # type: ignore[abstract]  # the methods that it does not implement raise
        self.network = self.loop.network = SimNetwork(self.loop, Random(seed), {ADDRESS: "b"})
        self.processes = {name: self.loop.new_process(name, Random(name)) for name in "ab"}
        self.there, self.back = self.network.wire("a", "b"), self.network.wire("b", "a")
        self.accepted: list[End] = []
        self.listen(self.processes["b"])
        self.close = self.loop.dispose

    def run(self, main: Coroutine[Any, Any, None]) -> None:
        self.loop.run(self.processes["a"], main)

    def listen(self, process: SimProcess) -> None:
        def accept() -> End:
            self.accepted.append(End())
            return self.accepted[-1]

        self.network.listen(process, accept, ADDRESS)

    async def dial(self) -> tuple[End, End]:
        """Open a connection and return its client and server ends once both exist."""
        before = len(self.accepted)
        _, dialled = await self.loop.create_connection(End, *ADDRESS)
        while len(self.accepted) == before:
            await asyncio.sleep(0.001)
        return dialled, self.accepted[-1]

    def kill(self, *, silently: bool) -> None:
        """Kill the listening process."""
        self.loop.kill(self.processes["b"])
        self.network.on_process_exit(self.processes["b"], silently=silently)


# -- connecting


@inside(Pair)
async def test_refusing_link_and_unknown_address_both_refuse_the_connection(pair: Pair) -> None:
    pair.there.is_refused = True
    with pytest.raises(ConnectionRefusedError):
        await pair.dial()
    with pytest.raises(ConnectionRefusedError):
        await pair.loop.create_connection(End, "elsewhere", 1)


@pytest.mark.parametrize("blocked", ["there", "back"])
@inside(Pair)
async def test_connecting_over_a_blocked_link_waits_until_it_is_unblocked(pair: Pair, blocked: str) -> None:
    getattr(pair, blocked).is_blocked = True
    dialling = asyncio.create_task(pair.dial())
    await asyncio.sleep(10)
    assert not dialling.done()
    getattr(pair, blocked).is_blocked = False
    await dialling


# -- bytes


@pytest.mark.parametrize("seed", range(20))
@inside(Pair)
async def test_bytes_arrive_once_and_in_order_despite_splitting_and_delays(pair: Pair, seed: int) -> None:
    rng, wire = Random(seed), pair.there
    dialled, accepted = await pair.dial()
    wire.piece_bytes_max, wire.loss, wire.jitter_s = rng.choice((0, 1, 30)), rng.choice((0.0, 0.3)), 0.01
    sent = b""
    for _ in range(50):
        data = rng.randbytes(rng.randrange(1, 100))
        sent += data
        dialled.transport.write(data)
        if rng.random() < 0.3:
            wire.is_blocked = not wire.is_blocked
        if rng.random() < 0.3:
            wire.bytes_per_s = rng.choice((500, 50_000, inf))
        await asyncio.sleep(0.02 * rng.random())
    wire.is_blocked = False
    await asyncio.sleep(100)
    assert accepted.received == sent


@inside(Pair)
async def test_bandwidth_limit_applies_and_changes_affect_queued_bytes(pair: Pair) -> None:
    dialled, accepted = await pair.dial()
    pair.there.bytes_per_s, pair.there.piece_bytes_max = 1000, 40
    for _ in range(100):
        dialled.transport.write(bytes(1000))
    await asyncio.sleep(2.5)
    assert 2400 < len(accepted.received) < 2600
    assert accepted.pieces > 50
    pair.there.bytes_per_s = inf
    await asyncio.sleep(0.1)
    assert len(accepted.received) == 100_000


@inside(Pair)
async def test_blocked_bytes_are_never_delivered_on_a_later_connection(pair: Pair) -> None:
    dialled, accepted = await pair.dial()
    pair.there.is_blocked = True
    dialled.transport.write(b"first")
    accepted.transport.write(b"back")
    await asyncio.sleep(1)
    assert dialled.received == b"back", "the reverse direction must not be blocked"
    dialled.transport.abort()
    await asyncio.sleep(1)
    assert (accepted.received, accepted.events) == (b"", [])
    pair.there.is_blocked = False
    again, accepted_again = await pair.dial()
    again.transport.write(b"second")
    await asyncio.sleep(1)
    assert accepted_again.received == b"second"
    assert accepted.events == ["lost"]
    assert b"first".startswith(accepted.received)


# -- back-pressure


@inside(Pair)
async def test_slow_reader_pauses_and_resumes_the_writer(pair: Pair) -> None:
    dialled, accepted = await pair.dial()
    dialled.transport.set_write_buffer_limits(high=1000)
    accepted.transport.pause_reading()
    dialled.transport.write(bytes(SOCKET_BYTES + 1000))
    assert dialled.events == []
    dialled.transport.write(b"x")
    assert dialled.events == ["pause"]
    assert dialled.transport.get_write_buffer_size() == 1001
    await asyncio.sleep(1)
    assert accepted.received == b""
    accepted.transport.resume_reading()
    await asyncio.sleep(1)
    assert dialled.events == ["pause", "resume"]
    assert len(accepted.received) == SOCKET_BYTES + 1001


@inside(Pair)
async def test_a_paused_process_does_not_read(pair: Pair) -> None:
    dialled, accepted = await pair.dial()
    pair.loop.pause(pair.processes["b"])
    dialled.transport.write(bytes(2 * SOCKET_BYTES))
    await asyncio.sleep(1)
    assert dialled.events == ["pause"]
    pair.loop.resume(pair.processes["b"])
    await asyncio.sleep(1)
    assert dialled.events == ["pause", "resume"]
    assert len(accepted.received) == 2 * SOCKET_BYTES


# -- closing


@inside(Pair)
async def test_close_delivers_bytes_written_before_it(pair: Pair) -> None:
    dialled, accepted = await pair.dial()
    dialled.transport.write(bytes(3 * SOCKET_BYTES))
    dialled.transport.close()
    dialled.transport.write(b"too late")
    await asyncio.sleep(1)
    assert len(accepted.received) == 3 * SOCKET_BYTES
    assert (accepted.events, accepted.error) == (["eof", "lost"], None)
    assert (dialled.events[-1], dialled.error) == ("lost", None)


@inside(Pair)
async def test_writing_to_a_closed_peer_resets_the_sender(pair: Pair) -> None:
    dialled, accepted = await pair.dial()
    pair.back.is_blocked = True
    accepted.transport.close()
    await asyncio.sleep(1)
    dialled.transport.write(b"who is there?")
    await asyncio.sleep(1)
    assert dialled.events == []
    pair.back.is_blocked = False
    await asyncio.sleep(1)
    assert "lost" in dialled.events


@pytest.mark.parametrize("seed", range(20))
@inside(Pair)
async def test_reset_reaches_both_ends_and_truncates_the_stream(pair: Pair, seed: int) -> None:
    dialled, accepted = await pair.dial()
    sent = bytes(range(200))
    for at in range(0, 200, 10):
        dialled.transport.write(sent[at : at + 10])
        if at == 50:
            pair.network.reset("a", "b")
        await asyncio.sleep(0.0001)
    await asyncio.sleep(1)
    assert sent.startswith(accepted.received)
    assert len(accepted.received) < 200
    assert isinstance(dialled.error, ConnectionResetError)
    assert isinstance(accepted.error, ConnectionResetError)


@inside(Pair)
async def test_black_holed_connection_is_silent_and_a_new_one_works(pair: Pair) -> None:
    dialled, accepted = await pair.dial()
    pair.network.black_hole("a", "b")
    dialled.transport.write(b"lost")
    await asyncio.sleep(100)
    assert (accepted.received, accepted.events, dialled.events) == (b"", [], [])
    again, accepted_again = await pair.dial()
    again.transport.write(b"found")
    await asyncio.sleep(1)
    assert accepted_again.received == b"found"


@pytest.mark.parametrize("seed", range(6))
@inside(Pair)
async def test_killed_process_is_noticed_immediately_and_delivers_a_prefix(pair: Pair, seed: int) -> None:
    dialled, accepted = await pair.dial()
    accepted.transport.write(b"0123456789")
    pair.kill(silently=False)
    accepted.transport.write(b"from beyond")
    await asyncio.sleep(1)
    assert b"0123456789".startswith(dialled.received)
    assert dialled.events in (["lost"], ["eof", "lost"])
    assert accepted.events == []
    with pytest.raises(ConnectionRefusedError):
        await pair.dial()


@inside(Pair)
async def test_powered_off_machine_is_silent_until_it_restarts(pair: Pair) -> None:
    dialled, _ = await pair.dial()
    pair.kill(silently=True)
    dialled.transport.write(b"are you there?")
    dialling = asyncio.create_task(pair.dial())
    await asyncio.sleep(100)
    assert dialled.events == []
    assert not dialling.done()
    reborn = pair.loop.new_process("b", Random(1))
    pair.network.on_process_start(reborn)
    pair.listen(reborn)
    await asyncio.sleep(1)
    assert isinstance(dialled.error, ConnectionResetError)
    await dialling
