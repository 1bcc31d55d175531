"""The frame codec under untrusted input: arbitrary splits, false lengths and memory amplification."""

from __future__ import annotations

import tracemalloc
from itertools import pairwise
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvclient.wire import frames
from kvclient.wire.frames import BATCH_MESSAGES_MAX, Decoder, FrameError, encode
from kvnode.server import messages as m

LIMIT = 32 * 1024 * 1024
READ = m.reader(m.HANDSHAKES, m.HEARTBEATS, m.CLIENT_REQUESTS, m.CLIENT_REPLIES, m.BETWEEN_NODES)
READ_CLIENT = m.reader((m.Goodbye,), m.HEARTBEATS, m.CLIENT_REQUESTS)


def framed(payload: bytes) -> bytes:
    return len(payload).to_bytes(4, "big") + payload


def decode(data: bytes, limit: int = LIMIT) -> list[Any]:
    return [message for batch in Decoder(limit, READ).feed(data) for message in batch]


INTEGERS = st.integers(-(1 << 63), (1 << 64) - 1)
DICTS = st.dictionaries(
    st.text(max_size=9),
    st.recursive(
        INTEGERS
        | st.binary(max_size=300)
        | st.text(max_size=100)
        | st.booleans()
        | st.none()
        | st.floats(width=64, allow_nan=False),
        lambda inner: st.lists(inner, max_size=8) | st.dictionaries(st.text(max_size=9), inner),
        max_leaves=20,
    ),
)
MESSAGES = st.lists(
    st.builds(m.Result, INTEGERS, DICTS)
    | st.builds(m.Entry, INTEGERS, INTEGERS, st.binary(max_size=50), st.binary(max_size=400))
    | st.builds(m.Status, INTEGERS),
    min_size=1,
    max_size=12,
)


@pytest.mark.slow
@given(MESSAGES, st.lists(st.integers(0, 5000), max_size=8))
@settings(deadline=None)
def test_messages_decode_in_order_however_the_stream_is_split(messages: list[m.Message], cuts: list[int]) -> None:
    data = encode(messages, LIMIT)
    decoder = Decoder(LIMIT, READ)
    edges = [0, *sorted(min(cut, len(data)) for cut in cuts), len(data)]
    got = [one for start, end in pairwise(edges) for batch in decoder.feed(data[start:end]) for one in batch]
    assert got == messages
    assert not decoder.is_mid_frame


MIXED = [m.Status(7), m.Entry(1, 2, b"k", b"v" * 70_000), m.Result(3, {"a": [1, None, 2.5]})]


def test_a_stream_is_decoded_byte_by_byte() -> None:
    decoder, got = Decoder(LIMIT, READ), []
    data = encode(MIXED, LIMIT) + encode([m.Status(8)], LIMIT)
    for at in range(len(data)):
        got += [message for batch in decoder.feed(data[at : at + 1]) for message in batch]
    assert got == [*MIXED, m.Status(8)]


@pytest.mark.parametrize("cut", [1, 4, 5, 40_000])
def test_the_piece_that_completes_a_large_frame_may_hold_further_frames(cut: int) -> None:
    decoder, last = Decoder(LIMIT, READ), encode([m.Status(8)], LIMIT)
    data = encode(MIXED, LIMIT) * 2 + last
    assert list(decoder.feed(data[:cut])) == []
    assert list(decoder.feed(data[cut:-1])) == [MIXED, MIXED]
    assert decoder.held_bytes == len(last) - 1


def test_an_incomplete_frame_is_buffered_until_the_rest_arrives() -> None:
    decoder = Decoder(LIMIT, READ)
    data = encode([m.Status(1)], LIMIT) + encode([m.Status(2)], LIMIT)
    assert list(decoder.feed(data[:-1])) == [[m.Status(1)]]
    assert decoder.is_mid_frame
    assert list(decoder.feed(data[-1:])) == [[m.Status(2)]]
    assert not decoder.is_mid_frame


def test_an_http_response_is_reported_as_http_and_not_as_an_oversized_frame() -> None:
    with pytest.raises(FrameError, match="it is an HTTP server, perhaps the gateway: use the address of a node"):
        list(Decoder(LIMIT, READ).feed(b"HTTP/1.1 400 Bad Request\r\n\r\n"))


@pytest.mark.parametrize("at", range(1, 5))
def test_an_oversized_frame_is_rejected_by_its_length_before_buffering(at: int) -> None:
    decoder = Decoder(1000, READ)
    header = (1001).to_bytes(4, "big")
    with pytest.raises(FrameError, match="1001 bytes exceeds the limit of 1000"):  # noqa: PT012
        list(decoder.feed(header[:at]))
        list(decoder.feed(header[at:]))
    assert decoder.held_bytes == 0


def test_a_frame_of_exactly_the_limit_passes() -> None:
    payload = encode([m.Status(1)], LIMIT)[4:]
    assert decode(framed(payload), len(payload)) == [m.Status(1)]
    with pytest.raises(FrameError):
        decode(framed(payload), len(payload) - 1)


GARBAGE = {
    "nothing": b"",
    "reserved byte": b"\xc1",
    "cut value": b"\x91\x92\x0f",
    "bytes after the value": b"\x91\x91\x0f\x00",
    "text that is not UTF-8": b"\x91\x91\xa1\xff",
    "a map key that is not text": b"\x91\x91\x81\x90\x00",
    "an integer as map key": b"\x91\x91\x81\x01\x00",
    "an extension": b"\x91\x91\xd4\x05\x00",
    "a timestamp": b"\x91\x91\xd6\xff\x00\x00\x00\x00",
    "a number": b"\x05",
    "a map": b"\x80",
    "a batch of numbers": b"\x92\x01\x02",
    "bytes that look like a message": b"\x91\xc4\x02\x0f\x01",
    "text as a message": b"\x92\x91\x0f\xa1a",
    "nesting beyond the stack": b"\x91" * 3000 + b"\x90",
    "an array that claims 2^32 elements": b"\xdd\xff\xff\xff\xff",
    "a map that claims 2^32 elements": b"\xdf\xff\xff\xff\xff",
    "bytes that claim 4 GiB": b"\x91\x91\xc6\xff\xff\xff\xff",
}


@pytest.mark.parametrize("name", GARBAGE)
def test_garbage_is_a_frame_error(name: str) -> None:
    with pytest.raises(FrameError):
        decode(framed(GARBAGE[name]))


@pytest.mark.slow
@given(st.binary(max_size=2000))
@settings(max_examples=300, deadline=None)
def test_random_bytes_yield_only_messages_or_a_frame_error(data: bytes) -> None:
    for stream in (data, framed(data)):
        try:
            batches = list(Decoder(LIMIT, READ).feed(stream))
        except FrameError:
            continue
        assert all(isinstance(message, m.Message) for batch in batches for message in batch)


@pytest.mark.slow
@given(MESSAGES, st.data())
@settings(deadline=None)
def test_a_damaged_frame_never_raises_anything_but_a_frame_error(
    messages: list[m.Message], data: st.DataObject
) -> None:
    damaged = bytearray(encode(messages, LIMIT))
    if damaged:
        at = data.draw(st.integers(0, len(damaged) - 1))
        damaged[at] = data.draw(st.integers(0, 255))
    try:
        list(Decoder(LIMIT, READ).feed(bytes(damaged)))
    except FrameError:
        pass


HUGE = 8 * 1024 * 1024
AMPLIFIERS = {
    "empty arrays": b"\xdd" + HUGE.to_bytes(4, "big") + b"\x90" * HUGE,
    "empty maps": b"\xdd" + HUGE.to_bytes(4, "big") + b"\x80" * HUGE,
    "one-byte messages": b"\xdd" + (HUGE // 2).to_bytes(4, "big") + b"\x91\x01" * (HUGE // 2),
    "lists within messages": b"\xdc\x00\x80" + (b"\xdc\xff\xff" + b"\x90" * 0xFFFF) * 128,
    "nested claims": b"\xdd\x00\x07\x00\x00" * 1000 + b"\xc0" * HUGE,
    "maps of short texts": b"\xdf" + (HUGE // 3).to_bytes(4, "big") + b"\xa1a\xc0" * (HUGE // 3),
}


@pytest.mark.parametrize("name", AMPLIFIERS)
def test_a_frame_of_many_tiny_objects_is_rejected_before_they_are_allocated(name: str) -> None:
    data = framed(AMPLIFIERS[name])
    tracemalloc.start()
    try:
        with pytest.raises(FrameError):
            decode(data)
        assert tracemalloc.get_traced_memory()[1] < 4 * len(data)
    finally:
        tracemalloc.stop()


@pytest.mark.slow
def test_a_decoded_client_frame_takes_a_bounded_multiple_of_its_size() -> None:
    partitions = m.Scan(1, "s", "", [1 << 30] * 400_000, "", 1, 0)
    for data in (encode([partitions], LIMIT), encode([m.Ping(1)] * BATCH_MESSAGES_MAX, LIMIT)):
        tracemalloc.start()
        try:
            assert list(Decoder(LIMIT, READ_CLIENT).feed(data))
            assert tracemalloc.get_traced_memory()[1] < 24 * len(data)
        finally:
            tracemalloc.stop()


@pytest.mark.parametrize("rows", [20_000, 100_000])
def test_the_largest_configurable_page_is_accepted(rows: int) -> None:
    page = m.Page(1, [(f"k{row}", b"") for row in range(rows)], 1)
    assert decode(encode([page], LIMIT)) == [page]


def test_many_messages_are_split_into_frames_that_the_receiver_accepts() -> None:
    messages = [m.Status(number) for number in range(3 * BATCH_MESSAGES_MAX)]
    batches = list(Decoder(LIMIT, READ).feed(encode(messages, LIMIT)))
    assert [message for batch in batches for message in batch] == messages
    assert all(len(batch) <= BATCH_MESSAGES_MAX for batch in batches)


def test_large_messages_get_their_own_frames() -> None:
    messages: list[m.Message] = [m.Digest(number, b"x" * 100_000) for number in range(10)]
    messages += [m.Digest(10, b"x" * 1_000_000), m.Status(11)]
    batches = list(Decoder(LIMIT, READ).feed(encode(messages, LIMIT)))
    assert [message for batch in batches for message in batch] == messages
    assert max(len(batch) for batch in batches) == 2


@pytest.mark.parametrize("count", [1, 15, 16, 17, 255, 256])
def test_a_small_batch_is_one_frame(count: int) -> None:
    assert list(Decoder(LIMIT, READ).feed(encode([m.Status(1)] * count, LIMIT))) == [[m.Status(1)] * count]


def test_the_sender_rejects_a_message_over_the_limit() -> None:
    with pytest.raises(FrameError, match="exceeds the frame limit of 1000 bytes"):
        encode([m.Status(1), m.Digest(1, b"x" * 1000)], 1000)


def test_the_receiver_accepts_every_size_that_the_sender_accepts() -> None:
    for size in range(970, 1000):
        try:
            data = encode([m.Digest(1, b"x" * size)], 1000)
        except FrameError:
            continue
        assert decode(data, 1000) == [m.Digest(1, b"x" * size)]


def test_a_client_may_send_its_largest_value() -> None:
    value_bytes_max = 8 * 1024 * 1024
    limit = frames.client_frame_bytes_max(value_bytes_max)
    data = encode([m.Write(1, b"n" * 1153, 1, 5000, b"v" * (value_bytes_max + 1), 0, b"t" * 44, b"s" * 45)], limit)
    assert len(decode(data, limit)) == 1


@pytest.mark.parametrize("unpackable", [object(), 1 << 64, "\ud800"])
def test_an_unencodable_message_raises_and_does_not_affect_later_ones(unpackable: Any) -> None:
    with pytest.raises((TypeError, ValueError, OverflowError)):
        encode([m.Status(unpackable)], LIMIT)
    assert decode(encode([m.Status(1)], LIMIT)) == [m.Status(1)]
