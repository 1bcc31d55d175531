"""Detects a failed condition that the key's current value would satisfy, so that the write can be restarted (R23).

A deduplication table records that a write was refused, but has no space for the value that was in its way. When a node
repeats the refusal to a later attempt, it attaches the key's current value, which may satisfy the condition: a create
is refused, yet the key does not exist. Such a write can never be applied, so the client starts a new operation.
"""

from __future__ import annotations

from typing import Final

from msgspec import msgpack

from kvclient.net.routing import Table
from kvclient.ops.mutation import Mutation
from kvclient.wire.client_messages import (
    ADD,
    CHECK_ABSENT,
    CHECK_ETAG,
    CHECK_PRESENT,
    TOUCH,
    TRANSACT,
    Conflict,
    ConflictAt,
)
from kvclient.wire.integers import operand_most, operand_unpack, parse_integer
from kvclient.wire.values import body_content, body_is_absent, body_version, format_etag

RESTARTS_MAX: Final = 8
"""How often one call restarts a refused write with a new operation id.

A limit is needed, because the refusal of an oversized CRDT looks outdated on every try.
"""


def is_outdated(table: Table, change: Mutation, refusal: Conflict | ConflictAt) -> bool:
    """Return whether the current value in `refusal` satisfies the condition of the refused write `change`.

    The result is False for a key with several transaction steps.
    """
    if isinstance(refusal, ConflictAt):
        name, packed = change.parts[refusal.position]
    elif change.action == TRANSACT:
        name, packed = change.name, change.content
    else:
        return _allows(table, change, refusal.body)
    steps = msgpack.decode(packed)
    return len(steps) == 1 and _allows(table, Mutation(name, *steps[0]), refusal.body)


def _allows(table: Table, step: Mutation, body: bytes) -> bool:
    exists = not body_is_absent(body)
    if step.check == CHECK_ABSENT:
        return not exists
    if step.check == CHECK_ETAG:
        return exists and format_etag(body_version(body)) == step.etag
    if table.store_type(step.name) != "value" or (not exists and (step.check == CHECK_PRESENT or step.action == TOUCH)):
        return False
    if step.action != ADD:
        return True
    number, (amount, least) = parse_integer(body_content(body) if exists else b""), operand_unpack(step.content)
    return number is not None and least <= number + amount <= operand_most(step.content)
