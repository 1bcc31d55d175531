"""Connecting to one address and performing the handshake, with a specific error for each kind of failure.

If a host name has several IP addresses and one does not respond, the next is tried in parallel (RFC 8305, "happy
eyeballs").
"""

from __future__ import annotations

import asyncio
import os
from collections import deque
from collections.abc import Callable, Coroutine
from typing import Any

from kvclient import tasks
from kvclient.errors import ConfigError, NotConnected
from kvclient.net.addresses import Address
from kvclient.net.connection import NodeConnection
from kvclient.net.credentials import Credentials
from kvclient.net.resolver import ResolveError, resolve

STAGGER_S = 0.25
"""Delay before the host's next IP address is tried in parallel."""


async def dial(
    address: Address, cluster: str, credentials: Credentials, timeout_s: float, on_change: Callable[[], None]
) -> NodeConnection:
    """Connect, perform the handshake, and return the connection; `link.welcomed` holds the node's WELCOME fields.

    The name lookup and the connection may each take `timeout_s`. Raises NotConnected with the reason. Its `retryable`
    is True if the failure may be temporary.
    """
    try:
        hosts = await resolve(address.host, timeout_s)
    except ResolveError as error:
        raise NotConnected(f"the host of {address} {error}") from error
    deadline_s = asyncio.get_running_loop().time() + timeout_s

    async def attempt(host: str) -> NodeConnection | NotConnected:
        left_s = max(0.0, deadline_s - asyncio.get_running_loop().time())
        try:
            link = NodeConnection(address, cluster, on_change, credentials.hello_fields)
            return await handshake(link, credentials, host, left_s, timeout_s)
        except NotConnected as error:
            return error

    outcome = await (attempt(hosts[0]) if len(hosts) == 1 else _race(attempt, hosts))
    if isinstance(outcome, NodeConnection):
        return outcome
    raise outcome


async def _race(
    attempt: Callable[[str], Coroutine[Any, Any, NodeConnection | NotConnected]], hosts: list[str]
) -> NodeConnection | NotConnected:
    """Try the hosts in order with staggered starts. Return the first connection, or the last error."""
    waiting, trying = deque(hosts), set[asyncio.Task[NodeConnection | NotConnected]]()
    outcomes: list[NodeConnection | NotConnected] = []
    async with asyncio.TaskGroup() as group:
        while (waiting or trying) and not any(isinstance(outcome, NodeConnection) for outcome in outcomes):
            if waiting:
                trying.add(tasks.start(attempt(waiting.popleft()), group))
            ended, trying = await asyncio.wait(
                trying, timeout=STAGGER_S if waiting else None, return_when=asyncio.FIRST_COMPLETED
            )
            outcomes += [task.result() for task in ended]
        for task in trying:
            task.cancel()
    links = [outcome for outcome in outcomes if isinstance(outcome, NodeConnection)]
    for late in links[1:]:
        late.close("another address of the host connected first")
    return links[0] if links else outcomes[-1]


async def handshake(
    link: NodeConnection, credentials: Credentials, host: str, left_s: float, timeout_s: float
) -> NodeConnection:
    """Connect `link` to the IP address `host`, and complete the handshake within `left_s`.

    `timeout_s` is the time limit for all addresses together. It is used only in error messages.
    """
    address, succeeded = link.address, False
    try:
        async with asyncio.timeout(left_s):
            protocol = credentials.wrap_tls(link)
            await link.loop.create_connection(lambda: protocol, host, address.port)
            await asyncio.wait((link.welcomed, link.lost), return_when=asyncio.FIRST_COMPLETED)
        if link.is_open:
            succeeded = True
            return link
        unusable = NotConnected(f"{address} is not a usable node: {link.lost.result()}")
        unusable.retryable = not link.is_refused
        raise unusable
    except ConfigError as error:  # a certificate file may be in the middle of being replaced
        raise NotConnected(str(error)) from error
    except TimeoutError as error:
        what = "accepted the connection but did not complete the handshake" if link.is_accepted else "did not respond"
        raise NotConnected(f"{address} {what} within {timeout_s:g} seconds: check the address") from error
    except ConnectionRefusedError as error:
        refused = NotConnected(f"connection refused by {address} (is the node up?)")
        refused.all_refused = True
        raise refused from error
    except OSError as error:
        reason = os.strerror(error.errno) if error.errno else error
        raise NotConnected(f"{address} cannot be reached: {reason} (is the node up?)") from error
    finally:
        if not succeeded:
            link.close("the handshake failed")
