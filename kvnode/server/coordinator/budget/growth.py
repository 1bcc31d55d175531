"""Determine by how much a client's write would grow the stores that it touches (R130, R160)."""

from __future__ import annotations

from kvclient.wire.values import body_content
from kvnode.core.merkle import live_size
from kvnode.server import messages as m
from kvnode.server.cluster.rpc import NEXT_REPLY, Rpc, Waiting
from kvnode.server.cluster.validation import parse_promise, to_key_state
from kvnode.server.cluster.view import Placement
from kvnode.server.coordinator.budget.lock_records import is_lock_internal, is_lock_record
from kvnode.server.coordinator.validation import Step
from kvnode.server.replica.register_cache import Registers


def held_bytes(name: bytes, placement: Placement, registers: Registers) -> int:
    """Return the size that the key `name` and its value add to their store, according to the local replica.

    Return 0 if the key is absent or this node is not a replica. Raises DamagedRow.
    """
    key = placement.prefix + name
    return live_size(key, registers.get(key).latest) if placement.is_local else 0


def fetch_held_bytes(rpc: Rpc, name: bytes, placement: Placement, replica: int, until_s: float) -> Waiting[int]:
    """Ask node `replica` for the combined size of the key `name` and its value. Return -1 if it does not reply."""
    key = placement.prefix + name
    rpc.epoch = placement.epoch
    rpc.send((replica,), until_s, m.Read, key, m.READ_STATE)
    _, reply = yield NEXT_REPLY
    if not isinstance(reply, m.Promise):
        return -1
    if reply.accepted_ballot and not reply.overlay:  # a commit is written to disk lazily (R12)
        return _size_bytes(name, body_content(reply.accepted_body))
    return live_size(key, to_key_state(parse_promise(reply)))


def written_bytes(step: Step) -> int:
    """Return the size of the key and value that `step` writes if it is a put, and otherwise 0."""
    return _size_bytes(step.name, step.content) if step.action in (m.PUT, m.PUT_KEEP_TTL, m.PUT_BESIDE) else 0


def _size_bytes(name: bytes, content: bytes) -> int:
    return len(name) + len(content) - 1 if content else 0  # the content starts with a tag


def growth_bytes(step: Step, store_type: str, held: int) -> int:
    """Return the bytes that a write step adds to a key whose current size is `held`; negative if it frees some.

    A step that only maintains a lock counts as 0. So does an increment of an existing number, whose size is bounded.
    """
    name = step.name
    action = step.action
    content = step.content
    if action == m.DELETE:
        return -held if store_type == "value" else 0
    if action not in (m.PUT, m.PUT_KEEP_TTL, m.PUT_BESIDE, m.ADD) or is_lock_internal(name):
        return 0
    if step.check == m.CHECK_ETAG and is_lock_record(content):
        return 0
    if held and action == m.ADD and store_type != "set":
        return 0
    if held and (action == m.ADD or store_type == "siblings"):
        return len(content)
    return _size_bytes(name, content) - held
