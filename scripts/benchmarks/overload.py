"""What is left when far too much is asked: the measure of `bench.py --overload`.

First it finds what the cluster can do, then it asks `TIMES` as much, and counts what is done in time, how soon the rest
is refused, and whether the cluster is itself again afterwards.

How it is kept fair.  The load is open: requests leave when they are due, whatever became of the earlier ones, as those
of many clients would.  The sender speaks the protocol itself, some 10 µs a request, for it shares the machine with the
nodes: real clients, in processes of their own, would take all of it and leave nothing to measure.  It never asks again.
Both rates are measured by the same sender, the sustainable one with `IN_FLIGHT` requests on their way at any moment.

What floods a node also waits in its own connections.  So a witness, who asks `WITNESS_HZ` times a second over others,
tells how soon anybody else is refused, and beside that how soon a PING is answered, which takes a node no work: that is
the floor of this machine.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import time
from collections import Counter
from typing import Any, cast

from kvclient.net.routing import Table
from kvclient.wire import messages as m
from kvclient.wire.frames import Decoder, encode
from kvnode.local.statefile import State
from scripts.benchmarks.common import quantile_ms

TIMES = 10
IN_FLIGHT = 512
TICK_S = 0.002
WITNESS_HZ = 100
_FRAME_BYTES_MAX = 1 << 24

Stats = dict[str, Any]


class _Wire(asyncio.Protocol):
    """One connection of the sender."""

    def __init__(self, sender: Sender) -> None:
        self._sender = sender
        self._decoder = Decoder(_FRAME_BYTES_MAX, m.reader(m.HANDSHAKES, m.HEARTBEATS, m.CLIENT_REPLIES))
        self.welcome: asyncio.Future[Stats] = asyncio.get_running_loop().create_future()
        self.out: list[m.Message] = []

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        hello = {"protocol": m.PROTOCOL_VERSION, "cluster": "", "role": "client"}
        self._transport.write(encode([m.Hello(hello)], _FRAME_BYTES_MAX))

    def data_received(self, data: bytes) -> None:
        for batch in self._decoder.feed(data):
            if self.welcome.done():
                self._sender.take(batch)
            else:
                self.welcome.set_result(batch[0].fields)

    def flush(self) -> None:
        """Send what is due."""
        if self.out:
            self._transport.write(encode(self.out, _FRAME_BYTES_MAX))
            self.out = []


class Sender:
    """Puts random keys strongly, and counts the answers."""

    def __init__(self, keys: int, value_bytes: int, timeout_s: float) -> None:
        self._names = [b"default\0key%08d" % number for number in range(keys)]
        self._content = b"\0" + b"v" * value_bytes
        self._timeout_s = timeout_s
        self._series = random.randbytes(8)
        self._wires: list[_Wire] = []
        self._number = 0
        self._sent_s: dict[int, float] = {}
        self.outcomes: Counter[str] = Counter()
        """Requests by what became of them: "done" in time, "late", or the code of the refusal."""
        self.refused_s: list[float] = []
        self.done_s: list[float] = []
        self.pinged_s: list[float] = []

    async def connect(self, addresses: list[str]) -> None:
        """Open a connection to every node, and learn which keys are whose."""
        loop = asyncio.get_running_loop()
        for address in addresses:
            host, _, port = address.rpartition(":")
            _, wire = await loop.create_connection(lambda: _Wire(self), host, int(port))
            self._wires.append(wire)
        welcome = await self._wires[0].welcome
        for wire in self._wires[1:]:
            await wire.welcome
        table = Table(welcome)
        at = {f"{address}": wire for address, wire in zip(addresses, self._wires, strict=True)}
        owners = [at[str(table.addresses[order[0]])] for order in table.preference]
        self._owners = [owners[table.partition(name)] for name in self._names]

    @property
    def in_flight(self) -> int:
        """Requests without an answer."""
        return len(self._sent_s)

    def put(self, count: int) -> None:
        """Send so many requests."""
        now_s, issued_ms = time.perf_counter(), time.time_ns() // 1_000_000
        deadline_ms = issued_ms + round(self._timeout_s * 1000)
        for _ in range(count):
            self._number = number = self._number + 1
            at = random.randrange(len(self._names))
            self._sent_s[number] = now_s
            self._owners[at].out.append(
                m.Mutate(number, self._names[at], self._series, number, 1, number, issued_ms, deadline_ms,
                         m.PUT, m.CHECK_NONE, "", self._content, 0, 0)
            )  # fmt: skip
        for wire in self._wires:
            wire.flush()

    def take(self, batch: list[Any]) -> None:
        """Count answers."""
        now_s, outcomes = time.perf_counter(), self.outcomes
        for answer in batch:
            if isinstance(answer, m.Pong):
                self.pinged_s.append(now_s - answer.sent_ns / 1e9)
                continue
            sent_s = self._sent_s.pop(answer.number, None)
            if sent_s is None:  # of before `clear`
                continue
            took_s = now_s - sent_s
            if not isinstance(answer, m.Applied):
                outcomes[answer.code] += 1
                self.refused_s.append(took_s)
            elif took_s > self._timeout_s:
                outcomes["late"] += 1
            else:
                outcomes["done"] += 1
                self.done_s.append(took_s)

    async def closed(self, seconds: float) -> float:
        """Keep `IN_FLIGHT` requests on their way, and return how many are done in a second."""
        end_s = time.perf_counter() + seconds
        done = self.outcomes["done"]
        while time.perf_counter() < end_s:
            self.put(IN_FLIGHT - self.in_flight)
            await asyncio.sleep(TICK_S)
        return (self.outcomes["done"] - done) / seconds

    async def open(self, rate: float, seconds: float) -> None:
        """Send `rate` requests a second."""
        begin_s, sent = time.perf_counter(), 0
        while (elapsed_s := time.perf_counter() - begin_s) < seconds:
            due = int(rate * elapsed_s)
            self.put(due - sent)
            sent = due
            await asyncio.sleep(TICK_S)

    async def witness(self, seconds: float) -> None:
        """Ask now and then, and ping every node."""
        for _ in range(int(seconds * WITNESS_HZ)):
            for wire in self._wires:
                wire.out.append(m.Ping(int(time.perf_counter() * 1e9)))
            self.put(1)
            await asyncio.sleep(1 / WITNESS_HZ)

    def forget(self) -> None:
        """Count anew, as if nothing were on its way."""
        self._sent_s.clear()
        self.clear()

    def clear(self) -> None:
        """Count anew."""
        self.outcomes.clear()
        self.refused_s.clear()
        self.done_s.clear()


async def measure(arguments: argparse.Namespace, state: State) -> Stats:
    """Return what the cluster does with what it can do, with ten times that, and right afterwards."""
    sender, witness = (Sender(arguments.keys, arguments.value_bytes, timeout_s=5.0) for _ in range(2))
    for each in (sender, witness):
        await each.connect([node.address for node in state.nodes])
    await sender.closed(2.0)
    sustainable = await sender.closed(arguments.seconds)
    await sender.open(TIMES * sustainable, arguments.seconds)
    sender.clear()
    await asyncio.gather(sender.open(TIMES * sustainable, arguments.seconds), witness.witness(arguments.seconds))
    done = sender.outcomes["done"]
    stats = {
        "sustainable_per_s": sustainable,
        "asked_per_s": TIMES * sustainable,
        "done_per_s": done / arguments.seconds,
        "part_done": done / arguments.seconds / sustainable,
        "done_p50_ms": quantile_ms(sender.done_s, 0.5),
        "done_p99_ms": quantile_ms(sender.done_s, 0.99),
        "refused_p50_ms": quantile_ms(sender.refused_s, 0.5),
        "refused_p99_ms": quantile_ms(sender.refused_s, 0.99),
        "witness_refused_p50_ms": quantile_ms(witness.refused_s, 0.5),
        "witness_pinged_p50_ms": quantile_ms(witness.pinged_s, 0.5),
        "unanswered": sender.in_flight,
        "outcomes": dict(sender.outcomes),
    }
    sender.forget()
    stats["afterwards_per_s"] = await sender.closed(arguments.seconds)
    return stats


def rows(stats: Stats) -> list[tuple[str, str]]:
    """Return the table's rows."""
    return [(name, f"{value:,.2f}" if isinstance(value, float) else str(value)) for name, value in stats.items()]
