"""Typed values: conversion between instances of a model class and the plain JSON that is stored.

msgspec converts dataclasses, attrs classes, `TypedDict`s, its own structs and containers of these. A pydantic model is
recognized by its methods, so that pydantic need not be installed. A union of pydantic models is decoded by pydantic,
because msgspec cannot tell its members apart.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import date
from importlib import import_module
from typing import Any, Final, cast, get_args

import msgspec

from kvclient import content as contents
from kvclient.errors import InvalidRequest, KvError
from kvclient.item import Item, TypedItem
from kvclient.model_changes import MASK, Change, changes, is_equal
from kvclient.model_fields import CannotCarry, carry_over
from kvclient.wire.builtin_types import to_builtin

Parse = Callable[[bytes], Any]
_MASK_BYTES: Final = MASK.encode()


def _to_plain(value: Any) -> Any:
    if not hasattr(value, "model_dump"):
        # msgspec rejects subclasses, such as the dates of freezegun and pandas.
        return value.isoformat() if isinstance(value, date) else to_builtin(value)
    return value.model_dump(mode="json", by_alias=True, round_trip=True)


def _from_plain(kind: type, plain: Any) -> Any:
    validate = getattr(kind, "model_validate_json", None)
    if validate is None:
        raise TypeError(f"{kind.__name__} is not a dataclass, attrs class, TypedDict, msgspec struct or pydantic model")
    return validate(msgspec.json.encode(plain))  # pydantic's strict mode parses dates and the like only from JSON


def _has_pydantic_model(kind: Any) -> bool:
    kind = getattr(kind, "__value__", kind)  # the alias of a `type` statement
    return hasattr(kind, "model_validate_json") or any(map(_has_pydantic_model, get_args(kind)))


def _are_unrelated_models(written: Any, read: Any) -> bool:
    return hasattr(written, "model_dump") and hasattr(read, "model_dump") and not isinstance(written, type(read))


class Model:
    """The converter for one model class."""

    def __init__(self, kind: Any) -> None:
        """Create a converter for the model `kind`. Raises InvalidRequest unless msgspec or pydantic supports it."""
        self.name: str = kind.__name__ if isinstance(kind, type) else repr(kind)
        self._encoder = msgspec.json.Encoder(enc_hook=_to_plain)
        self._is_read_by_pydantic = False
        try:
            self._parse = self._parser(kind)
        except (TypeError, NameError, RuntimeError) as error:
            raise InvalidRequest(f"cannot use {self.name:.80} as a model: {error}") from error

    def _parser(self, kind: Any) -> Parse:
        try:
            info = msgspec.inspect.type_info(kind)
            parse: Parse = msgspec.json.Decoder(kind, dec_hook=_from_plain).decode
        except TypeError:
            if not _has_pydantic_model(kind):
                raise
            self._is_read_by_pydantic = True
            return cast(Parse, import_module("pydantic").TypeAdapter(kind).validate_json)
        if isinstance(info, msgspec.inspect.CustomType) and not hasattr(kind, "model_validate_json"):
            raise InvalidRequest(
                f"model must be a dataclass, attrs class, TypedDict, msgspec struct or pydantic model, not {kind!r:.80}"
            )
        return parse

    def to_json(self, value: Any) -> contents.RawJson:
        """Return the JSON text of `value`. Raises InvalidRequest unless that text reads back as the same value."""
        try:
            raw = self._encoder.encode(value)
            read = self._parse(raw)
            # Equality may ignore a field, so it is not trusted if the text could hide a secret or a number.
            is_intact = b"null" not in raw and _MASK_BYTES not in raw and is_equal(value, read)
            found = [] if is_intact else list(changes(value, read))
        except (TypeError, ValueError, RecursionError, msgspec.MsgspecError) as error:
            raise InvalidRequest(f"the value is not a valid {self.name}: {error}") from error
        if found:
            # An object's own change comes before those of its fields, which say more precisely what is lost.
            change = next((each for each in found if each.is_masked_secret or each.is_lost_number), found[0])
            raise InvalidRequest(f"cannot store this {self.name}: {change.path:.200} {self._describe(change)}")
        return contents.RawJson(raw.decode())

    def _describe(self, change: Change) -> str:
        """Return what JSON would do to a part of a value, and the remedy."""
        written = change.written
        if change.is_masked_secret:
            return f'is a secret, which would be stored as "{MASK}": give the field a serializer, or make it a str'
        if change.is_lost_number:
            return f"is {written}, which JSON would store as null: use a finite number, None or a string"
        if self._is_read_by_pydantic and _are_unrelated_models(written, change.read):
            return (
                f"would be read back as {type(change.read).__name__} instead of {type(written).__name__}: give each"
                " model of the union a Literal field with a value of its own"
            )
        return (
            f"(of type {type(written).__name__}) would not be read back unchanged: write exactly the types that the"
            " model declares, or declare the others in it"
        )

    def with_unknown_fields(self, stored: bytes, made: bytes) -> bytes:
        """Return the JSON text `made`, which replaces `stored`, with the fields of that text that the model ignores.

        Raises InvalidRequest if such a field has no certain place in `made`.
        """
        try:
            before = self._parse(stored)
            known = self._encoder.encode(before)
        except TypeError, ValueError, RecursionError, msgspec.MsgspecError:
            return made  # the caller cannot have derived its value from one that the model rejects
        if known == stored:
            return made
        decode = msgspec.json.decode
        is_same_class = type(before) is type(self._parse(made))
        try:
            return msgspec.json.encode(
                carry_over(decode(stored), decode(known), decode(made), self._rewrite, is_same_class=is_same_class)
            )
        except CannotCarry as error:
            raise InvalidRequest(
                f"cannot store this {self.name}: it could lose the stored {error!s:.200}, which the model does not"
                " know, or give it to another object; declare that field in the model, or change the value through a"
                " store without model="
            ) from error

    def _rewrite(self, plain: Any) -> Any:
        """Return the decoded JSON that the model writes after it has read `plain`. Raises ValueError."""
        try:
            return msgspec.json.decode(self._encoder.encode(self._parse(msgspec.json.encode(plain))))
        except (TypeError, LookupError, msgspec.MsgspecError) as error:  # a validator may look up a missing field
            raise ValueError(str(error)) from error

    def keeps_fields(self, raw: bytes) -> bool:
        """Return whether the model accepts the JSON object `raw` without dropping any of its fields."""
        try:
            kept = msgspec.json.decode(self._encoder.encode(self._parse(raw)))
        except TypeError, ValueError, RecursionError, msgspec.MsgspecError:
            return False
        return isinstance(kept, dict) and kept.keys() >= msgspec.json.decode(raw).keys()

    def from_json(self, key: str, raw: bytes) -> Any:
        """Return the instance that the JSON text `raw` of `key` describes. Raises KvError."""
        try:
            return self._parse(raw)
        except (ValueError, RecursionError, msgspec.MsgspecError) as error:
            raise KvError(
                f"the value of {key!r:.80} is not a valid {self.name}: {error}; read it from a store without model="
            ) from error

    def typed(self, item: Item) -> Item:
        """Return `item` with a `value` that is an instance of the model."""
        return TypedItem(item, self._decode)

    def _decode(self, key: str, content: bytes) -> Any:
        if not contents.is_json(content):
            raise KvError(f"the value of {key!r:.80} is bytes, not a {self.name}: read it from a store without model=")
        return self.from_json(key, contents.payload(content))
