"""Converts the `Result` of an operation to the reply for its client, and back, and has the texts of errors (R21)."""

from __future__ import annotations

from typing import Final

from kvclient.wire import codes
from kvnode.core.model import operation as op
from kvnode.core.model.operation import Result
from kvnode.server import messages as m
from kvnode.server.cluster.peers import Peers
from kvnode.server.cluster.view import Placement
from kvnode.server.messages import Message

_APPLIED: Final = m.Applied
_ITEM_REPLY: Final = m.ItemReply
_WRITE_NOT_APPLIED: Final = "; the write was not applied"

TEXTS: Final = {
    codes.DEADLINE_EXCEEDED: "the request timed out before it could run; nothing was applied",
    codes.OVERLOADED: "a queue, the key's deduplication table or a replica's disk is full; retry later",
    codes.QUORUM_UNREACHABLE: "no quorum: too few replicas are available, or the ring is changing; nothing was applied",
    codes.ALREADY_COMPLETED: "this operation has already completed and is not run again",
    codes.OUTCOME_EVICTED: "the operation's outcome was evicted from the key's deduplication table by later writes",
    codes.OUTCOME_EXPIRED: "the operation's deadline passed too long ago for its outcome to be known",
    codes.BEFORE_RESTORE: "the write was issued before the cluster was restored from a backup",
    codes.IN_DOUBT: "the write was sent, but too few replicas acknowledged it; it may or may not be applied",
    codes.NOT_RETRYABLE: "the operation was sent, but too few replicas acknowledged it; a retry could apply it twice",
    codes.CLOCK_SKEW: "this node's clock is too far from the other nodes' clocks; try another node",
    codes.TXN_IN_PROGRESS: "the key is locked by a transaction that is still in progress",
    codes.OPERATION_ID_REUSED: "this operation id was already used for a different transaction; use a new id",
    codes.LIMITS_DIFFER: "the nodes have different size or step limits; configure the same limits on all nodes",
    codes.INTERNAL: "internal error on the node; nothing was applied. See the node's log for details",
}
"""The default message for each error code. The codes are part of the wire protocol."""


def no_quorum_result(peers: Peers, placement: Placement, needed: int) -> Result:
    """Return a "not applied" result whose text has the number of reachable replicas and the names of the others.

    It also names this node, which cannot tell whether they are down or it is cut off.

    The text is empty if `needed` of the current replicas are connected, because the failure then has another cause.
    """
    replicas = [index for index in placement.owners if placement.voters.members >> index & 1]
    down = sorted(peers.view.names[index] for index in replicas if not peers.up >> index & 1)
    reachable = len(replicas) - len(down)
    needed = min(needed, len(replicas))
    if reachable >= needed:
        return Result(op.NOT_APPLIED, code=codes.QUORUM_UNREACHABLE)
    missing = down[0] if len(down) == 1 else f"{', '.join(down[:-1])} or {down[-1]}"
    local = peers.view.names[peers.view.local]
    total = f"{len(replicas)} replica{'' if len(replicas) == 1 else 's'}"
    text = f"no quorum: {reachable} of {total} reachable, {needed} needed ({local} cannot reach {missing})"
    return Result(op.NOT_APPLIED, code=codes.QUORUM_UNREACHABLE, text=text)


def error_text(result: Result, *, is_write: bool) -> str:
    """Return the message for a failed result: its own description if it has one, or the default for its code."""
    if not result.text:
        return TEXTS[result.code]
    return result.text + _WRITE_NOT_APPLIED if is_write else result.text


def make_reply(
    number: int, result: Result, *, is_write: bool = True
) -> m.Applied | m.ItemReply | m.Conflict | m.Fenced | m.Failed:
    """Convert an operation's result to the reply message for request `number`."""
    kind = result.kind
    code = result.code
    if kind is op.APPLIED:
        return _APPLIED(number, result.payload, 1 if result.is_repeated else result.expires_at_ms)
    if kind is op.VALUE:
        return _ITEM_REPLY(number, result.body, result.explanation or {})
    if kind is op.CONFLICT:
        return m.Conflict(number, result.body)
    if kind is op.FENCED:
        return m.Fenced(number, result.run)
    if kind is op.NOT_APPLIED:
        return m.Failed(number, code, "not applied", int(result.is_final), error_text(result, is_write=is_write))
    return m.Failed(number, codes.OUTCOME_UNKNOWN, "unknown", int(code != codes.IN_DOUBT), TEXTS[code])


def parse_reply(reply: Message) -> Result:
    """Convert another node's reply to a transaction step into a `Result`."""
    if isinstance(reply, m.Applied):
        return Result(op.APPLIED, reply.payload)
    if isinstance(reply, m.Conflict):
        return Result(op.CONFLICT, body=reply.body)
    if isinstance(reply, m.Fenced):
        return Result(op.FENCED, run=reply.run)
    if isinstance(reply, m.Failed) and reply.outcome == "not applied" and reply.code in TEXTS:
        return Result(op.NOT_APPLIED, code=reply.code)
    return Result(op.UNKNOWN, code=codes.IN_DOUBT)
