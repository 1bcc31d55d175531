"""`add` as users call it (R72): the sum is the caller's own, counted once, or nothing has happened."""

from __future__ import annotations

from typing import Any

import pytest

import kvclient
from kvclient.wire import messages as m
from kvclient.wire.integers import INTEGER_MAX


async def test_an_add_returns_the_item_that_a_get_would(kv: kvclient.Kv) -> None:
    assert (await kv.add("k", 3)).value == 3
    item = await kv.add("k", -1, least=2)
    assert item == await kv.get("k", consistency="strong")
    assert (item.value, item.is_json) == (2, True)
    assert (await kv.put("k", 7, etag=item.etag)).value == 7, "its ETag is that of any write"


async def test_a_new_counter_lives_as_long_as_ttl_says_and_an_old_one_as_before(kv: kvclient.Kv) -> None:
    await kv.add("new", 1, ttl=60)
    made: Any = await kv.get("new")
    await kv.add("new", 1, ttl=600)
    again: Any = await kv.get("new")
    assert made.expires_at is not None
    assert (again.value, again.expires_at) == (2, made.expires_at)


@pytest.mark.parametrize(
    ("value", "options", "why"),
    [
        (3, {"least": 0}, "-5 was not added: 3 stands there, and the sum must be at least 0"),
        (-INTEGER_MAX, {}, "the sum must fit 64 bits$"),
        ("three", {}, '"three" stands there, which is no integer of 64 bits'),
        (b"3", {}, "b'3' stands there, which is no integer"),
        (None, {"least": -4}, "nothing stands there, and the sum must be at least -4"),
    ],
)
async def test_a_refused_add_says_why_and_carries_what_stands(
    kv: kvclient.Kv, value: Any, options: dict[str, Any], why: str
) -> None:
    stands = None if value is None else await kv.put("k", value)
    with pytest.raises(kvclient.OperationRefused, match=why) as refused:
        await kv.add("k", -5, **options)
    assert (refused.value.current, refused.value.outcome, refused.value.retryable) == (stands, "not applied", False)
    assert await kv.get("k") == stands


@pytest.mark.parametrize("amount", [True, 1.0, "1", None, 1 << 63, -(1 << 63) - 1])
async def test_what_is_no_integer_of_64_bits_is_never_sent(cluster: Any, kv: kvclient.Kv, amount: Any) -> None:
    for arguments in ({"amount": amount}, {"amount": 1, "least": amount or 0.5}):
        with pytest.raises(kvclient.InvalidRequest):
            await kv.add("k", **arguments)
    assert not cluster.requests(m.Mutate)


async def test_an_add_whose_answer_is_lost_is_counted_once_and_told_its_own_sum(cluster: Any, kv: kvclient.Kv) -> None:
    """R23, R72: another client adds before it asks again."""
    await kv.add("k", 5)
    lost: list[m.Mutate] = []

    def lose_one(request: Any) -> Any:
        if isinstance(request, m.Mutate) and not lost:
            lost.append(request)
            cluster.answer(request)
            return "drop"
        return None

    cluster.everywhere(lose_one)
    assert (await kv.add("k", 1)).value == 6
    assert (await kv.add("k", 1)).value == 7


async def test_whoever_asks_with_the_operation_id_is_told_the_same_sum(kv: kvclient.Kv) -> None:
    name = kv.new_operation_id()
    assert [(await kv.add("k", 2, operation_id=name)).value, (await kv.add("k", 1)).value] == [2, 3]
    again = await kv.add("k", 2, operation_id=str(name))
    assert again.value == 2
    assert again.version < (await kv.get("k")).version  # type: ignore[union-attr]


async def test_a_transaction_adds_and_a_refusal_there_is_a_mismatch(kv: kvclient.Kv) -> None:
    item: Any = await kv.transact("k", [kvclient.Add(2), kvclient.Add(3, least=5)])
    assert item == await kv.get("k")
    assert item.value == 5
    with pytest.raises(kvclient.EtagMismatch) as refused:
        await kv.transact("k", [kvclient.Put(1), kvclient.Add(-2, least=0)])
    assert refused.value.current == item


@pytest.mark.parametrize("call", [lambda kv: kv.add("k", 1), lambda kv: kv.transact("k", [kvclient.Add(1)])])
async def test_nothing_is_added_while_a_node_is_connected_that_does_not_know_how(cluster: Any, call: Any) -> None:
    """An older node says nothing of its version."""
    cluster.nodes[1].welcome_changes = {"version": 1}
    kv = await cluster.connect()
    with pytest.raises(kvclient.NotConnected, match="n2 cannot do this yet, so nothing was sent: upgrade"):
        await call(kv)
    assert not cluster.requests(m.Mutate)
    await kv.put("k", 1, consistency="strong")
