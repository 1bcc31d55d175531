"""A workload of the everyday calls on one key, and a linearizability check that includes the key's expiry (R106, R107).

The history checkers model only values, and `touch` changes none. Here the state is a value together with the TTL that
set its expiry. Each long TTL is a distinct multiple of `TTL_UNIT`, so an item's expiry identifies the call that set it,
whatever the clocks do. A value with the short TTL may expire at any time. The search is that of Wing and Gong.
"""

from __future__ import annotations

import math
import random
from collections.abc import Awaitable, Iterator
from dataclasses import dataclass, replace
from datetime import timedelta
from typing import Any, Final

import kvclient
from kvclient.errors import KvError, OperationRefused
from kvnode.testing.simulation.clocks import WALL_EPOCH_MS
from scripts.harness.simulator.scenario import Action
from scripts.harness.simulator.violation import fail_check

STORE: Final = "calls"
KEY: Final = "x"
CALLS: Final = (
    "put", "put", "get", "get", "touch", "touch", "keep", "keep in update", "incr", "incr", "pop", "exists", "count",
    "delete prefix",
)  # fmt: skip
TTL_UNIT: Final = timedelta(days=100)
SHORT: Final = -1
"""Stands for a TTL of `SHORT_S` where other numbers count `TTL_UNIT`s, and 0 is no expiry."""
SHORT_S: Final = 0.1
SPACING: Final = 100
"""Distance between the values that puts write, which leaves room for increments."""
STATES_MAX: Final = 200_000

State = tuple[int, int] | None
"""The key's value and TTL, or None if the key does not exist."""


@dataclass
class Call:
    """One call, as its client observed it."""

    name: str
    value: int
    """The value to write, or the maximum of an increment."""
    ttl: int
    began: int
    ended: float = math.inf
    """Infinite if the outcome is unknown, so that the call may take effect at any time, or never."""
    result: object = None


def with_calls(rng: random.Random, acts: tuple[Action, ...], count: int) -> tuple[Action, ...]:
    """Insert `count` calls of this workload among a client's calls, and make half of its eventual deletes by prefix."""
    acts = tuple(
        replace(act, option="delete prefix")
        if count and act.f == "delete" and not act.strong and rng.random() < 0.5
        else act
        for act in acts
    )
    for _ in range(count):
        at = rng.randrange(len(acts) + 1)
        act = Action("call", (KEY,), timeout_ms=rng.choice((300, 600)), option=rng.choice(CALLS))
        acts = (*acts[:at], act, *acts[at:])
    return acts


class CallsWorkload:
    """Makes and records the calls of all clients."""

    def __init__(self) -> None:
        self._calls: list[Call] = []
        self._events = 0

    async def operate(self, kv: kvclient.Kv, act: Action) -> None:
        """Make one call."""
        self._events += 1
        number = self._events
        ttl = 0 if number % 7 == 0 else SHORT if number % 5 == 0 else 1 + number % 360
        is_bounded = act.option == "incr" and number % 3 == 0
        call = Call(act.option, (number // 2 if is_bounded else number) * SPACING, ttl, number)
        self._calls.append(call)
        store = kv.store(STORE, consistency="strong", timeout=act.timeout_ms / 1000)
        try:
            call.result = _observed(call.name, await _start(store, call))
        except OperationRefused:
            call.result = None
        except KvError as error:
            if error.outcome == "not applied" or call.name in ("get", "exists", "count"):
                self._calls.remove(call)
            return
        self._events += 1
        call.ended = self._events

    def check(self) -> bool:
        """Raise Violation unless the calls are linearizable. Return False if the search exceeded its budget."""
        calls = self._calls
        required = sum(1 << at for at, call in enumerate(calls) if call.ended != math.inf)
        todo: list[tuple[int, State]] = [(0, None)]
        seen = set(todo)
        while True:
            if not todo:
                fail_check("calls on a key with an expiry are not linearizable", f"{len(calls)} calls", map(str, calls))
            done, state = todo.pop()
            if done & required == required:
                return True
            if len(seen) > STATES_MAX:
                return False
            waiting = [(at, call) for at, call in enumerate(calls) if not done >> at & 1]
            first_end = min(call.ended for _, call in waiting)
            following = [
                (done | 1 << at, after)
                for at, call in waiting
                if call.began < first_end
                for after in _states_after(call, state)
            ]
            if state is not None and state[1] == SHORT:
                following.append((done, None))
            todo += [each for each in following if each not in seen]
            seen.update(following)


def _start(store: kvclient.Store, call: Call) -> Awaitable[Any]:
    ttl: kvclient.Ttl = SHORT_S if call.ttl == SHORT else call.ttl * TTL_UNIT or "never"
    return {
        "put": lambda: store.put(KEY, call.value, ttl=ttl),
        "keep": lambda: store.put(KEY, call.value, ttl="keep"),
        "keep in update": lambda: store.update(KEY, lambda _: call.value, ttl="keep"),
        "touch": lambda: store.touch(KEY, ttl),
        "incr": lambda: store.incr(KEY, max=call.value, create=False),
        "pop": lambda: store.pop(KEY),
        "get": lambda: store.get(KEY),
        "exists": lambda: store.exists(KEY),
        "count": lambda: store.count(KEY, complete=True),
        "delete prefix": lambda: store.delete_prefix(KEY),
    }[call.name]()  # type: ignore[no-untyped-call]


def _observed(name: str, result: Any) -> object:
    """Return what the model must reproduce of a call's result."""
    if not isinstance(result, kvclient.Item):
        return result
    if name not in ("get", "pop"):
        return result.value
    if result.expires_at is None:
        return result.value, 0
    units = round((result.expires_at.timestamp() - WALL_EPOCH_MS / 1000) / TTL_UNIT.total_seconds())
    return result.value, units or SHORT


def _states_after(call: Call, state: State) -> Iterator[State]:
    """Yield the state that `call` leaves if it can take effect on `state` with the result that it had."""
    after, results = state, list[object]()
    is_present = state is not None
    # A scan compares an expiry with the replica's clock, and its verdict changes nothing (R63).
    counts: list[object] = [0, 1] if state is not None and state[1] == SHORT else [int(is_present)]
    match call.name:
        case "put":
            after, results = (call.value, call.ttl), [call.value]
        case "keep" | "keep in update":
            after, results = (call.value, state[1] if state else 0), [call.value]
        case "touch":
            after, results = state and (state[0], call.ttl), [is_present]
        case "incr" if state is not None and state[0] < call.value:
            after, results = (state[0] + 1, state[1]), [state[0] + 1]
        case "incr":
            results = [None]
        case "pop":
            after, results = None, [state]
        case "get":
            results = [state]
        case "exists":
            results = [is_present]
        case "delete prefix" if call.result != 0:  # another client may have deleted the key after it was listed
            after, results = None, [1]
        case _:
            results = counts
    if call.ended == math.inf or call.result in results:
        yield after
