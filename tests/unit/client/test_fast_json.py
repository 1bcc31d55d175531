"""With msgspec, the client stores, decodes and refuses exactly what it does with the standard `json` alone."""

from __future__ import annotations

import enum
import json
import math
import random
import struct
from collections import OrderedDict
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from kvclient import content, fast_json
from kvclient.content import NESTING_MAX, RawJson
from kvclient.errors import KvError

CASES = 400
DECLINING = SimpleNamespace(
    encode=lambda value: b"",
    decode=lambda raw: fast_json.DECLINED,
    is_storable=lambda raw: False,
    is_shallow=lambda decoded: False,
)
CHARACTERS = [*map(chr, range(0x22 + 1)), *"\\/a[]{}\x7f\x80é\u2028\uffff\U0001f600"]
FRAGMENTS = [
    *(b"NaN", b"Infinity", b"-Infinity", b"1e999", b"-1e999", b"1e-999", b"-0", b"-0.0", b"-0e0", b"01"),
    *(b'"\\ud800"', b'"\\udc00\\ud800"', b'"\\ud83d\\ude00"', b'"\\ud800\\u0041"', b'"\\u0000"', b'"\\x"', b'"\\/"'),
    *(b'"\xed\xa0\x80"', b'"\xff"', b'"\xc0\x80"', b'"\n"', b'"\x7f"', b'{"\xff":1}', b"\xef\xbb\xbf1"),
    *(b'{"a":1,"b":2,"a":3}', b'{"a":1e999,"a":1}', b'{"a":1,"\\u0061":2}', b"[1,]", b'{"a":1,}', b"1 2", b" 1\r\n\t"),
    *(b"", b"9" * 4300, b"9" * 4301, b"-" + b"9" * 4300, b"0." + b"1" * 900, b"1" * 400 + b".0"),
    *(b"1.", b"1E+2", b"1\0", b"\x0c1", b"0e99999999999999999999", b"19559913529000369670"),
    *(b"[" * depth + b"]" * depth for depth in (NESTING_MAX - 1, NESTING_MAX, NESTING_MAX + 1, 20_000)),
    *(b'{"a":' * depth + b"1" + b"}" * depth for depth in (NESTING_MAX, NESTING_MAX + 1)),
]  # fmt: skip


class Level(enum.IntEnum):
    LOW = 1


def draw_float(rng: random.Random) -> float:
    return rng.choice((1, -1)) * rng.choice(
        (
            struct.unpack("d", rng.randbytes(8))[0],
            rng.random() * 10.0 ** rng.randrange(-6, 18),
            round(rng.random() * 1000, 2),
            rng.getrandbits(53) / 2 ** rng.randrange(1, 12),  # often halfway between two shortest decimals
            math.nextafter(10.0 ** rng.randrange(-6, 18), rng.choice((0, math.inf))),
            rng.choice((2.0, 10.0)) ** rng.randrange(-20, 60),
            0.0,
        )
    )


def draw_integer(rng: random.Random) -> int:
    near_a_limit = rng.choice((2**53, 2**63, 2**64, 10**19, 10**20)) + rng.randrange(-2, 3)
    return rng.choice((1, -1)) * rng.choice((near_a_limit, rng.getrandbits(rng.choice((8, 64, 65, 66, 67, 300)))))


def draw_text(rng: random.Random) -> str:
    return "".join(rng.choices(CHARACTERS, k=rng.choice((0, 1, 3, 20))))


def draw_odd(rng: random.Random) -> Any:
    deep: list[Any] = []
    for _ in range(NESTING_MAX - rng.randrange(4)):
        deep = [deep]
    odd = (math.nan, math.inf, "\ud800", {"\udfff": 1}, {1: 1}, (1,), {1}, b"", RawJson("1"), Level.LOW, 10**4300)
    return rng.choice((*odd, OrderedDict(a=1), deep, deep))


def draw_value(rng: random.Random, depth: int = 0) -> Any:
    if depth < 3 and rng.random() < 0.4:
        elements = [draw_value(rng, depth + 1) for _ in range(rng.randrange(4))]
        return elements if rng.random() < 0.5 else {draw_text(rng): element for element in elements}
    draws = (draw_float, draw_integer, draw_text, lambda rng: rng.choice((None, True, False)), draw_odd)
    return rng.choices(draws, (8, 6, 6, 2, 1))[0](rng)


def draw_json(rng: random.Random) -> bytes:
    """Return JSON text, which may have a rare form or one wrong byte."""
    digits = "".join(rng.choices("0123456789", k=rng.choice((1, 17, 19, 20, 40))))
    number = f"{draw_integer(rng)}{rng.choice(('', f'.{digits}'))}e{rng.randrange(-350, 310)}"
    members = {draw_text(rng): [draw_float(rng), draw_integer(rng), draw_text(rng)] for _ in range(2)}
    text = json.dumps(members, ensure_ascii=rng.random() < 0.5, indent=rng.choice((None, 1)))
    raw = rng.choice((number.encode(), text.encode(), b"[%b]" % rng.choice(FRAGMENTS)))
    at = rng.randrange(len(raw))
    return raw if rng.random() < 0.7 else raw[:at] + bytes([rng.choice(b'",:\\[]{}-.e0 \0\xff')]) + raw[at + 1 :]


def outcome(function: Callable[[Any], Any], argument: Any) -> str:
    """Describe a result or an error. Unlike `==`, the text tells 1 from 1.0, 0.0 from -0.0, and orders of members."""
    try:
        return repr(function(argument))
    except KvError as error:
        return f"{type(error).__name__}: {error}"


def compare(function: Callable[[Any], Any], arguments: list[Any]) -> None:
    fast = [outcome(function, argument) for argument in arguments]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(content, "fast_json", DECLINING)  # `content` is never compiled
        assert fast == [outcome(function, argument) for argument in arguments]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("seed", range(10))
def test_the_stored_bytes_and_the_refusals_are_those_of_the_standard_library(seed: int) -> None:
    rng = random.Random(seed)
    values = [draw_value(rng) for _ in range(CASES)]
    compare(content.encode, values)
    assert CASES / 2 < sum(bool(fast_json.encode(value)) for value in values) < CASES


@pytest.mark.sampled(1)
@pytest.mark.parametrize("seed", range(10))
def test_the_decoded_values_and_the_valid_texts_are_those_of_the_standard_library(seed: int) -> None:
    rng = random.Random(seed)
    texts = [*FRAGMENTS, *(draw_json(rng) for _ in range(CASES))]
    compare(lambda raw: content.decode(b"\1" + raw), texts)
    compare(content.checked_json, texts)
    compare(lambda raw: content.encode(RawJson(raw.decode(errors="surrogateescape"))), texts)
    compare(lambda raw: content.raw_json_at(raw.decode(errors="replace"), 0), texts)
    assert CASES / 3 < sum(map(fast_json.is_storable, texts)) < CASES
