"""Detects that a write's condition has failed although the key's current value satisfies it (R23).

Nodes remember that an operation id was refused, but not the value that caused the refusal. When a node repeats the
refusal to a retry, it attaches the key's current value, which may contradict it: for example, a create is refused, yet
the key does not exist. That operation id can never be applied, so the client restarts the write under a new one.
"""

from __future__ import annotations

from typing import Final

from msgspec import msgpack

from kvclient.net.routing.routing_table import Table
from kvclient.ops.requests.mutation import Mutation
from kvclient.wire.client_messages import (
    ADD,
    CHECK_ABSENT,
    CHECK_ETAG,
    CHECK_PRESENT,
    CHECK_STILL_ABSENT,
    TOUCH,
    TRANSACT,
    Conflict,
    ConflictAt,
)
from kvclient.wire.integers import operand_most, operand_unpack, parse_integer
from kvclient.wire.values import body_content, body_is_absent, body_version, format_etag

RESTARTS_MAX: Final = 8
"""Maximum number of times that a call restarts a refused write whose condition appears to hold.

Each restart uses a new operation id. The limit is needed because an oversized CRDT write is refused in this way on
every try.
"""


def is_outdated(table: Table, change: Mutation, refusal: Conflict | ConflictAt) -> bool:
    """Return whether `refusal` is out of date, because the value that it reports satisfies the write's condition.

    The result is always False if a transaction has several operations on the refused key.
    """
    if isinstance(refusal, ConflictAt):
        name, packed = change.parts[refusal.position]
    elif change.action == TRANSACT:
        name = change.name
        packed = change.content
    else:
        return allows(table, change, refusal.body)
    steps = msgpack.decode(packed)
    return len(steps) == 1 and allows(table, Mutation(name, *steps[0]), refusal.body)


def allows(table: Table, step: Mutation, body: bytes) -> bool:
    """Return whether the encoded value `body` satisfies the condition of `step`."""
    exists = not body_is_absent(body)
    if step.check == CHECK_ABSENT:
        return not exists
    if step.check == CHECK_STILL_ABSENT:  # a change cannot be undone
        return False
    if step.check == CHECK_ETAG:
        return exists and format_etag(body_version(body)) == step.etag
    if table.store_type(step.name) != "value" or (not exists and (step.check == CHECK_PRESENT or step.action == TOUCH)):
        return False
    if step.action != ADD:
        return True
    number = parse_integer(body_content(body) if exists else b"")
    amount, least = operand_unpack(step.content)
    return number is not None and least <= number + amount <= operand_most(step.content)
