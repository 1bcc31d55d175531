"""Operation ids for a call that may need several conditional writes, of which at most one may be applied (R70).

An id has one outcome, so a write that was refused cannot be tried again under it. The call instead follows a *chain*
of ids that every process computes alike. It takes the next id only when the nodes have recorded the refusal of the
previous one. A retry starts at the first id, so it meets the write that was applied before it reaches an unused id.

A refusal does not show whether an earlier call went further. A chain is therefore finite: to give up with a definite
outcome, a call cancels all of its ids.
"""

from __future__ import annotations

from collections.abc import Sequence

from kvclient.errors import DeadlineExceeded, KvError
from kvclient.operation_ids import OperationId
from kvclient.ops import write
from kvclient.ops.batch import each
from kvclient.ops.context import ClientContext
from kvclient.ops.mutation import Mutation
from kvclient.wire.client_messages import CHECK_ETAG, DELETE, Applied
from kvclient.wire.values import Version


def derive(operation: OperationId, count: int) -> list[OperationId]:
    """Return `count` further ids that depend only on `operation`, and have its times."""
    first = operation.next()._replace(part=0)
    return [first.with_sequence(sequence) for sequence in range(1, count + 1)]


async def cancel(
    context: ClientContext, name: bytes, chain: Sequence[OperationId], w: int, timeout_s: float
) -> tuple[OperationId, Version] | None:
    """Use up the ids of `chain` on the key `name`. Return the id that was already applied, with its version.

    None means that no write under these ids is ever applied. Raises KvError if that cannot be determined.
    """
    never = Mutation(name, DELETE, CHECK_ETAG, "?", b"", 0, w)  # this ETag matches nothing
    outcomes = await each(chain, lambda operation: write.mutate(context, never, timeout_s, str(operation)))
    for operation, outcome in outcomes.items():
        if not isinstance(outcome, KvError) and isinstance(outcome[0], Applied):
            return operation, outcome[0].version
    for outcome in outcomes.values():
        # DeadlineExceeded is definite: the id has expired without being applied.
        if isinstance(outcome, KvError) and not isinstance(outcome, DeadlineExceeded):
            raise outcome
    return None
