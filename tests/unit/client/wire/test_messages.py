"""Every message type has one shape, which a later release may extend at its end. Anything else is rejected."""

from __future__ import annotations

from typing import Any, get_type_hints

import msgpack
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvclient.wire.frames import Decoder, FrameError, encode
from kvclient.wire.values import Version
from kvnode.server import messages as m

LIMIT = 1 << 20
KINDS = (*m.HANDSHAKES, *m.HEARTBEATS, *m.CLIENT_REQUESTS, *m.CLIENT_REPLIES, *m.BETWEEN_NODES)
READ = m.reader(KINDS)
SAMPLES: dict[Any, Any] = {
    int: 7,
    bool: True,
    bytes: b"b",
    str: "s",
    dict[str, Any]: {"a": 1},
    list[int]: [1],
    list[str]: ["s"],
    list[bytes | None]: [b"x", None],
    list[bytes]: [b"b"],
    list[Version]: [b"b"],
}
SPECIAL: dict[tuple[type[m.Message], str], Any] = {
    (m.Hello, "fields"): {"protocol": 1},
    (m.Welcome, "fields"): {"protocol": 1},
    (m.Result, "stats"): {"a": 1},
    (m.Page, "rows"): [["k", b"body"]],
    (m.CountedInPart, "undecided"): [["k", b"header"]],
    (m.SnapshotPage, "rows"): [[b"key", b"ballot", b"body", b"", b"", 0]],
    (m.ChangedKeys, "changes"): [["k", b"version"]],
    (m.GenerationUpdate, "budgets"): [["s", 0, [[1, 2]], 3, 4, 5, 6, [[7, 8]]]],
    (m.UsageRequest, "ranges"): [[3, 0]],
    (m.Forward, "request"): [16, 3, b"default\0k"],
    (m.ForwardReply, "answer"): [22, 3, b""],
    (m.PrepareBatch, "items"): [[b"b"] * 3],
    (m.AcceptBatch, "items"): [[b"b"] * 7],
    (m.ReadBatch, "items"): [[b"b"]],
    (m.PurgeStep, "items"): [[b"b"] * 2],
    (m.PurgeBatch, "items"): [[b"b"] * 2],
    (m.BatchReply, "acks"): [b"b", None],
    (m.Failed, "outcome"): "unknown",
}
WRONG: tuple[Any, ...] = (None, True, 1.5, b"b", "s", 7, [1.5], {"a": 1})


def sample(kind: type[m.Message]) -> list[Any]:
    """Return a sample message of type `kind` in its wire form: its tag, then its fields."""
    types = get_type_hints(kind)
    fields = [SPECIAL.get((kind, name)) or SAMPLES[_plain(types[name])] for name in kind.__struct_fields__]
    return [kind.__struct_config__.tag, *fields]


def _plain(hint: Any) -> Any:
    return getattr(hint, "__supertype__", hint)


def received(message: Any) -> Any:
    return READ(msgpack.packb([message]))[0]


@pytest.mark.sampled(24)
@pytest.mark.parametrize("kind", KINDS, ids=lambda kind: kind.__name__)
def test_every_message_is_encoded_as_an_array_of_its_tag_and_fields(kind: type[m.Message]) -> None:
    message = received(sample(kind))
    assert type(message) is kind
    assert encode([message], LIMIT)[4:] == msgpack.packb([sample(kind)])


@pytest.mark.sampled(33)
@pytest.mark.parametrize("kind", KINDS, ids=lambda kind: kind.__name__)
def test_every_message_rejects_missing_and_mistyped_fields(kind: type[m.Message]) -> None:
    good = sample(kind)
    bad = [good[: -1 - len(kind.__struct_defaults__)]]
    for at in range(1, len(good)):
        bad += [[*good[:at], wrong, *good[at + 1 :]] for wrong in WRONG if type(wrong) is not type(good[at])]
        if isinstance(good[at], list):
            bad.append([*good[:at], [1.5 if kind in (m.BatchReply, m.ItemsReply) else None], *good[at + 1 :]])
    for message in bad:
        with pytest.raises(FrameError):
            list(Decoder(LIMIT, READ).feed(framed([message])))


def framed(batch: Any) -> bytes:
    payload: bytes = msgpack.packb(batch)
    return len(payload).to_bytes(4, "big") + payload


NOT_MESSAGES: tuple[Any, ...] = (
    None,
    7,
    "text",
    b"\x0f\x01",  # iterating over these bytes gives two integers, like a Status message
    {15: 1, 1: 2},
    [],
    [None],
    [[15], 1],
    [True, {}],
    [1.0, {}],
    [-1],
    [9999, 1],
    ["15", 1],
)


@pytest.mark.parametrize("message", NOT_MESSAGES, ids=repr)
def test_values_that_are_not_messages_are_rejected(message: Any) -> None:
    with pytest.raises(FrameError, match="wrong shape or an unexpected type"):
        list(Decoder(LIMIT, READ).feed(framed([message])))


def test_the_error_stays_short_however_large_the_message() -> None:
    for huge in (
        [b"x" * 500_000],
        [15, [1] * 100_000],
        ["x" * 500_000, 1],
        [[[1]] * 100_000],
        [24, 1, "x" * 99_999],
    ):
        with pytest.raises(FrameError) as caught:
            list(Decoder(LIMIT, READ).feed(framed([huge])))
        assert len(str(caught.value)) < 600


FIELDS = st.integers(0, 99) | st.binary() | st.text() | st.none() | st.lists(st.integers(0, 1 << 60))


@given(st.lists(FIELDS, max_size=12))
@settings(deadline=None)
def test_any_input_yields_a_message_or_a_frame_error(message: list[Any]) -> None:
    try:
        ((got,),) = list(Decoder(LIMIT, READ).feed(framed([message])))
    except FrameError:
        return
    known = 1 + len(got.__struct_fields__)
    assert msgpack.unpackb(encode([got], LIMIT)[4:])[0][: len(message)] == message[:known]


def test_list_lengths_are_accepted_up_to_their_limit() -> None:
    for kind, head, count, field in (
        (m.Hints, (1, 1), m.HINTS_MAX * m.RECORD_FIELDS, b""),
        (m.Records, (1, 1), m.RECORDS_MAX * m.RECORD_FIELDS, b""),
        (m.CheckRows, (1, 1), 2 * m.RECORDS_MAX, b""),
        (m.Commits, (1,), 2 * m.COMMITS_MAX, b""),
    ):
        assert list(Decoder(LIMIT, READ).feed(encode([kind(*head, [field] * count)], LIMIT)))
        with pytest.raises(FrameError, match=f"length <= {count}"):
            list(Decoder(LIMIT, READ).feed(encode([kind(*head, [field] * (count + 1))], LIMIT)))


@pytest.mark.sampled(24)
@pytest.mark.parametrize("kind", KINDS, ids=lambda kind: kind.__name__)
def test_every_message_skips_the_trailing_fields_of_a_later_release(kind: type[m.Message]) -> None:
    """R177."""
    assert received([*sample(kind), 1, {"new": [None]}]) == received(sample(kind))


def test_a_nested_message_skips_trailing_fields_too() -> None:
    for kind in (m.Forward, m.ForwardReply):
        *head, inner = sample(kind)
        assert received([*head, [*inner, "new"]]) == received(sample(kind))
    good = sample(m.GenerationUpdate)
    at = 1 + m.GenerationUpdate.__struct_fields__.index("budgets")
    assert received([*good[:at], [[*good[at][0], "new"]], *good[at + 1 :]]) == received(good)


def test_a_skipped_field_cannot_exhaust_the_stack() -> None:
    payload = msgpack.packb([[15, 1, None]])[:-1] + b"\x91" * 500_000 + b"\xc0"
    with pytest.raises(FrameError, match="is not msgpack"):
        list(Decoder(LIMIT, READ).feed(len(payload).to_bytes(4, "big") + payload))


def test_a_handshake_loses_only_its_unknown_fields() -> None:
    assert received([0, {"protocol": 1, "colour": "blue", "role": "client"}]).fields == {
        "protocol": 1,
        "role": "client",
    }


@pytest.mark.parametrize(("name", "value"), [("protocol", "1"), ("protocol", True), ("cluster", b"c"), ("role", None)])
def test_a_mistyped_field_of_a_handshake_is_named_in_the_error(name: str, value: Any) -> None:
    with pytest.raises(FrameError, match=name):
        list(Decoder(LIMIT, READ).feed(framed([[0, {name: value}]])))
