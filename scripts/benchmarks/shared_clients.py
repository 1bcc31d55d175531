"""Lets many tasks share a client of PostgreSQL or Redis at the least cost, so that the comparison is fair to them."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any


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
        self._queued: list[tuple[list[str | bytes], asyncio.Future[object]]] = []
        self._sender: asyncio.Task[None] | None = None

    def write(self, *command: str | bytes) -> asyncio.Future[object]:
        """Queue a command. Its result is available once a replica has received it."""
        result = asyncio.get_running_loop().create_future()
        self._queued.append((list(command), result))
        if self._sender is None or self._sender.done():
            self._sender = asyncio.create_task(self._send_queued())
        return result

    async def _send_queued(self) -> None:
        while self._queued:
            batch, self._queued = self._queued, []
            try:
                replies = await self.execute([command for command, _ in batch], replicas=1)
            except Exception as error:
                replies = [error] * len(batch)
            for (_, result), reply in zip(batch, replies, strict=True):
                if not result.cancelled():
                    (result.set_exception if isinstance(reply, Exception) else result.set_result)(reply)

    async def execute(self, commands: list[list[str | bytes]], replicas: int) -> list[Any]:
        """Run `commands`, and return their results once `replicas` replicas have received them."""
        pipeline = self._new_pipeline()
        for command in commands:
            pipeline.custom_command(command)
        *replies, received = await self._writer.exec(pipeline.wait(replicas, 5000), raise_on_error=True)
        if received < replicas:
            raise TimeoutError(f"{received} of {replicas} Redis replicas acknowledged a write within 5 s")
        return list(replies)
