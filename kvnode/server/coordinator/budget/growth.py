"""Determine by how much a client's write would grow the stores that it touches (R130)."""

from __future__ import annotations

from typing import NamedTuple

from kvnode.core.merkle import live_size
from kvnode.server import messages as m
from kvnode.server.cluster.view import Placement
from kvnode.server.coordinator.budget.lock_records import is_lock_internal, is_lock_record
from kvnode.server.coordinator.validation import parse_steps, parse_transaction
from kvnode.server.replica.register_cache import Registers


class Step(NamedTuple):
    """What a write does to one key, as far as its size is concerned."""

    name: bytes
    action: int
    check: int
    content: bytes


def steps_of(message: m.Mutate | m.Write | m.Merge) -> list[Step]:
    """Return, for each key that a write changes, the last step that does so. Raises BadField."""
    if isinstance(message, m.Write):
        return [Step(message.name, m.PUT if message.content else m.DELETE, m.CHECK_NONE, message.content)]
    if isinstance(message, m.Merge):
        return [Step(message.name, message.action, m.CHECK_NONE, message.content)]
    if message.action == m.ATOMIC:
        parts = [(name, packed) for name, _, packed in parse_transaction(message)[1]]
    elif message.action == m.TRANSACT:
        parts = [(message.name, message.content)]
    else:
        return [Step(message.name, message.action, message.check, message.content)]
    last = {
        name: Step(name, action, check, content)
        for name, packed in parts
        for action, check, _, content, _ in parse_steps(packed)
        if action not in (m.KEEP, m.TOUCH)
    }
    return list(last.values())


def growth_bytes(step: Step, placement: Placement, registers: Registers) -> int:
    """Return the bytes that a step would add to its store, by this node's copy of the key. Raises DamagedRow.

    A step that only keeps a lock working adds none. Neither does an increment of an existing number, which is bounded.
    """
    name, action, content = step.name, step.action, step.content
    if action not in (m.PUT, m.PUT_KEEP_TTL, m.ADD) or is_lock_internal(name):
        return 0
    if step.check == m.CHECK_ETAG and is_lock_record(content):
        return 0
    key, store_type = placement.prefix + name, placement.store.type
    held_bytes = live_size(key, registers.get(key).latest) if placement.is_local else 0
    if held_bytes and action == m.ADD and store_type != "set":
        return 0
    if held_bytes and (action == m.ADD or store_type == "siblings"):
        return len(content)
    return max(0, len(name) + len(content) - 1 - held_bytes)  # the content starts with a tag
