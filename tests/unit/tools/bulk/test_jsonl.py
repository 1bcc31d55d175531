"""Parsing and formatting of command-line values and JSON Lines."""

from __future__ import annotations

import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvclient import Item, RawJson
from kvclient.content import encode
from kvclient.errors import InvalidRequest
from kvclient.wire.crdt import TAG_SIBLINGS, Actor, State
from kvclient.wire.crdt import encode as encode_state
from kvclient.wire.values import NO_VERSION, VERSION_BYTES, Version
from kvnode.tools.bulk import jsonl

VERSION = Version(bytes(VERSION_BYTES))
JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | st.text(),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(), inner, max_size=3),
    max_leaves=10,
)


def item(key: str, value: object) -> Item:
    return Item(key, VERSION, encode(value), 0, 1)


def item_with_siblings(values: list[object]) -> Item:
    dots = {(Actor(bytes(16)), at): ("", (at, encode(value))) for at, value in enumerate(values, 1)}
    state = encode_state(State(TAG_SIBLINGS, {Actor(bytes(16)): len(values)}, dots))
    return Item("k", VERSION, encode(values[-1]), 0, 1, None, state)


def dumped(stored: Item, **message: Any) -> str:
    return jsonl.dump(stored, jsonl.json_text(stored), **message)


def encoded_value(line: jsonl.Line | None) -> bytes:
    assert line is not None
    return encode(line.value)


@given(st.text(min_size=1).filter(lambda key: key.isprintable()), JSON | st.binary())
def test_a_dumped_item_is_one_line_that_parses_back_to_it(key: str, value: object) -> None:
    text = dumped(item(key, value))
    assert "\n" not in text
    line = jsonl.parse(text.encode())
    assert line is not None
    assert (line.key, encoded_value(line)) == (key, encode(value))


@pytest.mark.parametrize(
    "text",
    [
        '{"a":  1.00}',
        "0.1000000000000000055511151231257827",
        "-0",
        "1E+2",
        "9" * 5000,
        '{"a":\n1.50,\r\n"b":2}',
        " 1 ",
        '{"a":1,"a":2}',
        '"\\ud800\\u0041"',
        '"\u2028\x7f\u202e"',
        '{"value":{"value":[1,2,{"key":"x"}]}}',
    ],
)
def test_stored_json_round_trips_byte_for_byte(text: str) -> None:
    """Numbers are never reformatted, and JSON with line breaks still takes one line."""
    line = dumped(item("k", RawJson(text)), store="s", explicit_expiry=True).encode()
    assert b"\n" not in line
    assert b"\r" not in line
    assert encoded_value(jsonl.parse(line)) == b"\x01" + text.encode()


@pytest.mark.parametrize("raw", [b"\xff\xfe", b"{", b"NaN", b'1},{"key":"x"', b"", b"[" * 5000])
def test_invalid_json_tagged_as_json_is_exported_as_bytes(raw: bytes) -> None:
    false = Item("k", VERSION, b"\x01" + raw, 0, 1)
    assert encoded_value(jsonl.parse(dumped(false).encode())) == b"\x00" + raw
    assert "base64" in jsonl.item_json(false)
    assert jsonl.dump_value(false).startswith("base64:")


def test_a_line_includes_expiry_and_store_only_where_needed() -> None:
    expiring = Item("k", VERSION, encode(1), 1_700_000_000_123, 1)
    assert dumped(expiring) == '{"key":"k","value":1,"expires_at":"2023-11-14T22:13:20.123000+00:00"}'
    assert jsonl.parse(dumped(expiring, store="s").encode())[:5] == ("k", "1", "s", 1_700_000_000_123, ())
    assert dumped(item("k", 1)) == '{"key":"k","value":1}'
    assert jsonl.parse(dumped(item("k", 1)).encode())[:5] == ("k", "1", "", None, ())
    assert jsonl.parse(dumped(item("k", 1), explicit_expiry=True).encode())[:5] == ("k", "1", "", jsonl.NEVER, ())


@given(st.lists(JSON | st.binary(), min_size=2, max_size=4))
def test_all_siblings_round_trip_byte_for_byte(values: list[object]) -> None:
    line = jsonl.parse(dumped(item_with_siblings(values)).encode())
    assert line is not None
    assert [encode(value) for value in (*line.older, line.value)] == [encode(value) for value in values]


@pytest.mark.parametrize("latest", [{"a": [2]}, b"\xff", RawJson(" [1,\n2]\n")])
def test_the_json_of_a_scan_imports_with_all_its_siblings(latest: object) -> None:
    found = item_with_siblings([1, latest])
    assert jsonl.parse(jsonl.item_json(found).encode()) == jsonl.parse(jsonl.dump_all("", [found])[0])


def test_an_item_as_json_is_one_object_with_its_times() -> None:
    assert json.loads(jsonl.item_json(Item("k", VERSION, encode(1), 5000, 1000))) == {
        "key": "k",
        "value": 1,
        "etag": Item("k", VERSION, b"", 0, 0).etag,
        "created_at": "1970-01-01T00:00:01+00:00",
        "expires_at": "1970-01-01T00:00:05+00:00",
    }
    assert NO_VERSION == b""


@pytest.mark.parametrize("text", ["1", "-1.5e9", "true", "null", '"a"', '{"a": [1]}', " 1 ", "9" * 5000])
def test_a_json_argument_is_stored_verbatim(text: str) -> None:
    value = jsonl.parse_value(text)
    assert isinstance(value, RawJson)
    assert value == text


@pytest.mark.parametrize("text", ["", "hello", "{", "NaN", "Infinity", "1 2", "'a'", "[" * 100_000])
def test_an_argument_that_is_not_json_is_text(text: str) -> None:
    assert type(jsonl.parse_value(text)) is str
    with pytest.raises(InvalidRequest, match="not JSON"):
        jsonl.parse_value(text, "json")


def test_an_explicit_type_overrides_detection() -> None:
    assert jsonl.parse_value("1", "text") == "1"
    assert not isinstance(jsonl.parse_value("1", "text"), RawJson)
    assert jsonl.parse_value("é", "bytes") == "é".encode()
    assert jsonl.parse_value_bytes(b"1") == b"1"
    assert isinstance(jsonl.parse_value_bytes(b"1", "json"), RawJson)
    with pytest.raises(InvalidRequest, match="not UTF-8"):
        jsonl.parse_value_bytes(b"\xff", "text")


@pytest.mark.parametrize("raw", [b"\n", b"  \t\r\n", b""])
def test_a_blank_line_is_skipped(raw: bytes) -> None:
    assert jsonl.parse(raw) is None


@pytest.mark.parametrize(
    ("raw", "message"),
    [
        (b"{", "not a JSON object"),
        (b"\xff", "not UTF-8: invalid start byte at byte 0"),
        ('{"key": "k", "value": 1}'.encode("utf-16"), "not UTF-8"),
        ('{"key": "k", "value": "é"}'.encode("latin-1"), "not UTF-8"),
        ('{"key": "k", "value": 1}'.encode("utf-16-le"), "not a JSON object"),
        (b'{"key": "k", "value": NaN}', "NaN"),
        (b"[" * 100_000, "not a JSON object"),
        (b"[1]", "not list"),
        (b"1", "not int"),
        (b"{}", "no fields"),
        (b'{"key": "k"}', '"value"'),
        (b'{"key": 1, "value": 1}', '"key"'),
        (b'{"key": "k", "value": 1, "base64": ""}', '"base64"'),
        (b'{"key": "k", "value": 1, "ttl": 1}', 'and nothing else; it has "key", "value", "ttl"'),
        (b'{"key": "k", "base64": "?"}', "base64"),
        (b'{"key": "k", "base64": 5}', "base64"),
        (b'{"key": "k", "json": {}}', "must be a string"),
        (b'{"key": "k", "value": 1, "json": "1"}', "nothing else"),
        (b'{"key": "k", "value": 1, "store": 1}', "nothing else"),
        (b'{"key": "k", "value": 1, "json": "1", "siblings": [{"value": 1}]}', "nothing else"),
        (b'{"key": "k", "value": 1, "siblings": [{"value": 1}, {"value": 2}]}', "differs from the last"),
        (b'{"key": "k", "value": "a b", "siblings": [{"value": 1}, {"value": "ab"}]}', "differs from the last"),
        *(
            (b'{"key": "k", "siblings": %s}' % siblings, "must be a list of")
            for siblings in (b"[]", b"{}", b"1", b"[1]", b"[{}]", b'[{"key": 1}]', b'[{"value": 1, "json": "1"}]')
        ),
        (b'{"key": "k", "siblings": [{"value": 1}, {"base64": "?"}]}', "is not valid base64"),
        (b'{"key": "k", "value": 1e999}', "infinity"),
        (b'{"key": "k", "value": 1, "expires_at": 5}', '"expires_at" must be a time'),
        (b'{"key": "k", "value": 1, "expires_at": "2030-01-01T00:00:00"}', '"expires_at" must be a time'),
        (b'{"incomplete": "interrupted"}', "the export is incomplete .interrupted.; run the export again"),
    ],
)
def test_an_invalid_line_is_rejected_with_the_reason(raw: bytes, message: str) -> None:
    with pytest.raises(InvalidRequest, match=message):
        jsonl.parse(raw)


def test_a_utf8_byte_order_mark_is_ignored() -> None:
    assert jsonl.parse(b'\xef\xbb\xbf{"key": "k", "value": 1}') == jsonl.Line("k", RawJson("1"))


@given(
    st.sampled_from(["", '"store":"s",', '"store": "", ', '"store":"\\u0041",', '"store":1,']),
    st.sampled_from(['"k"', '"é"', '"a\\"b"', '"\t"', "1"]),
    st.sampled_from(["value", "base64", "json"]),
    st.sampled_from(['"QQ=="', '"Q\\u0051=="', '"é"', "[1, {}]", "1.50", "1234", " 1", "NaN", '"\\ud800"', ""]),
    st.sampled_from(["", ',"expires_at":null', ', "expires_at": null,"created_at":"x"', ',"value":2', ',"x":1']),
    st.sampled_from(["}", "}\n", "}\r\n", "}}", ""]),
)
def test_the_one_pass_parser_agrees_with_the_general_one(
    store: str, key: str, field: str, value: str, more: str, end: str
) -> None:
    raw = f'{{{store}"key":{key},"{field}":{value}{more}{end}'.encode()
    assert jsonl.parse_usual(raw) is None or jsonl.parse_usual(raw) == jsonl.parse_line(*jsonl.parse_fields(raw))


@pytest.mark.parametrize("value", [b"\xff", {"a": [1]}])
def test_an_exported_line_is_parsed_in_one_pass(value: object) -> None:
    found = item("k", value)
    raw = jsonl.dump(found, jsonl.json_text(found), store="s", explicit_expiry=True).encode()
    assert jsonl.parse_usual(raw) == jsonl.parse_line(*jsonl.parse_fields(raw)) is not None
