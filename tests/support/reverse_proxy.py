"""A reverse proxy that serves a gateway under a path, as the nginx configuration in the manual does."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from urllib.parse import urlsplit

_NOT_FOUND = b"HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\nconnection: close\r\n\r\n"


@asynccontextmanager
async def reverse_proxy(upstream_url: str, *, keeps_host: bool) -> AsyncIterator[str]:
    """Yield the URL under which the proxy serves `upstream_url`. Any other path of the proxy is not found."""
    upstream = urlsplit(upstream_url)

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while data := await reader.read(1 << 16):
            writer.write(data)
            await writer.drain()
        writer.close()

    async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError, asyncio.IncompleteReadError):
            head, is_served = re.subn(rb"^(\w+) /kv/", rb"\1 /", await reader.readuntil(b"\r\n\r\n"))
            if not is_served:
                writer.write(_NOT_FOUND)
                writer.close()
                return
            head = re.sub(rb"(?im)^connection:.*\r", b"connection: close\r\nx-forwarded-for: 192.0.2.7\r", head)
            if not keeps_host:
                head = re.sub(rb"(?im)^host:.*\r", f"host: {upstream.netloc}\r".encode(), head)
            from_gateway, to_gateway = await asyncio.open_connection(upstream.hostname, upstream.port)
            to_gateway.write(head)
            await asyncio.gather(copy(reader, to_gateway), copy(from_gateway, writer))

    async with await asyncio.start_server(forward, "127.0.0.1", 0) as server:
        try:
            yield f"http://localhost:{server.sockets[0].getsockname()[1]}/kv/"
        finally:
            server.close_clients()
