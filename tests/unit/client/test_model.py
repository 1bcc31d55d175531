"""Stores with a model hold instances of it, and store them as plain JSON."""

from __future__ import annotations

import pickle
from dataclasses import dataclass, field, replace
from datetime import date, datetime, timedelta, tzinfo
from math import inf, nan
from typing import Any, Literal, TypedDict

import msgspec
import pytest

import kvclient


@dataclass
class User:
    name: str
    born: date


class UserDict(TypedDict):
    name: str
    born: date


class UserStruct(msgspec.Struct):
    name: str
    born: date


ADA = User("Ada", date(1815, 12, 10))


def _attrs_model() -> Any:
    attrs = pytest.importorskip("attrs")
    return attrs.define(type("AttrsUser", (), {"__annotations__": {"name": str, "born": date}}))


def _pydantic_model() -> Any:
    pydantic = pytest.importorskip("pydantic")
    return pydantic.create_model("PydanticUser", __config__={"strict": True}, name=(str, ...), born=(date, ...))


@pytest.mark.parametrize(
    "make",
    [
        lambda: User,
        lambda: UserDict,
        lambda: UserStruct,
        pytest.param(_attrs_model, marks=pytest.mark.extras),
        pytest.param(_pydantic_model, marks=pytest.mark.extras),
    ],
)
async def test_each_kind_of_model_is_stored_as_plain_json(kv: Any, make: Any) -> None:
    model = make()
    users, ada = kv.store("users", model=model), model(name=ADA.name, born=ADA.born)
    assert (await users.put("ada", ada)).value == (await users.get("ada")).value == ada
    assert (await kv.store("users").get("ada")).value == {"name": "Ada", "born": "1815-12-10"}
    with pytest.raises(kvclient.InvalidRequest, match="the value is not a valid"):
        await users.put("ada", {"name": 1})


async def test_every_call_takes_and_returns_instances(kv: Any) -> None:
    users, lovelace = kv.store("users", model=User, consistency="strong"), replace(ADA, name="Ada L.")

    def rename(user: User) -> User:
        return replace(user, name="Ada L.")

    async def copy(tx: kvclient.Transaction) -> None:
        item: Any = await tx.get("a")
        tx.put("c", rename(item.value))
        tx.store("log").put("copied", 1)

    assert (await users.put_many({"a": ADA}))["a"].value == (await users.get_many(["a", "x"]))["a"].value == ADA
    assert [(await users.update("b", rename, default=ADA)).value for _ in range(2)] == [lovelace] * 2
    await users.atomically(copy)
    assert (
        (await users.transact({"d": kvclient.Put(ADA)}))["d"].value == (await users.snapshot(["d"]))["d"].value == ADA
    )
    assert [item.value async for item in users.scan()] == [ADA, lovelace, lovelace, ADA]
    assert (await anext(users.watch("a"))).value == ADA
    with pytest.raises(kvclient.EtagMismatch) as mismatch:
        await users.put("a", lovelace, create=True)
    assert mismatch.value.current is not None
    assert mismatch.value.current.value == ADA
    async with users.lock("l", ttl=5), users.keep_alive("e", ADA, 5):
        assert (await users.get("e")).value == ADA
    assert pickle.loads(pickle.dumps(await users.pop("a"))).value == ADA


async def test_a_value_that_does_not_fit_fails_only_when_it_is_read(kv: Any) -> None:
    await kv.put_many({"json": {"name": "Ada"}, "bytes": b"x"})
    found = await kv.store("default", model=User).get_many(["json", "bytes"])
    for key, text in (("json", "missing required field `born`"), ("bytes", "is bytes")):
        assert found[key].etag in repr(found[key])
        with pytest.raises(kvclient.KvError, match=text):
            _ = found[key].value


@pytest.mark.parametrize("model", [ADA, "User", type("Plain", (), {})])
async def test_an_unsupported_model_is_refused(kv: Any, model: Any) -> None:
    with pytest.raises(kvclient.InvalidRequest, match="model"):
        kv.store("users", model=model)


@dataclass
class Limits:
    ceiling: float | None = field(default=None, compare=False)
    anything: Any = None
    steps: frozenset[float | None] = frozenset()


async def test_a_nan_is_refused(kv):
    @dataclass
    class Reading:
        celsius: float | None

    with pytest.raises(kvclient.InvalidRequest, match=r"value\.celsius is nan"):
        await kv.store("readings", model=Reading).put("k", Reading(nan))


@pytest.mark.parametrize("value", [Limits(inf), Limits(anything={1: [(-inf,)]}), Limits(steps=frozenset({1.0, inf}))])
async def test_an_infinity_that_would_become_null_is_refused(kv, value):
    with pytest.raises(kvclient.InvalidRequest, match="which JSON would store as null"):
        await kv.store("limits", model=Limits).put("k", value)
    assert await kv.store("limits").get("k") is None


@pytest.mark.extras
async def test_a_secret_is_refused_unless_its_model_serializes_it(kv):
    pydantic = pytest.importorskip("pydantic")
    text, data = pydantic.SecretStr("tea-1815"), pydantic.SecretBytes(b"tea-1815")
    for kind, secret in ((type(text), text), (list[type(data)], [data]), (set[type(text)], {text}), (Any, {"a": text})):
        login = pydantic.create_model("Login", token=(kind, ...))
        with pytest.raises(kvclient.InvalidRequest, match=r"value\.token.* is a secret") as refused:
            await kv.store("logins", model=login).put("k", login(token=secret))
        assert "tea-1815" not in str(refused.value)
    reveal = pydantic.field_serializer("token")(lambda self, token: token.get_secret_value())
    login = pydantic.create_model("Login", token=(type(text), ...), __validators__={"reveal": reveal})
    assert (await kv.store("logins", model=login).put("k", login(token=text))).value.token == text


class EndOfSummerTime(tzinfo):
    """A zone during the hour that it repeats, like `ZoneInfo("Europe/Berlin")` at 02:30 on 27 October 2024."""

    def utcoffset(self, moment):
        return timedelta(hours=1 if moment.fold else 2)


@pytest.mark.parametrize("fold", [0, 1])
async def test_a_time_in_the_repeated_hour_of_its_zone_is_stored(kv, fold):
    @dataclass
    class Order:
        placed: datetime

    placed = datetime(2024, 10, 27, 2, 30, tzinfo=EndOfSummerTime(), fold=fold)
    item = await kv.store("orders", model=Order).put("k", Order(placed))
    assert item.value.placed.timestamp() == placed.timestamp()


async def test_any_other_difference_is_refused(kv):
    @dataclass(eq=False)
    class Animal:
        name: str | None

    @dataclass
    class Dog(Animal):
        tricks: int

    animals = kv.store("animals", model=Animal, consistency="strong")
    await animals.put("k", Animal(None))
    for write in (animals.put("k", Dog("Rex", 3)), animals.update("k", lambda _: Dog("Rex", 3))):
        with pytest.raises(kvclient.InvalidRequest, match=r"value \(of type Dog\) would not be read back"):
            await write
    assert (await animals.get("k")).value.name is None


@pytest.mark.extras
async def test_a_union_of_pydantic_models_keeps_the_class_of_each_value(kv):
    create = pytest.importorskip("pydantic").create_model
    cat, dog = (create(name, kind=(Literal[name], name), born=(date, ...)) for name in ("Cat", "Dog"))
    pets = kv.store("pets", model=cat | dog)
    for pet in (cat(born=ADA.born), dog(born=ADA.born)):
        await pets.put("k", pet)
        assert (await pets.get("k")).value == pet
    await kv.store("pets").put("k", {"kind": "Fish"})
    with pytest.raises(kvclient.KvError, match="is not a valid"):
        _ = (await pets.get("k")).value
    first, second = (create(name, born=(date, ...)) for name in ("First", "Second"))
    with pytest.raises(kvclient.InvalidRequest, match="read back as First instead of Second"):
        await kv.store("pets", model=first | second).put("k", second(born=ADA.born))
