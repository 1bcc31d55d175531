"""An update or a transaction through a model keeps the stored fields that the model does not know."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Any
from uuid import uuid4

import msgspec
import pytest

import kvclient
from kvclient.model import Model


@dataclass(frozen=True)
class Line:
    product: str
    count: int = 1


@dataclass
class Cart:
    visits: int = 0
    best: Line | None = None
    lines: list[Line] = field(default_factory=list)
    saved: dict[str, Line] = field(default_factory=dict)


TEA = {"product": "tea", "count": 1, "note": "green"}
MILK = {"product": "milk", "count": 1, "note": "oat"}
JAM = {"product": "jam", "count": 1}
STORED = {"visits": 1, "best": TEA, "lines": [TEA, MILK], "saved": {"a": MILK}, "address": {"city": "London"}}


def changed(kind: Any, stored: Any, function: Any) -> Any:
    model, raw = Model(kind), msgspec.json.encode(stored)
    made = model.to_json(function(model.from_json("k", raw)))
    return msgspec.json.decode(model.with_unknown_fields(raw, made.encode()))


async def test_an_update_keeps_unknown_fields_and_a_put_does_not(kv: Any) -> None:
    carts = kv.store("default", model=Cart)
    await kv.put("k", STORED)
    cart = (await carts.update("k", lambda cart: replace(cart, visits=2))).value
    assert (await kv.get("k", consistency="strong")).value == STORED | {"visits": 2}
    assert b"London" not in (await carts.put("k", cart)).raw


@pytest.mark.parametrize("store", ["default", "other"])
async def test_a_transaction_keeps_unknown_fields_only_of_a_value_that_it_has_read(kv: Any, store: str) -> None:
    keys = ("read", "unread", "deleted")
    await kv.store(store).put_many(dict.fromkeys(keys, STORED), raise_errors=True)

    async def visit(tx: Any) -> None:
        carts = tx.store(kv.store(store, model=Cart))
        for _ in range(2):
            cart = (await carts.get("read")).value
            carts.put("read", replace(cart, visits=cart.visits + 1))
        carts.put("unread", cart)
        await carts.get("deleted")
        carts.delete("deleted")
        carts.put("deleted", cart)

    await kv.atomically(visit)
    found = await kv.store(store).snapshot(keys)
    assert found["read"].value == STORED | {"visits": 3}
    assert ["address" in found[key].value for key in keys] == [True, False, False]


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({"visits": 2, "best": Line("tea")}, {"visits": 2}),
        ({"saved": {"a": Line("milk"), "b": Line("jam")}}, {"saved": {"a": MILK, "b": JAM}}),
        ({"best": None, "saved": {}}, {"best": None, "saved": {}}),
        ({"lines": [Line("milk")]}, {"lines": [MILK]}),
        ({"lines": [Line("jam"), Line("milk"), Line("tea")]}, {"lines": [JAM, MILK, TEA]}),
    ],
)
def test_a_nested_field_stays_with_its_object(change: Any, expected: Any) -> None:
    assert changed(Cart, STORED, lambda cart: replace(cart, **change)) == STORED | expected


@pytest.mark.parametrize(
    ("lines", "change"),
    [
        ([TEA, MILK], {"lines": [Line("tea"), Line("jam")]}),
        ([TEA, MILK], {"saved": {"b": Line("milk")}}),
        ([TEA, TEA | {"note": "black"}], {"lines": [Line("tea")]}),
        ([], {"best": Line("jam")}),
        ([], {"saved": {"a": Line("milk", 2)}}),
    ],
    ids=["changed or replaced", "moved", "one of two that look equal", "nested object", "entry of a dictionary"],
)
def test_a_change_that_leaves_a_field_without_a_certain_place_is_refused(lines: Any, change: Any) -> None:
    with pytest.raises(kvclient.InvalidRequest, match=r"could lose the stored value.*\['note'\]"):
        changed(Cart, STORED | {"lines": lines}, lambda cart: replace(cart, **change))


def test_a_nested_object_without_unknown_fields_can_be_replaced() -> None:
    made = changed(Cart, STORED | {"best": JAM}, lambda cart: replace(cart, best=Line("tea")))
    assert made == STORED | {"best": {"product": "tea", "count": 1}}


def test_another_member_of_a_union_does_not_inherit_the_unknown_fields() -> None:
    card, cash = (msgspec.defstruct(name, [("amount", int)], tag=True) for name in ("Card", "Cash"))
    stored = {"type": "Card", "amount": 1, "number": "4242"}
    assert changed(card | cash, stored, lambda _: card(2)) == stored | {"amount": 2}
    with pytest.raises(kvclient.InvalidRequest, match=r"value\['number'\]"):
        changed(card | cash, stored, lambda _: cash(1))


def test_a_stored_default_that_the_model_omits_does_not_prevent_a_nested_change() -> None:
    sparse = msgspec.defstruct("Sparse", [("count", int, 1), ("extra", Any, None), ("n", int, 0)], omit_defaults=True)
    stored = {"a": {"count": 1, "extra": None}}
    assert changed(dict[str, sparse], stored, lambda _: {"a": sparse(n=2)}) == {"a": {"n": 2}}


def test_a_random_default_does_not_make_a_nested_object_look_changed() -> None:
    random = msgspec.field(default_factory=lambda: uuid4().hex)
    inner = msgspec.defstruct("Inner", [("n", int), ("id", str, random)])
    stored = {"a": {"n": 1, "new": 1}}
    assert changed(dict[str, inner], stored, lambda value: value | {"b": inner(2)})["a"]["new"] == 1
    with pytest.raises(kvclient.InvalidRequest):
        changed(dict[str, inner], stored, lambda _: {"a": inner(2)})


def test_the_elements_of_a_set_keep_their_own_fields() -> None:
    stored = [{"product": str(number), "count": 1, "note": number} for number in range(20)]
    assert sorted(changed(frozenset[Line], stored, lambda lines: lines), key=lambda line: line["note"]) == stored


def test_a_field_that_is_reset_to_an_omitted_default_does_not_return() -> None:
    class Sparse(msgspec.Struct, omit_defaults=True):
        visits: int = 0

    assert changed(Sparse, {"visits": 5, "new": 1}, lambda _: Sparse()) == {"new": 1}
    assert changed(Sparse, {"visits": 0, "new": 1}, lambda _: Sparse(5)) == {"visits": 5, "new": 1}


@pytest.mark.parametrize("before", [{}, {"count": 2}])
def test_a_changed_element_that_omits_its_defaults_does_not_pass_for_a_removed_one(before: Any) -> None:
    sparse = msgspec.defstruct("Sparse", [("count", int, 1), ("is_gift", bool, False)], omit_defaults=True)
    with pytest.raises(kvclient.InvalidRequest, match=r"could lose the stored value\[0\]\['note'\]"):
        changed(list[sparse], [before | {"note": "green"}], lambda _: [sparse(is_gift=True)])


def test_a_random_default_does_not_make_a_field_look_known() -> None:
    kind = msgspec.defstruct("Random", [("id", str, msgspec.field(default_factory=lambda: uuid4().hex))])
    assert changed(kind, {"new": 1}, lambda value: value)["new"] == 1


@pytest.mark.extras
@pytest.mark.parametrize("names", [("old", "visits"), ("visits", "old")])
def test_a_field_that_the_model_reads_under_another_name_is_not_carried_over(names: tuple[str, str]) -> None:
    pydantic = pytest.importorskip("pydantic")
    kind = pydantic.create_model(
        "User", visits=(int, pydantic.Field(0, validation_alias=pydantic.AliasChoices(*names)))
    )
    for old in (0, 5) if names[0] == "old" else (5,):
        assert changed(kind, {"old": old, "new": 1}, lambda _: kind(visits=7)) == {"visits": 7, "new": 1}
