"""Collects the state of a key from all of its replicas, for `Store.explain` and the live page.

Each replica is queried directly, so one that is partitioned from the others is still included. The replies are combined
to show which node would serve a read now, and with what result.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple, cast

from kvclient import tasks
from kvclient.consistency import ReadPlan
from kvclient.errors import AccessDenied
from kvclient.item import Item, item_from_body
from kvclient.net.connections.hedging import NEVER
from kvclient.net.connections.replies import UNSENT, ClientRequest
from kvclient.net.routing.pool import ConnectionPool
from kvclient.ops.requests import read
from kvclient.ops.requests.call import send
from kvclient.ops.requests.connection_checks import ask
from kvclient.ops.requests.context import ClientContext
from kvclient.ops.requests.retry import make_error
from kvclient.wire.admin_replies import ExplainReply, ReplicaReport
from kvclient.wire.client_messages import GET_HEADER, Explain, Get, ItemReply, Result
from kvclient.wire.values import Version, body_version

REPLY_TIMEOUT_S = 2.0
"""Time limit for an EXPLAIN reply. A node itself waits up to one second for the other replicas."""
_REFUSED = "is refused"
"""The words with which a node's explanation of a strong read begins if that read would fail.

All releases use the same words.
"""

Stats = dict[str, Any]


async def query_nodes(
    pool: ConnectionPool, names: Iterable[str], request: Callable[[], ClientRequest], deadline_s: float
) -> tuple[dict[str, Stats], dict[str, str]]:
    """Send a request to the named nodes concurrently.

    Return two dictionaries by node name: the replies, and the reasons why the other nodes did not reply. Raises
    AccessDenied.
    """
    links = {name: link for name in names if (link := pool.links.get(name))}
    answers = await asyncio.gather(*(tasks.start(ask(pool, link, request, deadline_s)) for link in links.values()))
    replies: dict[str, Stats] = {}
    failures = {name: "no connection" for name in names if name not in links}
    for (name, link), got in zip(links.items(), answers, strict=True):
        if isinstance(got, Result):
            replies[name] = dict(got.stats)
        elif isinstance(error := make_error(link, got), AccessDenied):
            raise error
        else:
            failures[name] = str(error)
    return replies, failures


async def explain_key(
    pool: ConnectionPool, store: str, key: str, name: bytes, plan: ReadPlan, deadline_s: float
) -> Stats:
    """Send EXPLAIN to every replica of a key and return the combined report. `plan` is that of a default read."""
    await pool.reconnect_idle(deadline_s)
    table = pool.table
    links = pool.links
    partition = table.partition(name)
    owners = [table.names[index] for index in table.preference[partition]][: table.settings(store).replicas]
    until_s = min(deadline_s, pool.loop.time() + REPLY_TIMEOUT_S)
    answers, failures = await query_nodes(pool, owners, lambda: Explain(0, name), until_s)
    replies = cast(Mapping[str, ExplainReply], answers)
    routed = [pool.router.pick(name), *pool.router.replicas(name)]
    usable = [link.name for link in routed if link is not None and link.name in replies]
    return {
        "key": key,
        "store": store,
        "consistency": table.settings(store).consistency,
        "partition": partition,
        "preference": [table.names[index] for index in table.preference[partition]],
        "node_ids": {name: f"{link.welcomed.result()['node_id']:016x}" for name, link in links.items()},
        **_combine(owners, replies, failures),
        **_reads(usable, replies),
        "default_read": None if plan.strong else _eventual_read(usable, replies, plan.r),
        **({"eventual_read": _eventual_read(usable, replies, 1)} if plan.is_implied else {}),
    }


class Peeked(NamedTuple):
    """The newest copy of a key among the replicas that replied."""

    item: Item | None
    replied: int
    """The number of replicas whose copies were compared."""


async def peek(context: ClientContext, key: str, name: bytes, timeout_s: float) -> Peeked:
    """Return the newest copy that a reachable replica has of the key `name`, without a read repair."""
    deadline_s = context.loop.time() + timeout_s
    timeout_ms = max(1, int(timeout_s * 1000))
    await context.pool.reconnect_idle(deadline_s)
    links = context.router.replicas(name)
    until_s = context.loop.time() + min(timeout_s / 2, REPLY_TIMEOUT_S)
    sent = [
        link.send_request(Get(number=0, name=name, strong=0, r=1, timeout_ms=timeout_ms, explain=GET_HEADER), until_s)
        for link in links
    ]
    headers = zip(links, await asyncio.gather(*sent), strict=True)
    versions = {link: body_version(reply.body) for link, reply in headers if isinstance(reply, ItemReply)}
    newest = max(versions, key=versions.__getitem__, default=None)
    get = Get(number=0, name=name, strong=0, r=1, timeout_ms=timeout_ms, explain=0)
    first = UNSENT if newest is None else await send(context, newest, get, deadline_s, 0, NEVER)
    body = (await read.resume(context, get, deadline_s, newest, first, Version(b""))).body
    # If the newest replica has failed meanwhile, the body is another's, and has not been compared with any.
    return Peeked(item_from_body(key, body), replied=len(versions) if isinstance(first, ItemReply) else 1)


def _combine(owners: Iterable[str], replies: Mapping[str, ExplainReply], failures: Mapping[str, str]) -> Stats:
    """Combine the nodes' `replies` into a report of each replica's state, and of whether the replicas agree.

    A replica's state comes from its own reply if there is one, and otherwise from another replica's reply.
    """
    replicas: list[ReplicaReport] = []
    for owner in owners:
        sources = [*([replies[owner]] if owner in replies else []), *replies.values()]
        reports = (replica for stats in sources for replica in stats["replicas"] if replica["node"] == owner)
        found = next((replica for replica in reports if "error" not in replica), None)
        replicas.append(found or {"node": owner, "error": failures.get(owner, "no reply")})
    known = [replica for replica in replicas if "error" not in replica]
    differ = len({replica.get("digest") for replica in known}) > 1
    return {"replicas": replicas, "agree": not differ and len(known) == len(replicas), "differ": differ}


def _eventual_read(usable: list[str], replies: Mapping[str, ExplainReply], r: int) -> Stats:
    """Report the `replicas` that a read with this `r` could consult, beginning with its coordinator."""
    choices = [
        [by, *(each["node"] for each in replies[by]["replicas"] if "error" not in each and each["node"] != by)]
        for by in usable
    ]
    return {"r": r, "replicas": max(choices, key=lambda reached: min(r, len(reached)), default=[])}


def _reads(usable: list[str], replies: Mapping[str, ExplainReply]) -> Stats:
    """Report which node would serve a strong read now, and which would serve an eventual read.

    Each read goes to the first node in routing order that can serve it.
    """
    verdicts = [(owner, replies[owner]["strong_read"]) for owner in usable]
    able = [found for found in verdicts if not found[1].startswith(_REFUSED)]
    by, strong = (able or verdicts or [("", f"{_REFUSED}: no replica replied")])[0]
    return {
        "strong_read": strong,
        "strong_read_by": by if able else "",
        "eventual_read_by": usable[0] if usable else "",
        "together": replies[by].get("together") if by else None,
        **{name: replies[by].get(name) for name in ("held_by", "owes") if by and name in replies[by]},
    }
