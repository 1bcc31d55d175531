"""Request options: their precedence, and the rejection of unknown values that would otherwise weaken a request."""

from __future__ import annotations

import pytest

from kvclient import RawJson
from kvnode.dapr import options
from kvnode.dapr.errors import Call, Kind, StateError


@pytest.mark.parametrize(
    ("words", "wins"),
    [
        ((), None),
        ((None, "", None), None),
        (("strong",), "strong"),
        ((None, "eventual", "strong"), "eventual"),
        (("", "quorum"), "quorum"),
    ],
)
def test_the_first_specified_consistency_wins(words: tuple[str | None, ...], wins: str | None) -> None:
    assert options.parse_consistency(*words) == wins


@pytest.mark.parametrize("word", ["Strong", "STRONG", " strong", "linearizable", "0", "first-write"])
def test_an_unknown_consistency_is_rejected_in_any_position(word: str) -> None:
    for words in ((word,), ("strong", word), (None, word)):
        with pytest.raises(StateError, match="consistency must be") as refused:
            options.parse_consistency(*words)
        assert refused.value.kind is Kind.MALFORMED


@pytest.mark.parametrize("word", ["FirstWrite", "first_write", "strong", " "])
def test_an_unknown_concurrency_is_rejected(word: str) -> None:
    with pytest.raises(StateError, match="concurrency must be") as refused:
        options.parse_concurrency(None, word)
    assert refused.value.kind is Kind.MALFORMED
    assert options.parse_concurrency(None, "", "first-write", "last-write") == "first-write"


@pytest.mark.parametrize(
    ("text", "ttl"),
    [("-1", "never"), ("0", "never"), ("", "never"), ("+5", 5.0), ("1", 1.0), ("007", 7.0), ("2147483647", 2147483647)],
)
def test_a_time_to_live_is_seconds_or_never(text: str, ttl: object) -> None:
    assert options.parse_ttl({"ttlInSeconds": text}, Call.SAVE, "s", "k") == ttl


def test_a_missing_ttl_is_none() -> None:
    assert options.parse_ttl({}, Call.SAVE, "s", "k") is None
    assert options.parse_ttl({"TTLINSECONDS": "x"}, Call.SAVE, "s", "k") is None  # names are case-sensitive


@pytest.mark.parametrize("text", ["-2", "2147483648", "1.5", "1e3", " 1", "1_0", "ten", "٣", "9" * 5000, "nan"])
def test_an_invalid_ttl_gets_daprs_error(text: str) -> None:
    with pytest.raises(StateError, match="incorrect value for metadata 'ttlInSeconds'") as refused:
        options.parse_ttl({"ttlInSeconds": text}, Call.SAVE, "s", "k")
    assert (refused.value.row.status, refused.value.code) == (500, "ERR_STATE_SAVE")


@pytest.mark.parametrize(
    ("content_type", "is_json"),
    [
        ("", False),
        ("application/octet-stream", False),
        ("text/json", False),
        ("application/json", True),
        ("Application/JSON; charset=utf-8", True),
    ],
)
def test_the_content_type_determines_whether_a_value_is_json(content_type: str, is_json: bool) -> None:
    value = options.parse_value(b'{"a": 1}', content_type)
    assert isinstance(value, RawJson) == is_json
    assert value == ('{"a": 1}' if is_json else b'{"a": 1}')


def test_json_that_is_not_utf8_is_rejected() -> None:
    with pytest.raises(StateError, match="not UTF-8") as refused:
        options.parse_value(b"\xff", "application/json")
    assert refused.value.kind is Kind.MALFORMED


def test_a_key_gets_its_prefix() -> None:
    assert options.check_key("s", "", "k") == "k"
    assert options.check_key("s", "app||", "k") == "app||k"
    assert options.check_key("s", "", "app||k", has_prefix=True) == "app||k"
    assert options.check_key("s", "", "a|b") == "a|b"


@pytest.mark.parametrize(
    ("key", "kind"),
    [
        ("", Kind.MALFORMED),
        ("||", Kind.ILLEGAL_KEY),
        ("a||b", Kind.ILLEGAL_KEY),
        ("k" * 1025, Kind.MALFORMED),
        ("é" * 513, Kind.MALFORMED),
        ("\ud800", Kind.MALFORMED),
    ],
)
def test_an_invalid_key_is_rejected(key: str, kind: Kind) -> None:
    with pytest.raises(StateError) as refused:
        options.check_key("s", "", key)
    assert refused.value.kind is kind


def test_the_prefix_counts_towards_the_length_of_a_key() -> None:
    assert len(options.check_key("s", "app||", "k" * 1019)) == 1024
    with pytest.raises(StateError, match="at most 1019 bytes"):
        options.check_key("s", "app||", "k" * 1020)


ADD = {"operation": "add"}


@pytest.mark.parametrize(
    ("value", "operation", "meant"),
    [
        *((b"1", operation, "add") for operation in ("incr", "INCR", "Add", "add ", "ad", "addd", "subtract")),
        (RawJson('["a"]'), "sadd", "add"),
        (RawJson('["a"]'), "Remove", "remove"),
        (RawJson('["a"]'), "remvoe", "remove"),
        (RawJson('["a"]'), "srem", "remove"),
    ],
)
def test_a_misspelled_operation_does_not_overwrite_the_key(value: bytes | RawJson, operation: str, meant: str) -> None:
    with pytest.raises(StateError, match=f"would overwrite the key: write '{meant}'") as refused:
        options.with_operation(options.Save("k", value), {"operation": operation})
    assert refused.value.kind is Kind.MALFORMED


def test_a_value_may_be_a_number_to_add() -> None:
    """R72."""
    for value in (b"-3", RawJson("-3")):
        parsed = options.with_operation(options.Save("k", value), {**ADD, "least": "0"})
        assert (parsed.amount, parsed.least) == (-3, 0)
    assert options.with_operation(options.Save("k", b"1"), {"operation": ""}).amount is None


@pytest.mark.parametrize(
    ("save", "metadata", "expected"),
    [
        (options.Save("k", b"1"), {"operation": "incr", "least": "0"}, "must be 'add' if .* not 'incr'"),
        (options.Save("k", b"1", "etag"), ADD, "cannot use an ETag"),
        (options.Save("k", b"1", concurrency="first-write"), ADD, "cannot use .* first-write"),
        *((options.Save("k", value), ADD, "the value of an add") for value in (b"", b"\xff", b"1.0", RawJson('"1"'))),
        (options.Save("k", str(1 << 63).encode()), ADD, "a 64-bit integer"),
        (options.Save("k", b"1"), {**ADD, "least": "none"}, "the metadata.least of an add"),
        (options.Save("k", b"1"), {**ADD, "max": "1.5"}, "the metadata.max of an add"),
        (options.Save("k", b"1"), {**ADD, "min": "2", "max": "1"}, "must not be greater than its max"),
        (options.Save("k", b'["a"]'), {**ADD, "max": "1"}, "metadata.max bounds a sum"),
    ],
)
def test_an_invalid_integer_add_is_rejected(save: options.Save, metadata: dict[str, str], expected: str) -> None:
    with pytest.raises(StateError, match=expected) as refused:
        options.with_operation(save, metadata)
    assert refused.value.kind is Kind.MALFORMED


@pytest.mark.parametrize(
    ("value", "metadata"),
    [
        (b"1", {"operation": "checkout"}),
        (b"1", {"least": "3"}),
        (b"tea", {"operation": "increment"}),
        (RawJson('{"count": 2}'), {"operation": "increment"}),
        (RawJson('["a"]'), {"operation": "move"}),
        (RawJson("[1]"), {"operation": "Add"}),
        (b"1", {"operation": "sort", "least": "recent"}),
        (RawJson('{"item": "tea"}'), {"operation": "add"}),
        (b' {"item": "tea"}', {"operation": "remove"}),
    ],
)
def test_a_programs_own_operation_leaves_a_plain_save(value: bytes | RawJson, metadata: dict[str, str]) -> None:
    save = options.Save("k", value, "etag")
    assert options.with_operation(save, metadata) == save


SET = options.Save("k", RawJson('["a", "b"]'), "")


@pytest.mark.parametrize("word", ["add", "remove"])
def test_a_list_of_strings_is_added_to_a_set_or_removed(word: str) -> None:
    """R84."""
    save = options.with_operation(SET, {"operation": word})
    assert (save.amount, save.removes) == (["a", "b"], word == "remove")


@pytest.mark.parametrize(
    ("value", "metadata"),
    [
        ('["a", 1]', {"operation": "add"}),
        ('["a"', {"operation": "add"}),
        ("1", {"operation": "remove"}),
        ('["a"]', {"operation": "remove", "least": "0"}),
    ],
)
def test_an_invalid_set_operation_is_rejected(value: str, metadata: dict[str, str]) -> None:
    with pytest.raises(StateError) as refused:
        options.with_operation(SET._replace(value=value.encode()), metadata)
    assert refused.value.kind is Kind.MALFORMED
