"""A fuzzer that produces well-typed wire messages with values that no correct sender would use.

Purely random values fail the first validation check. Most messages are therefore mutations of a valid message, with one
or two fields set to extreme values, including fields nested inside packed bytes.
"""

from __future__ import annotations

import random
from collections import defaultdict
from contextlib import suppress
from functools import cache
from typing import Any

import msgpack  # type: ignore[import-untyped]
from msgspec import inspect
from msgspec.structs import replace

from kvnode.server import messages as m

NUMBERS = (-(1 << 63), -1, *range(8), *((1 << bits) - less for bits in (8, 16, 31, 32, 48, 63) for less in (0, 1)))
NUMBERS += ((1 << 64) - 1,)
TEXTS = ("", "\0", "default", "default\0k", "n2", "\U0010ffff", "\x1b[2J\n", "%s{0}", "x" * 70_000)
SIZES = (0, 1, 2, 8, 28, 44, 45, 60, 61, 62, 1200)
"""Byte lengths to try. They include the sizes of series ids, ballots, versions, timestamps, bodies and entries."""
UNTYPED_VALUES: tuple[Any, ...] = (
    None,
    True,
    -1,
    (1 << 64) - 1,
    0.5,
    float("nan"),
    "x",
    b"x",
    [],
    [[]],
    {},
    {"": None},
)
"""Values of assorted types, for fields whose type the message definitions leave open."""


@cache
def _get_fields(kind: type[m.Message]) -> dict[str, inspect.Type]:
    described = inspect.type_info(kind)
    assert isinstance(described, inspect.StructType)
    return {field.name: field.type for field in described.fields}


class Fuzzer:
    """Generates and mutates messages, deterministically for a given seed."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self._seen: dict[tuple[str, type], list[Any]] = defaultdict(list)

    def learn(self, message: m.Message) -> None:
        """Record the field values of a valid message, for reuse in generated fields of the same name."""
        for name, shape in _get_fields(type(message)).items():
            if isinstance(shape, inspect.IntType | inspect.BytesType | inspect.StrType):
                self._seen[name, type(shape)].append(getattr(message, name))

    def generate(self, kind: type[m.Message]) -> Any:
        """Return a message of type `kind`, built from recently recorded values and extreme ones."""
        values = {}
        for name, shape in _get_fields(kind).items():
            seen = self._seen[name, type(shape)][-20:]
            values[name] = self.rng.choice(seen) if seen and self.rng.random() < 0.8 else self._extreme(shape)
        return kind(**values)

    def mutate(self, message: Any) -> Any:
        """Return a message with one or two fields changed."""
        shapes = _get_fields(type(message))
        for name in self.rng.choices(list(shapes), k=self.rng.choice((1, 1, 2))):
            is_restricted = (
                isinstance(shapes[name], inspect.LiteralType | inspect.BoolType)
                or getattr(shapes[name], "ge", None) is not None
            )
            is_new = is_restricted or self.rng.random() < 0.2
            value = self._extreme(shapes[name]) if is_new else self._near(getattr(message, name))
            message = replace(message, **{name: value})
        return message

    def _extreme(self, shape: inspect.Type) -> Any:
        rng = self.rng
        value: Any = {}
        match shape:
            case inspect.IntType():
                value = rng.choice([number for number in NUMBERS if shape.ge is None or number >= shape.ge])
            case inspect.BoolType():
                value = rng.random() < 0.5
            case inspect.StrType():
                value = rng.choice(TEXTS)
            case inspect.BytesType():
                value = self._filling(rng.choice(SIZES))
            case inspect.NoneType():
                value = None
            case inspect.LiteralType():
                value = rng.choice(shape.values)
            case inspect.ListType():
                value = [self._extreme(shape.item_type) for _ in range(rng.choice((0, 1, 2, 5, 100)))]
            case inspect.TupleType():
                value = tuple(map(self._extreme, shape.item_types))
            case inspect.UnionType():
                value = self._extreme(rng.choice(shape.types))
            case inspect.StructType():
                value = self.generate(shape.cls)  # type: ignore[arg-type]
        return value

    def _near(self, value: Any, *, is_typed: bool = True) -> Any:
        """Return `value` with one part changed. Unless `is_typed`, the part may also change its type."""
        rng = self.rng
        match value:
            case _ if not is_typed and rng.random() < 0.25:
                value = rng.choice(UNTYPED_VALUES)
            case m.Message():
                value = self.mutate(value)
            case int():
                value = rng.choice((*NUMBERS, value ^ 1, value // 2))
            case str():
                value = rng.choice(TEXTS)
            case bytes():
                value = self._near_bytes(value)
            case [_, *_]:
                at = rng.randrange(len(value))
                value = [*value[:at], self._near(value[at], is_typed=is_typed), *value[at + 1 :]]
            case dict() if value:
                name = rng.choice(list(value))
                value = {**value, name: self._near(value[name], is_typed=False)}
        return value

    def _near_bytes(self, value: bytes) -> bytes:
        rng = self.rng
        for start in (0, 1, 61, 62):  # msgpack on its own, or as the payload of a content, a body or an entry.
            with suppress(ValueError, TypeError):
                if isinstance(inner := msgpack.unpackb(value[start:]), list | dict) and rng.random() < 0.7:
                    return value[:start] + bytes(msgpack.packb(self._near(inner, is_typed=False)))
        at = rng.randint(0, len(value))
        at -= at % rng.choice((1, 4))
        patched = value[:at] + (filling := self._filling(rng.choice((1, 4, 8, 28)))) + value[at + len(filling) :]
        return patched[: rng.choice((at, len(patched), len(value), len(value)))]

    def _filling(self, size: int) -> bytes:
        return self.rng.choice((bytes(size), b"\xff" * size, self.rng.randbytes(size)))
