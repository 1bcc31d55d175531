"""Keeps calls working after a firewall or NAT has forgotten the client's connections (R195, R196).

Such a connection looks open until it is used. It is then reset, or stays silent until the pool replaces it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from kvclient.errors import DeadlineExceeded
from kvclient.net.connections.connection import NodeConnection
from kvclient.net.connections.liveness import TICK_S
from kvclient.net.connections.replies import LOST, ClientRequest, Reply
from kvclient.net.routing.pool import ConnectionPool
from kvclient.wire.client_messages import Result

CONFIRMED_S: Final = 1.0
"""Seconds for which a reply counts as evidence that its connection works."""
HEDGE_S: Final = 0.4
"""How long a request for one particular node waits before it is also sent on a new connection."""


async def check_all(pool: ConnectionPool, deadline_s: float) -> None:
    """Ping all usable nodes after a request was lost, and wait long enough for their replies or resets.

    If another connection then breaks under the request, that is evidence of a crash.
    """
    if links := pool.router.others():
        wait_s = min(TICK_S + 2 * max(link.clock.rtt_s for link in links), (deadline_s - pool.loop.time()) / 2)
        await asyncio.wait([link.confirm() for link in links], timeout=max(0.0, wait_s))


def is_due(link: NodeConnection, now_s: float) -> bool:
    """Return whether `link` must be confirmed before it carries an operation that is sent only once."""
    return now_s - link.confirmed_s > CONFIRMED_S


async def confirmed(pool: ConnectionPool, name: bytes, deadline_s: float) -> NodeConnection | None:
    """Return the best connection for the key `name` that is known to work, or None if no node is usable.

    Raises DeadlineExceeded.
    """
    await pool.enter_loop()
    since_s = pool.loop.time() - CONFIRMED_S
    while (link := pool.router.pick(name)) is not None and link.confirmed_s < since_s:
        pool.wake()
        await asyncio.wait([link.confirm()], timeout=max(0.0, deadline_s - pool.loop.time()))
        if pool.loop.time() >= deadline_s:
            late = DeadlineExceeded(f"{link.name} did not reply in time, so the write was not sent")
            raise pool.stalls.explain(late)
    return link


async def ask(
    pool: ConnectionPool, link: NodeConnection, request: Callable[[], ClientRequest], deadline_s: float
) -> Reply:
    """Send a read-only request to one node. If it is lost or late, also send it on a temporary connection."""
    first = link.send_request(request(), deadline_s)
    await asyncio.wait([first], timeout=HEDGE_S)
    if (first.done() and first.result() is not LOST) or pool.is_closed or link.open_lane is None:
        return await first
    lane = link.open_lane(link)
    try:
        second = lane.send_request(request(), deadline_s)
        await asyncio.wait([first, second], return_when=asyncio.FIRST_COMPLETED)
        if not first.done() or first.result() is LOST:
            reply = await second
            if isinstance(reply, Result) and lane.name == link.name:
                return reply
        return await first
    finally:
        lane.close("it is no longer needed")
