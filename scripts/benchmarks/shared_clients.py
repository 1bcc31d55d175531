"""Lets many tasks share a client of PostgreSQL or Redis at the least cost, so that the comparison is fair to them."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any


class Batcher:
    """Merges the calls of one event-loop iteration into one request, as kvnode's client merges them into one frame.

    `send` takes the calls' arguments, and returns their results in the same order. While `requests_max` requests are
    in flight, the next batch keeps growing. A call never joins a request that was sent, whose result could be stale.
    """

    def __init__(self, send: Callable[[list[Any]], Awaitable[Sequence[object]]], requests_max: int = 64) -> None:
        self._send = send
        self._slots = asyncio.Semaphore(requests_max)
        self._queued: list[tuple[object, asyncio.Future[object]]] = []
        self._senders: set[asyncio.Task[None]] = set()

    def call(self, argument: object) -> asyncio.Future[object]:
        """Add a call to the next request."""
        if not self._queued:
            sender = asyncio.create_task(self._send_queued())
            self._senders.add(sender)
            sender.add_done_callback(self._senders.discard)
        result = asyncio.get_running_loop().create_future()
        self._queued.append((argument, result))
        return result

    async def _send_queued(self) -> None:
        async with self._slots:
            batch, self._queued = self._queued, []
            try:
                replies = await self._send([argument for argument, _ in batch])
            except Exception as error:
                replies = [error] * len(batch)
        for (_, result), reply in zip(batch, replies, strict=True):
            if result.cancelled():
                continue
            if isinstance(reply, Exception):
                result.set_exception(reply)
            else:
                result.set_result(reply)


class PostgresPool:
    """Keeps one asyncpg connection for each concurrent query. Unlike asyncpg's pool, it sends no reset after a use."""

    def __init__(self, connect: Callable[[], Awaitable[Any]]) -> None:
        self._connect = connect
        self._idle: list[Any] = []

    async def fetch(self, query: str, *arguments: object) -> Any:
        """Run a prepared statement in a transaction of its own, and return its rows."""
        connection = self._idle.pop() if self._idle else await self._connect()
        try:
            return await connection.fetch(query, *arguments)
        finally:
            self._idle.append(connection)

    def close(self) -> None:
        """Close the connections."""
        for connection in self._idle:
            connection.terminate()


class GlidePair:
    """Two valkey-glide clients, because WAIT blocks its connection. Concurrent writes share a pipeline and a WAIT."""

    def __init__(self, reader: Any, writer: Any, new_pipeline: Callable[[], Any]) -> None:
        self.reader = reader
        self._writer = writer
        self._new_pipeline = new_pipeline
        self._writes = Batcher(partial(self.execute, replicas=1), requests_max=1)

    def write(self, *command: str | bytes) -> asyncio.Future[object]:
        """Queue a command. Its result is available once a replica has acknowledged it."""
        return self._writes.call(list(command))

    async def execute(self, commands: list[list[str | bytes]], replicas: int) -> list[Any]:
        """Run `commands`, and return their results once `replicas` replicas have acknowledged them."""
        pipeline = self._new_pipeline()
        for command in commands:
            pipeline.custom_command(command)
        *replies, received = await self._writer.exec(pipeline.wait(replicas, 5000), raise_on_error=True)
        if received < replicas:
            raise TimeoutError(f"{received} of {replicas} Redis replicas acknowledged a write within 5 s")
        return list(replies)
