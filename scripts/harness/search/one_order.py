"""The rule of one order (R224), checked using only the messages that have reached each node.

On a healthy cluster, a put or delete and a strong call take one order if they reach the same node, or if the strong
call's proposal or intent has reached the put's coordinator. Two races remain: a strong write that has not reached that
node yet, and a write that was hedged after it had its version.

Where neither race can have happened, the puts and deletes of a key must pass the checker as strong writes.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from kvnode.server import messages as m
from kvnode.testing.checker.keyed import returned_ns
from kvnode.testing.checker.operation import Operation

_PROPOSALS: Final = (m.Accept, m.AcceptBatch)
"""These also carry the intents."""


class Arrival(NamedTuple):
    """A message, and when it reaches its receiver."""

    source: str
    target: str
    kind: type[m.Message]
    at_ns: int


def as_one_order(operations: Sequence[Operation], arrivals: list[Arrival], replicas: list[str]) -> list[Operation]:
    """Return those operations on one key that must be linearizable, all as strong ones. Return [] after a race."""
    puts = [each for each in operations if not (each.is_read or each.is_strong)]
    writes = [[each for each in _requests(put, arrivals) if each.kind in (m.Write, m.Mutate)] for put in puts]
    nodes = {request.target for requests in writes for request in requests}
    if len(nodes) != 1 or not all(writes) or (node := nodes.pop()) not in replicas:
        return []  # a put was hedged or forwarded, or two had different coordinators
    stored_ns = min(map(_stored_ns, puts, writes, strict=True))
    if any(each.kind in _PROPOSALS and each.target == node and each.at_ns >= stored_ns for each in arrivals):
        return []  # another node's strong write was still on its way

    def is_ordered(operation: Operation) -> bool:
        # A call that changes nothing needs no proposal, so another node may answer it without knowing of the put.
        is_local = {request.target for request in _requests(operation, arrivals)} == {node}
        return operation.may_change or operation.is_final or (is_local and not operation.max_age_ms)

    return [
        replace(each, mode="strong", copies=None, client="") if each in puts else each
        for each in filter(is_ordered, operations)
    ]


def _stored_ns(put: Operation, requests: list[Arrival]) -> int:
    """Return when a put's last request arrived. One that came after the reply may belong to the client's next call."""
    in_time = [each for each in requests if each.at_ns <= returned_ns(put)]
    return (in_time or requests)[-1].at_ns


def _requests(operation: Operation, arrivals: list[Arrival]) -> list[Arrival]:
    """Return the requests of an operation's client that may belong to it. A hedge can arrive after the call's end."""
    later = [each for each in arrivals if each.source == operation.client and each.at_ns >= operation.call_ns]
    return [each for each in later if each.at_ns <= returned_ns(operation) + 2 * (later[0].at_ns - operation.call_ns)]
