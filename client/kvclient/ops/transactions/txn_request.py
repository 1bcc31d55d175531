"""Runs a `transact` call so that equal mappings make the same request, whatever the order of their keys (R216).

The keys are sent in the order of their names. The result and the error still follow the caller's order.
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
            made = await transact.run(context, seen, by_name, timeout_s, operation_id)
        else:
            made = await lease.run(by_name, timeout_s, operation_id)
    except EtagMismatch as mismatch:
        # If several conditions fail, a program expects the error of the one it put first, such as the marker key
        # that says that its work is already done. The nodes check their primary first, which may be another key.
        first = _primary(parts)
        was_checked_first = lease is None and first is _primary(by_name)
        if not was_checked_first and first.label != mismatch.key:
            raise (await _mismatch_of(context, seen, first, deadline_s) or mismatch) from None
        raise
    if len(parts) > 1 or lease is not None:  # the reply to a multi-key transaction has no expiries
        await _read_kept_expiries(context, parts, made, deadline_s)
    return {part.label: made[part.label] for part in parts if part.label in made}


async def _read_kept_expiries(
    context: ClientContext, parts: list[KeySteps], made: dict[Any, Item | None], deadline_s: float
) -> None:
    """Give each item in `made` that was written with `ttl="keep"` its expiry, if its key still has that version."""
    kept = {part.name: part for part in parts if (write := part.last_write) and write.action == PUT_KEEP_TTL}
    if not kept:
        return
    # The transaction has committed, so a failed read must not become the call's error.
    bodies = await each(kept, lambda name: read.strong_body(context, name, deadline_s, value=False))
    for name, body in bodies.items():
        part = kept[name]
        item = made[part.label]
        if item is not None and isinstance(body, bytes) and body and body_version(body) == item.version:
            made[part.label] = part.present(
                new_item(part.key, item.version, item_content(item), body_times(body), None)
            )


def _primary(parts: list[KeySteps]) -> KeySteps:
    return min(parts, key=lambda part: part.rank)


async def _mismatch_of(
    context: ClientContext, seen: SessionVersions, part: KeySteps, deadline_s: float
) -> EtagMismatch | None:
    """Read a key, and return an error if the condition of its first step fails."""
    step = Mutation(part.name, *part.steps[0])
    if step.check != CHECK_NONE:
        with suppress(KvError):  # the caller already has a true error to report
            body = await read.strong_body(context, part.name, deadline_s, value=True)
            if not refusal.allows(context.router.table, step, body):
                return transact.mismatch(seen, part, body)
    return None
