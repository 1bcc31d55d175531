"""Watching a key: its state now, then each latest state, as soon as a replica shows it (R80).

Decides: whom to ask, and when a strong read is due: first, after every wait that brought nothing, and where nobody can
be waited for.  Leaves to others: which change is news (`kvnode.coordinator.watches`).

There is nothing to resume, so nothing is lost with a connection: the next question, to whichever owner, says what was
seen last.  A replica shows only what is later than that, so one that lags does no harm; one that is cut off hides a
change until the next strong read, which always counts.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from typing import Final

from kvclient import runtime
from kvclient.errors import Overloaded
from kvclient.item import Item, item_from_body
from kvclient.net.connection import EXPIRED, NodeConnection, NoReply
from kvclient.net.pool import ConnectionPool
from kvclient.ops import retry
from kvclient.wire.messages import Failed, Get, Watch
from kvclient.wire.messages import ItemReply as ItemMessage
from kvclient.wire.values import Version, body_expires_ms, body_is_absent, body_version

Note = Callable[[bytes, Version], None]

VERSION: Final = 2
"""Nodes of this version know WATCH."""
WAIT_S: Final = 30.0
"""A replica that is cut off hides a change for so long."""
WAIT_S_MIN: Final = 0.1
"""An expiry changes nothing by itself, so the wait ends with the value's life; clocks may differ a little."""
PAUSE_S: Final = 1.0
"""Where nobody can be waited for a strong read is made so often."""


async def watch(
    cluster: ConnectionPool, note: Note, key: str, name: bytes, timeout_s: float
) -> AsyncIterator[Item | None]:
    """Yield the item of a key, None if it is absent, and again whenever it is another; `note` hears of each version."""
    last: Item | None = None
    is_first = True
    body: bytes | None = None
    while True:
        if body is None:
            body = await _read(cluster, name, timeout_s)
        if body:
            note(name, body_version(body))
        item = item_from_body(key, body)
        if is_first or item != last:
            is_first, last = False, item
            yield item
        body = await _wait_for_change(cluster, name, body)


async def _read(cluster: ConnectionPool, name: bytes, timeout_s: float) -> bytes:
    """Read the key strongly."""
    message = Get(0, name, 1, 0, int(timeout_s * 1000) or 1, 0)
    return (await retry.get(cluster, message, cluster.loop.time() + timeout_s)).body


async def _wait_for_change(cluster: ConnectionPool, name: bytes, body: bytes) -> bytes | None:
    """Return the body that a replica shows after this one; None if it is time for a strong read."""
    router, now_s = cluster.router, cluster.loop.time()
    table, seen = router.table, body_version(body)
    owners = [link for link in router.owners(table.partition(name), table.copies(name)) if _has_room(link)]
    if owners:
        wait_s = min(WAIT_S, table.timeout_s_max)
        if not body_is_absent(body) and (expires_ms := body_expires_ms(body)):
            wait_s = min(wait_s, max(WAIT_S_MIN, (expires_ms - owners[0].server_ms(now_s)) / 1000))
        owners[0].watchers += 1
        try:
            question = Watch(0, name, seen, int(wait_s * 1000))
            answer = await owners[0].send_request(question, now_s + wait_s + PAUSE_S)
        except Overloaded as error:  # at this side's own bounds
            answer = Failed(0, error.code, "not applied", 0, str(error))
        finally:
            owners[0].watchers -= 1
        if isinstance(answer, ItemMessage):
            return answer.body if body_version(answer.body) > seen else None
        if isinstance(answer, NoReply):  # a lost link: the next question goes to another owner
            return None if answer is EXPIRED else body
    await asyncio.sleep(PAUSE_S * (0.5 + runtime.fraction() / 2))
    return None


def _has_room(link: NodeConnection) -> bool:
    """Return whether a node can be waited for: that leaves half of its connection to calls that do not wait."""
    return link.version >= VERSION and 2 * link.in_flight < link.in_flight_max
