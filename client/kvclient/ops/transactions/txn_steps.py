"""Validates the operations of a transaction, and converts them to the steps that `transact` sends.

This module is not compiled, because an argument of the wrong type must raise InvalidRequest instead of TypeError.
"""

from __future__ import annotations

from collections.abc import Sequence

from kvclient import content as contents
from kvclient.consistency import select_check
from kvclient.errors import InvalidRequest
from kvclient.ops.transactions.transact import Step
from kvclient.ops.updates import add
from kvclient.options import etag_on_wire, parse_put_ttl, parse_ttl_ms
from kvclient.transaction import Add, BoundedAdd, Check, Delete, Operation, Operations, Put
from kvclient.wire.client_messages import (
    ADD,
    CHECK_NONE,
    CHECK_PRESENT,
    DELETE,
    KEEP,
    PUT,
    PUT_KEEP_TTL,
)


def make_steps(operations: Operations, ttl_ms: int, put_check: int) -> list[Step]:
    """Validate one key's transaction operations, and convert each to the tuple that is sent. Raises InvalidRequest.

    `ttl_ms` is the default TTL, and `put_check` is the version check of a `Put` that specifies no condition.
    """
    if isinstance(operations, Put) or not isinstance(operations, Sequence):  # the test for an abstract class is slow
        return [_step(operations, ttl_ms, put_check)]
    return [_step(operation, ttl_ms, put_check) for operation in operations]


def _step(operation: Operation, ttl_ms: int, put_check: int) -> Step:
    if isinstance(operation, Check):
        return KEEP, select_check(operation.etag, create=operation.etag is None), etag_on_wire(operation.etag), b"", 0
    if isinstance(operation, Delete):
        return DELETE, select_check(operation.etag, create=False), etag_on_wire(operation.etag), b"", 0
    if not isinstance(operation, (Put, Add)):
        raise InvalidRequest(f"an operation must be kvclient.Put, Delete, Add or Check, not {operation!r:.80}")
    if isinstance(operation, Add):
        ttl_ms = ttl_ms if operation.ttl is None else parse_ttl_ms(operation.ttl)
        most = operation.most if isinstance(operation, BoundedAdd) else None
        return ADD, CHECK_NONE, "", add.make_operand(operation.amount, operation.least, most), ttl_ms
    is_default = operation.etag is None and operation.create is None
    check = put_check if is_default else select_check(operation.etag, operation.create)
    ttl_ms, is_kept = parse_put_ttl(operation.ttl, ttl_ms)
    if is_kept and check == CHECK_NONE:
        check = CHECK_PRESENT  # an absent key has no expiry to keep (R106)
    action = PUT_KEEP_TTL if is_kept else PUT
    return action, check, etag_on_wire(operation.etag), contents.encode(operation.value), ttl_ms
