"""Follows the keys of a run: whether each exists, whether it has a TTL, and what a stale read of it returns.

With N = 3, a default write has reached W = 2 replicas, so an eventual read of R = 1 can miss it: W + R <= N. The read
then finds the state before that write. But a client's reads never go back behind what it has written or read (R112).
"""

from __future__ import annotations

import time
from _thread import RLock
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, NamedTuple

from kvclient import Item, Store
from kvclient.consistency import ReadPlan
from kvclient.internal import Glob, item_content, item_expires_ms
from kvclient.wire.values import Version
from kvnode.testing.history.recording.calls import Arguments
from kvnode.testing.history.recording.records import Entry
from kvnode.testing.injection.aimed.trace import Answer, Presence, Trace

_READS: Final = ("read", "exists")
_DELETES: Final = ("delete", "pop")
_UNKNOWN_ITEM: Final = b"", 0, 0
"""The item of a write whose reply does not show the value."""


def answer_of(entry: Entry, client: str, item: Item | None, w: int) -> Answer:
    """Describe a call that has ended. It has written `item`, and its own arguments have asked for `w` replicas."""
    quorum = entry.settings.q2 if entry.mode == "strong" else 0
    if entry.f == "touch" and entry.result:  # it changes the TTL, but its reply has no version
        return Answer(entry.name, client, copies=quorum, presence="expiring" if entry.ttl_ms else "permanent")
    if not entry.wrote or entry.f in _READS:
        return Answer(entry.name, client, copies=quorum)
    copies = max(w, entry.copies or 0, quorum)
    answer = Answer(entry.name, client, entry.wrote, copies, presence="absent")
    if entry.f not in _DELETES:
        answer.item = _UNKNOWN_ITEM if item is None else (item_content(item), *item._times())
        answer.presence = "permanent" if item is None else presence_of(item)
    return answer


def presence_of(item: Item) -> Presence:
    """Return the state of a key that holds `item`."""
    return "expiring" if item_expires_ms(item) else "permanent"


def answer_of_update(store: Store, item: Item, w: int) -> Answer:
    """Describe an `update` with an operation id, whose result no history records."""
    name = f"{store.name}\0{item.key}"
    copies = max(w, store._defaults.settings.q2)
    written = item_content(item), *item._times()
    return Answer(name, store._context.pool.client_id, bytes(item.version), copies, written, presence_of(item))


def _item_of(key: str, write: Answer) -> Item | None:
    """Return what a replica answers if `write` is the last that it has got."""
    if write.item is None:
        return None
    content, expires_ms, created_ms = write.item
    if 0 < expires_ms <= time.time() * 1000:
        return None
    return Item(key, Version(write.wrote), content, expires_ms, created_ms)


class Stale(NamedTuple):
    """A key, as a replica has it that lacks its last write."""

    key: str
    item: Item | None
    count_change: int
    """How a count of that replica's keys differs from the true one."""

    async def scan(self, run: partial[Any]) -> AsyncIterator[Item]:
        """Yield the items of the scan `run` as that replica lists them."""
        options = run.keywords
        limit = options.get("limit")
        items = [each async for each in run(limit=limit and limit + 1) if each.key != self.key]
        if self.item is not None:
            items.append(self.item if options.get("values", True) else self.item.showing(b""))
        for each in sorted(items, key=lambda each: each.key, reverse=bool(options.get("reverse")))[:limit]:
            yield each


@dataclass
class _Key:
    """The last two writes of a key."""

    previous: Answer
    last: Answer
    informed: set[str] = field(default_factory=set)
    """The clients that may know of the last write."""
    presence: Presence = "absent"


class KeyStates:
    """The last two states of each key in a run."""

    def __init__(self, trace: Trace) -> None:
        self._trace = trace
        self._events_read = 0
        self._keys: dict[str, _Key] = {}
        self._lock = RLock()

    def presence(self, name: str) -> Presence:
        """Return the state in which the calls that have ended have left a key."""
        with self._lock:
            self._catch_up()
            return self._keys[name].presence if name in self._keys else "absent"

    def stale(self, store: Store, key: str, plan: ReadPlan) -> Stale | None:
        """Return the earlier state that a read of `key` may find, if any."""
        with self._lock:
            self._catch_up()
            return self._stale(store, key, plan)

    def stale_in_listing(self, store: Store, prefix: str, options: Arguments, *, values: bool) -> Stale | None:
        """Return the last written key that a scan or count may find in an earlier state. Raises KvError."""
        plan = store._listing_plan(options.get("complete"))
        glob = Glob(options.get("match") or "*")
        after = options.get("after") or ""
        before = options.get("before")
        found = None
        with self._lock:
            self._catch_up()
            for name, state in self._keys.items():
                key = name.partition("\0")[2]
                is_in_range = key > after and not (before and key >= before)
                if name.startswith(f"{store.name}\0{prefix}") and is_in_range and glob.matches(key):
                    stale = self._stale(store, key, plan)
                    if stale is not None and (values or stale.count_change):
                        found = stale
                    state.informed.add(store._context.pool.client_id)  # a listing has no answers in the trace
        return found

    def _stale(self, store: Store, key: str, plan: ReadPlan) -> Stale | None:
        state = self._keys.get(f"{store.name}\0{key}")
        settings = store._defaults.settings
        if state is None or (plan.strong and not plan.is_implied):
            return None
        r = settings.majority if plan.is_implied else plan.r  # a default read can still miss a write with w=1
        if max(state.last.copies, 1) + r > settings.replicas:
            return None
        seen = store._seen.version(store._defaults.row_name(key))
        if store._context.pool.client_id in state.informed or seen >= state.last.wrote:
            return None
        previous = _item_of(key, state.previous)
        exists_now = _item_of(key, state.last) is not None
        if previous is None:
            return Stale(key, None, count_change=-1) if exists_now else None
        if not item_content(previous):  # the write's reply has not shown the value
            return None
        return Stale(key, store._present(previous), count_change=0 if exists_now else 1)

    def _catch_up(self) -> None:
        for event in self._trace.events(self._events_read):
            self._events_read += 1
            if isinstance(event, Answer):
                self._add(event)

    def _add(self, answer: Answer) -> None:
        absent = Answer(answer.name, client="")
        key = self._keys.setdefault(answer.name, _Key(absent, absent))
        if answer.wrote > key.last.wrote:
            del self._keys[answer.name]  # the keys stay in the order of their last writes
            key = self._keys[answer.name] = _Key(key.last, answer)
        elif key.previous.wrote < answer.wrote < key.last.wrote:  # concurrent writes report in any order
            key.previous = answer
        elif not answer.wrote:  # a strong call leaves what it has found on a quorum
            key.last.copies = max(key.last.copies, answer.copies)
        if answer.presence is not None and (key.last is answer or not answer.wrote):
            key.presence = answer.presence
        key.informed.add(answer.client)
