"""Run the follower of a continuous backup as if it were far from the nodes, for `snapshot_backups`.

Its event loop sends each connection through a relay, which delays what the nodes send by the whole round trip.
"""

from __future__ import annotations

import asyncio
import socket
import statistics
import tempfile
from itertools import pairwise
from pathlib import Path
from typing import Any

import kvclient
from kvnode.tools.bulk.continuous import writer
from kvnode.tools.bulk.continuous.follower import Follower, Job
from kvnode.tools.bulk.continuous.increments import Increments


class _Relay(asyncio.Protocol):
    """One side of a relayed connection. It passes on what it receives after `delay_s`."""

    def __init__(self, delay_s: float, other: asyncio.Transport | None = None) -> None:
        self.other = other
        self._delay_s = delay_s
        self._held: list[bytes] = []

    def data_received(self, data: bytes) -> None:
        self._held.append(data)
        asyncio.get_running_loop().call_later(self._delay_s, self._pass_oldest)

    def _pass_oldest(self) -> None:
        assert self.other is not None
        if not self.other.is_closing():
            self.other.write(self._held.pop(0))


class _DistantLoop(asyncio.SelectorEventLoop):
    round_trip_s = 0.0

    async def create_connection(self, factory: Any, host: Any = None, port: Any = None, **options: Any) -> Any:  # type: ignore[override]
        near, far = socket.socketpair()
        to_node, from_node = await super().create_connection(lambda: _Relay(self.round_trip_s), host, port)
        from_node.other, _ = await super().create_connection(lambda: _Relay(0, to_node), sock=far)
        return await super().create_connection(factory, sock=near)


def follow(addresses: list[str], round_trip_s: float, points: int) -> float:
    """Store a first point and then `points` more, and return the median of the seconds between them."""

    async def main(file: writer.Writer) -> None:
        follower = Follower(file, Job(every_s=1), Increments(file, None))
        running = asyncio.create_task(follower.run(lambda members: kvclient.connect(addresses).once()))
        while file.newest is None or file.newest.number <= points:
            if (await asyncio.wait([running], timeout=0.1))[0]:
                running.result()

    with tempfile.TemporaryDirectory() as folder, writer.opened(Path(folder, "shop.db")) as file:
        loop = _DistantLoop()
        loop.round_trip_s = round_trip_s
        with asyncio.Runner(loop_factory=lambda: loop) as runner:
            runner.run(main(file))
        intervals_ms = [after.time_ms - before.time_ms for before, after in pairwise(file.reader.points())]
    return round(statistics.median(intervals_ms) / 1000, 1)
