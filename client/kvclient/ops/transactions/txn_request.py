"""Runs a call of `Store.transact`: sorts its keys, sends the transaction, and builds the result (R216).

The keys are sent in the order of their names. `{"a": ..., "b": ...}` and `{"b": ..., "a": ...}` thus make the same
request, which the nodes require of two calls with one operation id. The caller sees nothing of this order: the result
has the keys in its own order, and so has the choice of an error if several conditions fail.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from kvclient.errors import EtagMismatch, KvError
from kvclient.item import Item, item_content
from kvclient.operation_ids import OperationId
from kvclient.ops.requests import read, refusal
from kvclient.ops.requests.batch import each
from kvclient.ops.requests.context import ClientContext
from kvclient.ops.requests.mutation import Mutation
from kvclient.ops.requests.results import new_item
from kvclient.ops.transactions import transact
from kvclient.ops.transactions.transact import KeySteps
from kvclient.ops.transactions.txn_lease import LeaseCondition
from kvclient.state.session import SessionVersions
from kvclient.wire.client_messages import CHECK_NONE, PUT_KEEP_TTL
from kvclient.wire.values import body_times, body_version


async def run(
    context: ClientContext,
    seen: SessionVersions,
    parts: list[KeySteps],
    timeout_s: float,
    operation_id: str | OperationId | None,
    lease: LeaseCondition | None,
) -> dict[Any, Item | None]:
    """Run a transaction, and return the resulting item of each key that it changes. Raises EtagMismatch."""
    deadline_s = context.loop.time() + timeout_s
    by_name = sorted(parts, key=lambda part: part.name)
    try:
        if lease is None:
            items = await transact.run(context, seen, by_name, timeout_s, operation_id)
        else:
            items = await lease.run(by_name, timeout_s, operation_id)
    except EtagMismatch as mismatch:
        # A program expects the error of the condition that it put first, such as a marker key that says that the work
        # is already done. The nodes check their primary first, which after sorting, or with a lease, is another key.
        expected = _primary(parts)
        was_checked_first = lease is None and expected is _primary(by_name)
        if was_checked_first or expected.label == mismatch.key:
            raise
        expected_mismatch = await _check_first_step(context, seen, expected, deadline_s)
        raise (expected_mismatch or mismatch) from None
    if len(parts) > 1 or lease is not None:  # the reply to a multi-key transaction has no expiries
        await _read_kept_expiries(context, parts, items, deadline_s)
    return {part.label: items[part.label] for part in parts if part.label in items}


async def _read_kept_expiries(
    context: ClientContext, parts: list[KeySteps], items: dict[Any, Item | None], deadline_s: float
) -> None:
    """Give each item in `items` that was written with `ttl="keep"` its expiry, if its key still has that version."""
    kept = {part.name: part for part in parts if (write := part.last_write) and write.action == PUT_KEEP_TTL}
    if not kept:
        return
    # The transaction has committed, so a failed read must not become the call's error.
    bodies = await each(kept, lambda name: read.strong_body(context, name, deadline_s, value=False))
    for name, body in bodies.items():
        part = kept[name]
        item = items[part.label]
        if item is None or not isinstance(body, bytes) or not body:
            continue
        if body_version(body) == item.version:
            with_expiry = new_item(part.key, item.version, item_content(item), body_times(body), None)
            items[part.label] = part.present(with_expiry)


def _primary(parts: list[KeySteps]) -> KeySteps:
    """Return the key whose condition the nodes would check first if they got the keys in this order."""
    return min(parts, key=lambda part: part.rank)


async def _check_first_step(
    context: ClientContext, seen: SessionVersions, part: KeySteps, deadline_s: float
) -> EtagMismatch | None:
    """Read a key, and return an error if the condition of its first step fails."""
    step = Mutation(part.name, *part.steps[0])
    if step.check == CHECK_NONE:
        return None
    with suppress(KvError):  # the caller already has a true error to report
        body = await read.strong_body(context, part.name, deadline_s, value=True)
        if not refusal.allows(context.router.table, step, body):
            return transact.mismatch(seen, part, body)
    return None
