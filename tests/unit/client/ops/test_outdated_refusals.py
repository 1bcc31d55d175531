"""A refusal that a node repeats from its deduplication table comes with the key's current item (R23).

Each test lets a second attempt be refused and recorded, changes the key, and then delivers the repeated refusal.
"""

from __future__ import annotations

from copy import copy
from typing import Any

import pytest

import kvclient
from kvclient import EtagMismatch, OperationRefused, Put
from kvclient.ops.requests import refusal
from kvnode.server import messages as m
from scripts.harness.simulator.mutants import retries as mutants

NAME = b"default\0k"


def change_after_refusal(cluster: Any, content: bytes, *, times: int = 1) -> None:
    """Give the key `content` (empty to delete it) between the refusal of each of the next writes and its reply."""
    left = iter(range(times))

    def write(action: int, content: bytes) -> None:
        now_ms, sequence = cluster.now_ms(), cluster.changes + 1
        cluster.answer(
            m.Mutate(0, NAME, b"meddling", sequence, 1, 0, now_ms, now_ms + 5000, action, 0, "", content, 0, 0)
        )

    def rule(message: Any) -> Any:
        if type(message) is not m.Mutate or (number := next(left, None)) is None:
            return None
        if number:
            write(m.PUT, b"\x011")
        retry = copy(message)
        retry.attempt = 2
        assert isinstance(cluster.answer(retry), m.Conflict | m.ConflictAt)
        write(m.PUT if content else m.DELETE, content)
        return cluster.answer(retry)

    cluster.everywhere(rule)


@pytest.mark.parametrize(
    "create",
    [
        lambda kv: kv.put("k", "mine", create=True),
        lambda kv: kv.put("k", "mine", concurrency="first-write"),
        lambda kv: kv.put_many({"k": "mine"}, create=True, raise_errors=True),
        lambda kv: kv.transact("k", Put("mine", create=True)),
        lambda kv: kv.transact({"k": Put("mine", create=True), "other": Put(1)}),
    ],
)
async def test_a_create_is_not_refused_for_a_key_that_is_gone(cluster: Any, kv: kvclient.Kv, create: Any) -> None:
    await kv.put("k", "theirs", consistency="strong")
    change_after_refusal(cluster, b"")
    await create(kv)
    assert (await kv.get("k", consistency="strong")).value == "mine"
    assert not kv._context.series._open


@pytest.mark.patches
async def test_the_schedule_catches_a_client_that_does_not_restart(cluster: Any, kv: kvclient.Kv, monkeypatch) -> None:
    mutants.client_reports_an_outdated_refusal(monkeypatch)
    with pytest.raises(EtagMismatch) as raised:
        await test_a_create_is_not_refused_for_a_key_that_is_gone(cluster, kv, lambda kv: kv.put("k", 1, create=True))
    assert raised.value.current is None


async def test_a_create_is_refused_with_the_item_that_is_now_in_its_way(cluster: Any, kv: kvclient.Kv) -> None:
    await kv.put("k", "theirs", consistency="strong")
    change_after_refusal(cluster, b"\x012")
    with pytest.raises(EtagMismatch, match="already exists") as raised:
        await kv.put("k", "mine", create=True)
    assert raised.value.current.value == 2
    assert len(cluster.requests(m.Mutate)) == 2


async def test_an_add_is_not_refused_for_a_value_that_allows_it_and_applies_once(cluster: Any, kv: kvclient.Kv) -> None:
    await kv.put("k", 10, consistency="strong")
    change_after_refusal(cluster, b"\x013")
    assert (await kv.incr("k", max=10)).value == 4
    (_, first, second) = sorted(cluster.requests(m.Mutate), key=lambda request: request.sequence)
    first.attempt = 3
    cluster.answer(first)  # a delayed attempt of the refused operation
    assert first.sequence < second.sequence
    assert (await kv.get("k", consistency="strong")).value == 4


async def test_an_add_stays_refused_if_the_new_value_forbids_it_too(cluster: Any, kv: kvclient.Kv) -> None:
    await kv.put("k", 10, consistency="strong")
    change_after_refusal(cluster, b"\x0111")
    with pytest.raises(OperationRefused, match="the value is 11 and the maximum is 10"):
        await kv.incr("k", max=10)


async def test_a_call_that_needs_the_key_is_not_refused_once_it_exists(cluster: Any, kv: kvclient.Kv) -> None:
    change_after_refusal(cluster, b"\x013")
    assert (await kv.incr("k", create=False)).value == 4


async def test_an_operation_id_keeps_its_refusal_and_the_error_says_why(cluster: Any, kv: kvclient.Kv) -> None:
    await kv.put("k", "theirs", consistency="strong")
    change_after_refusal(cluster, b"")
    with pytest.raises(EtagMismatch, match="existed when this write was tried, and has been deleted since"):
        await kv.put("k", "mine", create=True, operation_id=kv.new_operation_id())
    assert await kv.get("k", consistency="strong") is None


async def test_a_write_is_restarted_only_a_few_times(cluster: Any, kv: kvclient.Kv) -> None:
    await kv.put("k", "theirs", consistency="strong")
    change_after_refusal(cluster, b"", times=100)
    with pytest.raises(EtagMismatch, match="deleted since"):
        await kv.put("k", "mine", create=True)
    assert len(cluster.requests(m.Mutate)) == 2 + refusal.RESTARTS_MAX
