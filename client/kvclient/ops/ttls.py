"""Makes a TTL count from the call, although the call's operation id may be up to an hour old (R217).

Replicas count a TTL from the id's issue time. If an id is 120 s old, `ttl=60` must therefore reach them as 180 s.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from kvclient.operation_ids import BackdatedId, OperationId
from kvclient.ops import read
from kvclient.ops.batch import each
from kvclient.ops.context import ClientContext
from kvclient.ops.mutation import Mutation, parts_packed
from kvclient.wire.client_messages import ATOMIC, MIN_VERSION_ID_AGE, PUT, TRANSACT
from kvclient.wire.ttls import extend_ttl, extend_ttls
from kvclient.wire.values import Version, body_expires_ms, body_version


def content_and_ttl(change: Mutation, operation: OperationId, now_ms: int, node_version: int) -> tuple[bytes, int]:
    """Return these two fields of the request for `change`, so that its TTLs start at the cluster time `now_ms`."""
    age_ms = max(0, min(now_ms, operation.deadline_ms) - operation.issued_at_ms)
    if isinstance(operation, BackdatedId):
        age_ms = 0
    if change.action == TRANSACT:
        return extend_ttls(change.content, age_ms), 0
    if change.action != ATOMIC:
        return change.content, extend_ttl(change.ttl_ms, age_ms)
    if node_version >= MIN_VERSION_ID_AGE:  # the steps stay the same, so a retry can take over earlier intents (R53)
        return parts_packed(change.parts, lambda name: 0, 0), age_ms
    # An older coordinator would ignore the age. With changed steps, a retry must first abort the earlier intents.
    return parts_packed([(name, extend_ttls(steps, age_ms)) for name, steps in change.parts], lambda name: 0, 0), 0


async def as_stored(
    context: ClientContext,
    writes: Iterable[Mutation | None],
    versions: Mapping[bytes, Version],
    issued_at_ms: int,
    deadline_s: float,
) -> dict[bytes, Mutation]:
    """Return the applied puts among `writes` that expire, by key, each with the TTL that the replicas have used.

    Any call with the id may have been the one that was applied, so only the key knows. A put is left out if its key
    cannot be read or no longer has its version. Its own TTL then gives the earliest expiry that is possible.
    """
    puts = {put.name: put for put in writes if put is not None and put.action == PUT and put.ttl_ms}
    if not puts:
        return {}
    bodies = await each(puts, lambda name: read.strong_body(context, name, deadline_s, value=False))
    stored = {}
    for name, body in bodies.items():
        if isinstance(body, bytes) and body and body_version(body) == versions[name]:
            put, expires_ms = puts[name], body_expires_ms(body)
            ttl_ms = expires_ms - issued_at_ms if expires_ms else 0
            stored[name] = Mutation(name, PUT, put.check, put.etag, put.content, ttl_ms)
    return stored
