"""Reads that may not need a quorum: cached reads with a `max_age`, and session reads (R49, R78)."""

from __future__ import annotations

from functools import partial

from kvclient.ops import retry
from kvclient.ops.call import send
from kvclient.ops.context import ClientContext
from kvclient.options import SESSION_READ, ReadPlan
from kvclient.state.session import SessionVersions
from kvclient.wire.client_messages import GET_HEADER, MIN_VERSION_NO_VALUES, Get, ItemReply, SessionGet
from kvclient.wire.values import NO_VERSION, Version, body_version


async def read_body(
    context: ClientContext, own: SessionVersions, name: bytes, plan: ReadPlan, timeout_s: float, *, value: bool
) -> bytes:
    """Read a key's encoded version and value, bypassing the cache.

    If the argument `value` is False, the result may lack the value (R107).
    """
    flags = GET_HEADER if not value and context.router.version >= MIN_VERSION_NO_VALUES else 0
    message = Get(0, name, plan.strong, plan.r, int(timeout_s * 1000) or 1, flags)
    body = (await cached_or_session(context, own, message, plan, 0.0, context.loop.time() + timeout_s)).body
    if body:
        own.note(name, body_version(body))
    return body


async def strong_body(context: ClientContext, name: bytes, deadline_s: float, *, value: bool) -> bytes:
    """Read a key strongly, as `read_body` does, in the time that is left of another call."""
    left_s = max(0.001, deadline_s - context.loop.time())
    return await read_body(context, context.seen, name, ReadPlan(1, 0), left_s, value=value)


async def cached_or_session(
    context: ClientContext, own: SessionVersions, message: Get, plan: ReadPlan, max_age_s: float, deadline_s: float
) -> ItemReply:
    """Read a key, using the cache if `max_age_s` is not 0. If `plan` asks for session consistency, make a session read.

    `own` holds the key versions that the caller has already observed.
    """
    name, seen = message.name, NO_VERSION
    fetch = partial(retry.get, context, message, deadline_s)
    message.r = max(0, plan.r)
    if plan is SESSION_READ or own is not context.seen:
        if own.is_forgotten(name) or context.router.table.store_type(name) != "value":  # CRDT versions are not ordered
            return await fetch()
        seen = own.version(name)
    if plan is SESSION_READ:
        fetch = partial(_for_session, context, message, seen, deadline_s)
    if not max_age_s:
        return await fetch()
    if (reply := context.cache.hit(name, plan, seen, max_age_s)) is not None:
        return reply
    await context.pool.enter_loop()
    return await context.cache.read(name, plan, seen, max_age_s, deadline_s, fetch)


async def _for_session(context: ClientContext, message: Get, seen: Version, deadline_s: float) -> ItemReply:
    """Make a session read at the key's least loaded replica. The reply must not be older than the version `seen` (R49).

    Fall back to a strong read if the session read fails or the node does not support sessions. Other replicas may also
    be asked if the reply could be missing the client's own eventual write (R111).
    """
    link = context.router.least_loaded(message.name)
    if link is not None and link.version > 1:
        request = SessionGet(0, message.name, seen, message.timeout_ms, message.explain)
        reply = await send(context, link, request, deadline_s)
        if isinstance(reply, ItemReply) and not context.seen.holder(message.name):
            return reply
        return await retry.read(context, message, deadline_s, link, reply, seen)
    return await retry.get(context, message, deadline_s)
