"""Connects to a host that has several IP addresses, for clients, nodes and tools.

A firewall may drop the packets of one address family. If an address does not respond, the next is therefore tried in
parallel (RFC 8305, "happy eyeballs"). asyncio has an option for this, but uvloop does not.
"""

from __future__ import annotations

import asyncio
import socket
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Final

from kvclient import tasks

STAGGER_S: Final = 0.25
"""Delay before the host's next IP address is tried in parallel."""


async def race[T](
    addresses: list[str], connect: Callable[[str], Awaitable[T]], close: Callable[[T], None]
) -> T | list[Exception]:
    """Call `connect` with each address, with staggered starts, until one call succeeds.

    Return the first connection, or else all errors in the order of their occurrence. `close` gets any other connection.
    """
    connections: list[T] = []
    errors: list[Exception] = []

    async def attempt(address: str) -> None:
        try:
            connections.append(await connect(address))
        except Exception as error:
            errors.append(error)

    waiting = deque(addresses)
    trying = set[asyncio.Task[None]]()
    try:
        async with asyncio.TaskGroup() as group:
            while (waiting or trying) and not connections:
                if waiting:
                    trying.add(tasks.start(attempt(waiting.popleft()), group))
                delay_s = STAGGER_S if waiting else None
                _, trying = await asyncio.wait(trying, timeout=delay_s, return_when=asyncio.FIRST_COMPLETED)
            for task in trying:
                task.cancel()
        return connections.pop(0) if connections else errors
    finally:
        for unused in connections:  # including the first, if the caller was cancelled
            close(unused)


async def connect_to_any[T](addresses: list[str], port: int, connect: Callable[..., Awaitable[T]]) -> T:
    """Open a TCP connection to one of the IP addresses. If all fail, raise the first OSError.

    `connect` is called once, with the keywords `host` and `port`, or `sock`, as `asyncio.open_connection` takes them.
    """
    if len(addresses) == 1:
        return await connect(host=addresses[0], port=port)
    # Only the sockets compete, because the caller's protocol can have only one connection.
    outcome = await race(addresses, lambda address: _open_socket(address, port), socket.socket.close)
    if isinstance(outcome, list):
        raise outcome[0]
    try:
        return await connect(sock=outcome)
    except Exception:  # after a cancellation, the transport owns the socket and closes it
        outcome.close()
        raise


async def _open_socket(address: str, port: int) -> socket.socket:
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    opened = socket.socket(family, socket.SOCK_STREAM, socket.IPPROTO_TCP)  # asyncio sets TCP_NODELAY only with this
    try:
        opened.setblocking(False)
        await asyncio.get_running_loop().sock_connect(opened, (address, port))
    except BaseException:
        opened.close()
        raise
    return opened
