"""Stored values read back equal, and values that would not are rejected."""

from __future__ import annotations

import enum
import json
import math
from collections import OrderedDict
from typing import Any, NamedTuple

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from kvclient.content import NESTING_MAX, RawJson, checked_json, decode, encode, json_text
from kvclient.errors import InvalidRequest, KvError
from kvclient.item import Item
from kvclient.wire.values import NO_VERSION

TEXT = st.text(st.characters(exclude_categories=("Cs",)))
SCALARS = st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | TEXT
VALUES = st.recursive(SCALARS, lambda inner: st.lists(inner) | st.dictionaries(TEXT, inner), max_leaves=20)


def same(one: Any, other: Any) -> bool:
    """Return whether two values are equal and have the same types at every level, so 1, 1.0 and True differ."""
    if type(one) is not type(other):
        return False
    if isinstance(one, dict):
        return one.keys() == other.keys() and all(same(one[key], other[key]) for key in one)
    if isinstance(one, list):
        return len(one) == len(other) and all(map(same, one, other, strict=True))
    return bool(one == other)


@pytest.mark.slow
@given(VALUES)
@example("\u2028 \x00 \U0001f600")
@example([-0.0, 5e-324, 1.7976931348623157e308, 10**400, -(2**64)])
def test_every_json_value_round_trips_with_its_type(value: Any) -> None:
    assert same(decode(encode(value)), value)


@given(st.binary())
def test_bytes_round_trip_as_bytes(value: bytes) -> None:
    assert same(decode(encode(value)), value)
    assert decode(encode(bytearray(value))) == value


def test_a_huge_integer_is_rejected_but_preserved_in_raw_json() -> None:
    with pytest.raises(InvalidRequest, match="4300 digits"):
        encode({"deep": [HUGE]})
    content = encode(RawJson("9" * 5000))
    assert json_text(content) == "9" * 5000
    with pytest.raises(KvError, match=r"use Item\.text"):
        decode(content)


class Colour(enum.StrEnum):
    RED = "red"


class Size(enum.IntEnum):
    BIG = 3


def test_subclasses_that_equal_their_base_read_back_as_the_base() -> None:
    value = OrderedDict({Colour.RED: [Size.BIG, Colour.RED]})
    assert decode(encode(value)) == value == {"red": [3, "red"]}


class Pair(NamedTuple):
    one: int


HUGE = 10**5000


@pytest.mark.parametrize(
    "value",
    [
        (1, 2),
        Pair(1),
        [(1,)],
        {"a": ()},
        {1: "a"},
        {None: 1},
        {"a": {b"b": 1}},
        [b"bytes inside JSON"],
        math.nan,
        [math.inf],
        {"a": -math.inf},
        [HUGE, math.nan],
        "\ud800",
        ["\udfff", HUGE],
        {"\ud800": 1},
        {1, 2},
        object(),
        [memoryview(b"x")],
        [RawJson("1")],
        1j,
        RawJson(""),
        RawJson("{'a': 1}"),
        RawJson("[NaN]"),
        RawJson("Infinity"),
        RawJson("1e999"),
        RawJson('"\ud800"'),
        RawJson("1 2"),
        RawJson("[" * 5000 + "]" * 5000),
        RawJson("[" * (NESTING_MAX + 1) + "]" * (NESTING_MAX + 1)),
    ],
)
def test_values_that_would_not_round_trip_are_rejected(value: Any) -> None:
    with pytest.raises(InvalidRequest):
        encode(value)


@pytest.mark.parametrize(
    ("value", "fact", "remedy"),
    [
        ({"user": "ada", "csrf": b"x"}, "type bytes at value['csrf']:", "`.hex()`"),
        ([1, {"a": ["", bytearray(1)]}], "type bytearray at value[1]['a'][1]:", "`.hex()`"),
        ({"tags": {"a"}}, "type set at value['tags']:", "convert it to a str"),
        ({"a": [[], (1, 2)]}, "the tuple (1, 2) at value['a'][1],", "pass a list"),
        ({"a": {}, "b": {7: 1}}, "the int key 7 at value['b']:", "must be str"),
        ({"a": "1", "b": RawJson("1")}, "RawJson at value['b'] cannot", "as one RawJson"),
        ({"a": [1.0, math.nan]}, "a number at value['a'][1] as JSON", "or None"),
        ([1, HUGE], "a number at value[1] as JSON", "pass a str"),
        ({"a": ["é", "\ud800"]}, "a string at value['a'][1] is not valid", "remove"),
        ({"a": {"\ud800": 1}}, "a string at value['a'] is not valid", "remove"),
        ({1}, "cannot serialize type set: ", "pass bytes or a JSON-compatible value"),
    ],
    ids=lambda each: each if isinstance(each, str) else "",
)
def test_a_rejection_says_where_the_part_is_and_what_to_write(value: Any, fact: str, remedy: str) -> None:
    with pytest.raises(InvalidRequest) as rejected:
        encode(value)
    assert fact in str(rejected.value)
    assert remedy in str(rejected.value)


def test_the_place_of_a_deep_part_is_abridged() -> None:
    value: Any = {"last": b""}
    for _ in range(NESTING_MAX - 1):
        value = {"k" * 1000: value}
    with pytest.raises(InvalidRequest, match=r"\['last'\]") as rejected:
        encode(value)
    assert len(str(rejected.value)) < 500


def test_a_circular_value_is_rejected() -> None:
    endless: list[Any] = []
    endless.append(endless)
    with pytest.raises(InvalidRequest, match="circular reference"):
        encode(endless)


def test_the_maximum_nesting_depth_round_trips() -> None:
    value: Any = 1
    for _ in range(NESTING_MAX):
        value = [value]
    assert decode(encode(value)) == value


@pytest.mark.parametrize(
    "text", ["null", "true", "0", "-17", "1.50", "1e3", '"text"', '""', '{"b": 1.0, "a" : [1e5]}', " 1 ", '"\\u00e9"']
)
def test_raw_json_is_stored_verbatim(text: str) -> None:
    content = encode(RawJson(text))
    assert json_text(content) == text
    assert same(decode(content), json.loads(text))


def test_an_unknown_tag_from_a_newer_client_raises_an_error() -> None:
    item = Item("k", NO_VERSION, b"\x07payload", 0, 0)
    for what in ("value", "raw"):
        with pytest.raises(KvError, match="newer client"):
            getattr(item, what)


@pytest.mark.parametrize("value", [b"", b"\x00\xff", 1, None, RawJson(' {"a" : 1.0} ')])
def test_the_undecoded_value_is_available(value: Any) -> None:
    item = Item("k", NO_VERSION, encode(value), 0, 0)
    if isinstance(value, bytes):
        assert (item.raw, item.is_json, item.text) == (value, False, None)
    else:
        assert item.text is not None
        assert (item.raw, item.is_json) == (item.text.encode(), True)


def test_an_item_without_a_value_has_empty_accessors() -> None:
    item = Item("k", NO_VERSION, b"", 0, 0)
    assert (item.raw, item.is_json, item.text, item.value) == (b"", False, None, None)


@pytest.mark.parametrize("raw", [b"\xff\xfe", b"{", b'1},{"key":"x"', b"", b"[" * 100_000])
def test_invalid_json_from_another_client_raises_a_readable_error(raw: bytes) -> None:
    item = Item("k", NO_VERSION, b"\x01" + raw, 0, 0)
    with pytest.raises(KvError, match="tagged as JSON but is invalid"):
        _ = item.value
    assert item.raw == raw
    assert checked_json(raw) is None


def test_invalid_utf8_tagged_as_json_raises_an_error_from_text() -> None:
    with pytest.raises(KvError, match="tagged as JSON but is invalid"):
        _ = Item("k", NO_VERSION, b"\x01\xff", 0, 0).text
