"""Reads that a node may not have to answer, or not a quorum: those with a `max_age`, and those of a session (R49, R78).

Decides: what the reader has seen, and so who may answer.  Leaves to others: what the client remembers (`memory`), and
reads that must be asked again (`retries`).
"""

from __future__ import annotations

from functools import partial

from kvclient.net.pool import ConnectionPool
from kvclient.ops import retry
from kvclient.options import SESSION_READ, ReadPlan
from kvclient.state.session import SessionVersions
from kvclient.wire.messages import Get, ItemReply, SessionGet
from kvclient.wire.values import NO_VERSION, Version


async def known(
    cluster: ConnectionPool, own: SessionVersions, message: Get, plan: ReadPlan, max_age_s: float, deadline_s: float
) -> ItemReply:
    """Read a key for somebody who takes what this client knows, or knows himself what he has seen (`own`)."""
    name, seen = message.name, NO_VERSION
    ask = partial(retry.get, cluster, message, deadline_s)
    message.r = max(0, plan.r)
    if plan is SESSION_READ or own is not cluster.seen:
        if own.is_forgotten(name) or cluster.table.type_of(name) != "value":  # versions of others have no order
            return await ask()
        seen = own.version(name)
    if plan is SESSION_READ:
        ask = partial(_for_session, cluster, message, seen, deadline_s)
    if not max_age_s:
        return await ask()
    return await cluster.memory.read(name, plan, seen, max_age_s, deadline_s, ask)


async def _for_session(cluster: ConnectionPool, message: Get, seen: Version, deadline_s: float) -> ItemReply:
    """Ask the idlest owner, who may answer alone; if that fails, or it knows no sessions, read strongly (R49)."""
    link = cluster.router.idlest(message.name)
    if link is not None and link.version > 1:
        request = SessionGet(0, message.name, seen, message.timeout_ms, message.explain)
        answer = await link.send_request(request, deadline_s)
        if isinstance(answer, ItemReply):
            return answer
        return await retry.read(cluster, message, deadline_s, link, answer)
    return await retry.get(cluster, message, deadline_s)
