"""Recording operation results in the history, and retiring keys."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from typing import Any

import pytest

from kvclient import DeadlineExceeded, EtagMismatch, Item, OutcomeUnknown
from kvclient.wire.values import VERSION_BYTES, Version
from scripts.harness.call_log import CallLog
from scripts.harness.chaos import workload
from scripts.harness.chaos.keys import IN_FLIGHT_MAX, KEYS_PER_KIND, KINDS, OPERATIONS_MAX, UNKNOWN_MAX, Keys
from scripts.harness.chaos.workload import Client, ClientProfile


def item(key: str, value: str) -> Item:
    return Item(key, Version(bytes(VERSION_BYTES - 1) + b"\1"), b"\0" + value.encode(), 0, 0)


class ScriptedKv:
    """A fake client whose `put` raises the scripted exception or succeeds. A list scripts successive calls."""

    def __init__(self, reply: Any) -> None:
        self.reply = reply
        self.calls: list[dict[str, Any]] = []

    async def put(self, key: str, value: str, **options: Any) -> Item:
        self.calls.append(options)
        reply = self.reply.pop(0) if isinstance(self.reply, list) else self.reply
        if isinstance(reply, Exception):
            raise reply
        return item(key, value)


class OnlyOnce(asyncio.Event):
    """An event that stops a client after one operation."""

    def is_set(self) -> bool:
        before, _ = super().is_set(), self.set()
        return before


async def recorded(kv: Any, monkeypatch: pytest.MonkeyPatch, f: str = "write", seed: int = 1) -> Any:
    """Run one client operation and return its history entry."""
    monkeypatch.setattr(workload, "PAUSE_S", 0)
    monkeypatch.setattr(workload, "BURSTS", (1,))
    go = asyncio.Event()
    go.set()
    recorder, ticks = CallLog(iter(range(1000)).__next__, replicas=3), random.Random(seed)
    profile = ClientProfile({"register": {f: 1}})
    await Client("c1", kv, Keys(), recorder, ticks, profile=profile).run(OnlyOnce(), go)
    (operation,) = recorder.operations
    return operation


@pytest.mark.parametrize(
    ("reply", "status", "result"),
    [
        (None, "ok", True),
        (EtagMismatch("lost", None), "ok", False),
        (DeadlineExceeded("late"), "fail", True),
        (OutcomeUnknown("no reply"), "info", True),
    ],
)
async def test_result_is_recorded_with_the_matching_status(
    monkeypatch: pytest.MonkeyPatch, reply: Any, status: str, result: bool
) -> None:
    operation = await recorded(ScriptedKv(reply), monkeypatch)
    assert (operation.f, operation.value, operation.status, operation.result) == ("write", "c1-1", status, result)


async def test_rejected_create_records_the_current_item(monkeypatch: pytest.MonkeyPatch) -> None:
    operation = await recorded(ScriptedKv(EtagMismatch("lost", item("k", "x"))), monkeypatch, "create")
    assert (operation.f, operation.is_ok, operation.result) == ("create", True, False)
    assert operation.saw_etag == item("k", "x").etag


async def test_retry_with_the_same_operation_id_is_recorded_as_one_operation(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """R23: half of the operations with an unknown outcome are retried with the same operation id."""
    statuses: Counter[str] = Counter()
    for seed in range(20):
        kv = ScriptedKv([OutcomeUnknown("no reply", "id-7"), None])
        operation = await recorded(kv, monkeypatch, seed=seed)
        statuses[operation.status] += 1
        assert len(kv.calls) == (2 if operation.status == "ok" else 1)
        assert kv.calls[-1].get("operation_id") == ("id-7" if operation.status == "ok" else None)
    assert statuses["ok"]
    assert statuses["info"]


async def test_exhausted_key_is_replaced_and_retired_after_its_last_operation() -> None:
    keys, rng = Keys(), random.Random(1)
    first = keys.draw("register", rng)
    assert first is not None
    first.unknown = UNKNOWN_MAX
    for _ in range(200):
        key = keys.draw("register", rng)
        assert key is not None
        assert key is not first
        assert key.operations <= OPERATIONS_MAX + 1
        keys.release(key)
    assert len(keys.names) == len(KINDS) * KEYS_PER_KIND + 1
    assert keys.take_retired() == []
    assert not keys.idle.is_set()
    keys.release(first)
    assert keys.idle.is_set()
    assert keys.take_retired() == [first.name]
    assert keys.take_retired() == []


async def test_operations_in_flight_per_key_are_limited() -> None:
    """Each may end with an unknown outcome, and the checker must consider every order of those."""
    keys, rng = Keys(), random.Random(1)
    drawn = Counter(key.name if key else "" for key in (keys.draw("counter", rng) for _ in range(500)))
    del drawn[""]
    assert set(drawn.values()) == {IN_FLIGHT_MAX}
