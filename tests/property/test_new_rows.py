"""Storing the records of new keys without the register cache gives the state that the general path gives (R142)."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support.purge_steps import start_anti_entropy
from support.world import EPOCH, World, body

from kvclient.wire.values import NO_BALLOT, body_pack
from kvnode.config import StoreConfig
from kvnode.core.model.record import EMPTY_KEY_STATE, entry_make
from kvnode.core.model.version import ballot_make, version_eventual, version_strong
from kvnode.server import messages as m

pytestmark = pytest.mark.slow

KEYS = "abc"
TIMES = st.integers(0, 4)
"""A time in the recent past, of which 1 is older than gc_grace. 0 means none."""
RECORDS = st.tuples(st.sampled_from(KEYS), TIMES, TIMES, TIMES, st.booleans())
"""A key, the times of its ballot, its entry and the entry's base, and whether the entry is a delete."""
STEPS = st.one_of(
    st.tuples(st.sampled_from((m.Records, m.Hints)), st.lists(RECORDS, min_size=1, max_size=4), st.booleans()),
    st.tuples(st.just("look"), st.sampled_from(KEYS)),
    st.tuples(st.just("write")),
)


class Replica:
    """One node, and the link of a peer that sends it records."""

    def __init__(self, floor: int, *, has_fast_path: bool) -> None:
        self.world = world = World(2, store=StoreConfig("default", replicas=2, gc_grace_s=60))
        start_anti_entropy(world)
        self.index, self.replies, self.changes = 1, [], {}
        self.node = node = world.hosts[0].node
        self._now_ms = world.now_ms()
        if floor:
            node.registers.floors |= {world.row_key(key)[:2]: self._ballot(floor) for key in KEYS}
        if not has_fast_path:
            node.registers.blank = lambda key: None
        node.registers.listeners.append(self._on_change)

    def _on_change(self, key: bytes, before: Any, after: Any) -> None:
        """Keep each key's net change. The general path reports a record and an entry separately."""
        assert before == self.changes.get(key, EMPTY_KEY_STATE)
        self.changes[key] = after

    def send(self, message: Any) -> bool:
        self.replies.append(message)
        return True

    def _timestamp(self, time: int) -> int:
        return self._now_ms - (70_000 if time == 1 else 100 - time) << 16

    def _ballot(self, time: int) -> Any:
        return ballot_make(self._timestamp(time), 5, 1, 1) if time else NO_BALLOT

    def _fields(self, key: str, chosen: int, written: int, base: int, is_delete: bool) -> list[bytes]:
        ballot, entry = self._ballot(chosen), b""
        if written:
            version = version_eventual(self._ballot(base), self._timestamp(written), 5 + is_delete)
            entry = entry_make(body_pack(version, 0, 0, b"") if is_delete else body(version, b"e"), absent=not base)
        return [self.world.row_key(key), ballot, body(version_strong(ballot, 0), b"r") if ballot else b"", b"", entry]

    def run(self, what: Any, *arguments: Any) -> Any:
        """Perform a step, and return what can be observed of it."""
        registers = self.node.registers
        if what == "write":
            self.world.run()
            return sorted(map(repr, self.replies)), [self.node.engine.load(self.world.row_key(key)) for key in KEYS]
        if what == "look":
            key = self.world.row_key(arguments[0])
            register = registers.get(key)
            return register.latest, register.durable, register.promise, register.needs_recovery
        fields = [field for record in arguments[0] for field in self._fields(*record)]
        removals = registers.removals.count if arguments[1] else m.UNKNOWN_REMOVALS
        self.node.on_batch(self, [what(7, EPOCH, fields, removals=removals)])
        return self.changes


@pytest.mark.patches
@settings(deadline=None, max_examples=min(100, settings.default.max_examples))
@given(TIMES, st.lists(STEPS, max_size=8))
def test_the_fast_path_equals_the_general_path(floor: int, steps: list[tuple[Any, ...]]) -> None:
    fast, general = Replica(floor, has_fast_path=True), Replica(floor, has_fast_path=False)
    for step in (*steps, ("write",), *(("look", key) for key in KEYS)):
        assert fast.run(*step) == general.run(*step), step
    assert fast.node.usage.total() == general.node.usage.total()
    assert fast.node.background.trees.roots() == general.node.background.trees.roots()
    fast.world.invariants()
