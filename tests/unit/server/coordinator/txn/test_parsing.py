"""The decoding of the keys and steps in a transaction request."""

from __future__ import annotations

import pytest
from msgspec.msgpack import encode

from kvclient.wire.client_messages import ATOMIC, Mutate
from kvnode.server.coordinator.validation import STEPS_MAX, BadField, parse_steps, parse_transaction

STEP = (1, 0, "etag", b"value", 0)
PARTS = [(b"s\0%d" % number, 0, b"steps") for number in range(STEPS_MAX + 1)]


def request(content: bytes) -> Mutate:
    return Mutate(0, PARTS[0][0], bytes(8), 1, 1, 0, 0, 0, ATOMIC, 0, "", content, 0, 0)


def test_steps_and_keys_are_accepted_up_to_the_limit() -> None:
    assert parse_steps(encode([STEP] * STEPS_MAX)) == [STEP] * STEPS_MAX
    assert parse_transaction(request(encode([7, PARTS[:-1]]))) == (7, PARTS[:-1])


@pytest.mark.parametrize(
    "steps", [[], {}, [STEP] * (STEPS_MAX + 1), [STEP[:4]], [(*STEP, 0)], [(True, *STEP[1:])], [(1, 0, "", "text", 0)]]
)
def test_steps_of_the_wrong_number_or_type_are_rejected(steps: object) -> None:
    with pytest.raises(BadField):
        parse_steps(encode(steps))


def test_steps_that_are_cut_off_extended_or_not_utf8_are_rejected() -> None:
    packed = encode([STEP])
    for damaged in [*(packed[:end] for end in range(len(packed))), packed + b"\0", packed.replace(b"g", b"\xff")]:
        with pytest.raises(BadField):
            parse_steps(damaged)


@pytest.mark.parametrize("fields", [[0], [0, PARTS], [0.0, PARTS[:2]], [0, [PARTS[0], ("name", 0, b"")]]])
def test_keys_of_the_wrong_number_or_type_are_rejected(fields: object) -> None:
    with pytest.raises(BadField):
        parse_transaction(request(encode(fields)))
