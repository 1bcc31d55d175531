"""Confirms that a quorum has the values that a prefix watch reads, without the cost of a strong read (R108).

The watch asks the replicas for their versions of a key. A version is confirmed if a quorum of replicas report it and
have no pending Paxos proposal. A confirmed version includes every chosen write, and every later quorum read sees it. A
quorum scan relies on the same evidence (R71).

The watch reads the value from one replica, and uses it only if it has the confirmed version.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from typing import Final

from kvclient.errors import KvError
from kvclient.item import Item
from kvclient.net.connections.replies import Reply
from kvclient.ops.watches.prefix_subscriptions import Subscriptions
from kvclient.wire.client_messages import ChangedKeys

WAIT_S: Final = 0.05
"""Seconds to wait for a quorum of replicas to agree on a key's version. After that, the key is read strongly."""

Read = Callable[[list[str]], Awaitable[Mapping[str, Item | KvError | None]]]


async def read_confirmed(subscriptions: Subscriptions, read: Read, keys: list[str]) -> dict[str, Item]:
    """Read `keys`, and return only the items whose version is confirmed by a quorum of replicas.

    `read` is a callback that makes an eventually consistent read of several keys.
    """
    until_s = asyncio.get_running_loop().time() + WAIT_S
    replies = subscriptions.request_versions(keys, until_s)
    found = await read(keys)
    agreed = await _agreed_versions(replies, subscriptions.quorum, len(keys))
    items = _matching(found, agreed)
    if early := [key for key in agreed if key not in items]:  # the read may have preceded its replica's sync
        items |= _matching(await read(early), agreed)
    return items


async def _agreed_versions(replies: list[asyncio.Future[Reply]], quorum: int, count: int) -> dict[str, bytes]:
    """Wait for the nodes' `replies`, and return a map from each key to the version on which `quorum` nodes agree.

    Keys without such a version are left out. Stop waiting once `count` keys have one, or all replies have arrived.
    """
    votes: Counter[tuple[str, bytes]] = Counter()
    while True:
        for reply in [future.result() for future in replies if future.done()]:
            if isinstance(reply, ChangedKeys):
                votes.update(reply.changes)
        replies = [future for future in replies if not future.done()]
        agreed = {key: version for (key, version), nodes in votes.items() if nodes >= quorum}
        if len(agreed) == count or not replies:
            return agreed
        await asyncio.wait(replies, return_when=asyncio.FIRST_COMPLETED)


def _matching(found: Mapping[str, Item | KvError | None], agreed: Mapping[str, bytes]) -> dict[str, Item]:
    return {key: item for key, item in found.items() if isinstance(item, Item) and item.version == agreed.get(key)}
