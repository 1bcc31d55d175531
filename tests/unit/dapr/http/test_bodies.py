"""Request bodies are parsed losslessly and as Dapr's runtime parses them. Any error rejects the whole body."""

from __future__ import annotations

import contextlib
import json
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from kvclient import RawJson
from kvclient.content import NESTING_MAX, encode, raw_json_at
from kvclient.errors import InvalidRequest
from kvnode.dapr.errors import Kind, StateError
from kvnode.dapr.http import bodies
from kvnode.dapr.http.bodies import BulkGet, StateItem, Step

TEXT = st.text(st.characters(exclude_categories=("Cs",)))
SCALARS = st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | TEXT
VALUES = st.recursive(SCALARS, lambda inner: st.lists(inner) | st.dictionaries(TEXT, inner), max_leaves=10)
VALUES_AS_WRITTEN = [
    "12345678901234567890123",
    "1.0",
    "1e5",
    "-0",
    '{"b": 1,  "a": 2}',
    '{"a":1,"a":2}',
    '"\\u00e9 \\ud800"',
    "[ 1 , 2 ]",
    "9" * 5000,
    "null",
    '"é\u2028"',
]


def malformed(read: Any, body: bytes | str) -> str:
    with pytest.raises(StateError) as refused:
        read(body if isinstance(body, bytes) else body.encode())
    assert refused.value.kind is Kind.MALFORMED
    return refused.value.message


# -- values


@pytest.mark.parametrize("text", VALUES_AS_WRITTEN)
def test_a_value_keeps_its_exact_text(text: str) -> None:
    (item,) = bodies.parse_items(f'[ {{ "key" : "k" , "value" :  {text}  }} ]'.encode())
    assert item.value == text
    assert encode(item.value) == encode(RawJson(text))
    operation = f'{{"operations":[{{"operation":"upsert","request":{{"value":{text},"key":"k"}}}}]}}'
    assert bodies.parse_transaction(operation.encode()) == [Step("upsert", StateItem("k", RawJson(text)))]


@pytest.mark.slow
@given(st.lists(st.tuples(TEXT, VALUES)), st.sampled_from([None, 2]))
@example([("k", 1.7976931348623157e308), ("k", 5e-324)], None)
def test_items_parse_the_same_as_with_the_json_module(pairs: list[tuple[str, Any]], indent: int | None) -> None:
    for ascii_only in (True, False):
        written = [{"key": key, "value": value} for key, value in pairs]
        body = json.dumps(written, indent=indent, ensure_ascii=ascii_only).encode()
        items = bodies.parse_items(body)
        assert [item.key for item in items] == [key for key, _ in pairs]
        assert [json.loads(item.value) for item in items] == [value for _, value in pairs]


def test_a_missing_value_is_null() -> None:
    assert bodies.parse_items(b'[{"key":"k"}]') == [StateItem("k", RawJson("null"))]


def test_a_value_is_sliced_from_the_text_without_being_decoded() -> None:
    value, end = raw_json_at('xx{"a": [1, 2]}yy', 2)
    assert (value, end) == ('{"a": [1, 2]}', 15)
    assert isinstance(value, RawJson)
    for text in ("nan", "NaN", "1e999", "[1,]", "", "[" * (NESTING_MAX + 1) + "]" * (NESTING_MAX + 1)):
        with pytest.raises(InvalidRequest):
            raw_json_at(text, 0)


# -- body formats


@pytest.mark.parametrize("body", [b"[]", b"null", b" [ ] ", b'"[]"', b"[] trailing"])
def test_an_empty_item_list_is_valid(body: bytes) -> None:
    assert bodies.parse_items(body) == []


def test_all_fields_of_an_item_are_read() -> None:
    body = (
        b'[{"key":"k","value":1,"etag":"e","metadata":{"ttlInSeconds":"5","x":null},"contentType":"t",'
        b'"options":{"concurrency":"first-write","consistency":"strong"}}]'
    )
    metadata = {"ttlInSeconds": "5", "x": ""}
    assert bodies.parse_items(body) == [StateItem("k", RawJson("1"), "e", metadata, "first-write", "strong")]


def test_a_null_field_equals_a_missing_field() -> None:
    body = b'[{"key":"k","value":1,"etag":null,"metadata":null,"options":null,"contentType":null}, null]'
    assert bodies.parse_items(body) == [StateItem("k", RawJson("1")), StateItem("")]
    body = b'[{"key":"k","options":{"concurrency":null}}]'
    assert bodies.parse_items(body) == [StateItem("k")]


def test_names_ignore_case_the_last_duplicate_wins_and_unknown_names_are_skipped() -> None:
    body = (
        b'[{"KEY":"a","Key":"b","vAlUe":1,"value":2,"ETag":"e","other":{"key":[1e999]},"Options":{"Consistency":"x"}}]'
    )
    assert bodies.parse_items(body) == [StateItem("b", RawJson("2"), "e", {}, "", "x")]


def test_data_after_the_first_json_value_is_ignored() -> None:
    assert bodies.parse_items(b'[{"key":"k"}] [{"key":') == [StateItem("k")]


def test_a_body_wrapped_in_a_json_string_is_unwrapped() -> None:
    inner = '[{"key":"k\\u00e9","value":{"b": 1.0}}]'
    assert bodies.parse_items(json.dumps(inner).encode()) == [StateItem("ké", RawJson('{"b": 1.0}'))]
    malformed(bodies.parse_items, json.dumps(json.dumps(inner)))
    malformed(bodies.parse_items, b'"[{\\"key\\":\\"\\ud800\\"}]"')


@pytest.mark.parametrize(
    ("read", "body", "expected"),
    [
        (bodies.parse_items, '[{"key":"good"},{"key":1}]', "key must be a string, not 1"),
        (bodies.parse_items, '[{"options":[]}]', "options must be an object, not []"),
        (bodies.parse_items, '[{"metadata":"x"}]', "metadata must be an object of strings, not 'x'"),
        (
            bodies.parse_items,
            '[{"metadata":{"ttlInSeconds":5}}]',
            "metadata values must be strings, but 'ttlInSeconds' is 5",
        ),
        (bodies.parse_bulk_get, '{"keys":"k"}', "keys must be an array of strings, not 'k'"),
        (bodies.parse_bulk_get, '{"keys":["k",1]}', "keys must be an array of strings, not ['k', 1]"),
        (bodies.parse_bulk_get, '{"parallelism":true}', "parallelism must be an integer, not True"),
    ],
)
def test_a_type_error_names_the_field_and_its_value(read: Any, body: str, expected: str) -> None:
    assert malformed(read, body) == expected


# -- bulk get, transactions


def test_a_bulk_get_is_read() -> None:
    body = b'{"keys":["a","b","a"],"parallelism":-3,"metadata":{"consistency":"strong"},"x":1}'
    assert bodies.parse_bulk_get(body) == BulkGet(["a", "b", "a"], -3, {"consistency": "strong"})
    for nothing in (b"{}", b'{"keys":null,"parallelism":null}', b'{"Keys":[]}', b"null"):
        assert bodies.parse_bulk_get(nothing) == BulkGet([])


def test_a_transaction_is_read() -> None:
    body = (
        b'{"operations":[{"operation":"upsert","request":{"key":"k","value":1}},{"operation":"delete",'
        b'"request":{"key":"k","etag":"e"}},{"operation":"incr"},{"request":null}],"metadata":null}'
    )
    steps = [Step("upsert", StateItem("k", RawJson("1"))), Step("delete", StateItem("k", etag="e"))]
    assert bodies.parse_transaction(body) == [*steps, Step("incr", StateItem("")), Step("", StateItem(""))]
    for nothing in (b"{}", b'{"operations":[]}', b'{"operations":null}', b"null"):
        assert bodies.parse_transaction(nothing) == []


@given(st.binary(max_size=60) | st.text('[]{}":,nul0truefaskey\\', max_size=60).map(str.encode))
def test_random_bytes_are_parsed_or_rejected_cleanly(body: bytes) -> None:
    for read in (bodies.parse_items, bodies.parse_bulk_get, bodies.parse_transaction):
        with contextlib.suppress(StateError):
            read(body)
