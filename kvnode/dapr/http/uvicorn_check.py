"""Checks at start-up that the installed uvicorn enforces the gateway's limits on connections.

uvicorn has no public way to limit slow clients or pipelining, so `connection_limits` subclasses its protocol. An upper
bound on its version would keep kvnode out of projects that need a later one. Instead, the gateway first exceeds each
limit that depends on uvicorn, and refuses to start unless all of them hold. The check uses no socket and never waits
for a clock, so a busy machine cannot fail it.
"""

from __future__ import annotations

import asyncio
import re
from math import inf
from typing import Any

import uvicorn
from starlette.types import Receive, Scope, Send

from kvclient import ConfigError
from kvnode.dapr.admission import Admission
from kvnode.dapr.http.responses import IS_STREAM
from kvnode.dapr.settings import Bounds

TESTED_VERSION = "0.59.1"
"""The version of uvicorn in the lock file."""
_ITERATIONS = 20
"""Iterations of the event loop that suffice to answer the requests of one trial."""
_GET = b"GET / HTTP/1.1\r\nhost: check\r\n\r\n"
_POST = b"POST / HTTP/1.1\r\nhost: check\r\ncontent-length: 1\r\n\r\n"
_BAD_CHUNK = b"POST / HTTP/1.1\r\nhost: check\r\ntransfer-encoding: chunked\r\n\r\n?"
_UPGRADE = b"GET / HTTP/1.1\r\nhost: check\r\nconnection: upgrade\r\nupgrade: h2c\r\n\r\n"


async def verify() -> None:
    """Raise ConfigError unless the limits hold with the installed uvicorn."""
    try:
        await _try_limits()
    except Exception as error:  # a changed private class can fail in any way
        raise ConfigError(
            f"the gateway cannot enforce its limits with uvicorn {uvicorn.__version__} ({error}); upgrade kvnode, or"
            f" run the gateway in an environment with uvicorn=={TESTED_VERSION}"
        ) from error


async def _try_limits() -> None:
    from kvnode.dapr.http.connection_limits import PIPELINE_MAX

    if not hasattr(uvicorn.Server, "capture_signals"):
        raise RuntimeError("its signal handlers cannot be turned off")
    async with _Trial("large headers", statuses=[204, 431]) as trial:
        await trial.send(_GET + _GET.replace(b"check", b"x" * Bounds().header_bytes_max))
    async with _Trial("a malformed body", statuses=[204, 400]) as trial:
        await trial.send(_GET + _BAD_CHUNK)
    async with _Trial("a long pipeline", statuses=[]) as trial:
        await trial.send(_GET * (PIPELINE_MAX + 2))
    async with _Trial("a slow sender", statuses=[204, 408]) as trial:
        await trial.send(_UPGRADE)
        await trial.send(_POST)
        trial.protocol.close_if_slow(now_s=inf)
    async with _Trial("a slow reader", statuses=[]) as trial:
        trial.protocol.pause_writing()
        await trial.send(_POST)
        trial.protocol.close_if_slow(now_s=inf)
    async with _Trial("a stream at shutdown", statuses=[]) as trial:
        await trial.send(_POST)
        trial.protocol.shutdown()


async def _application(scope: Scope, receive: Receive, send: Send) -> None:
    scope[IS_STREAM] = True
    await receive()
    await send({"type": "http.response.start", "status": 204})
    await send({"type": "http.response.body"})


class _Trial(asyncio.Transport):
    """A connection in memory. By the end of the block, the server must have sent `statuses` and closed it."""

    def __init__(self, name: str, *, statuses: list[int]) -> None:
        from kvnode.dapr.http.connection_limits import ConnectionLimiter
        from kvnode.dapr.http.server import Server, configure

        super().__init__()
        self._name = name
        self._expected = statuses
        self._written = b""
        self._is_closed = False
        config = configure(_application, ConnectionLimiter(Admission(Bounds())))
        config.load()
        factory: Any = config.http_protocol_class
        self.protocol = factory(config=config, server_state=Server(config).server_state, app_state={})

    async def __aenter__(self) -> _Trial:
        self.protocol.connection_made(self)
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        statuses = [int(status) for status in re.findall(rb"HTTP/1.1 (\d+)", self._written)]
        has_held = self._is_closed and statuses == self._expected
        self.protocol.eof_received()
        self.protocol.connection_lost(None)
        await _settle()
        if kind is None and not has_held:
            raise RuntimeError(f"it mishandles {self._name}")

    async def send(self, data: bytes) -> None:
        self.protocol.data_received(data)
        await _settle()

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if not self._is_closed:
            self._written += data

    def get_write_buffer_size(self) -> int:
        return 1  # the client is always behind

    def close(self) -> None:
        self._is_closed = True

    abort = close

    def is_closing(self) -> bool:
        return self._is_closed

    def pause_reading(self) -> None:
        pass

    def resume_reading(self) -> None:
        pass


async def _settle() -> None:
    for _ in range(_ITERATIONS):
        await asyncio.sleep(0)
