"""Typed values: conversion between instances of a model class and the plain JSON that is stored.

msgspec converts dataclasses, attrs classes, `TypedDict`s, its own structs and containers of these. A pydantic model is
recognized by its methods, so that pydantic need not be installed. A union of pydantic models is decoded by pydantic,
because msgspec cannot tell its members apart.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable
from datetime import date
from importlib import import_module
from typing import Any, Final, cast, get_args

import msgspec

from kvclient import content as contents
from kvclient.errors import InvalidRequest, KvError
from kvclient.item import Item, TypedItem
from kvclient.model_changes import MASK, Change, changes, is_equal
from kvclient.wire.builtin_types import to_builtin

Parse = Callable[[bytes], Any]
_MASK_BYTES: Final = MASK.encode()
_warned: Final[set[str]] = set()
"""The names of the models for which a warning about changed values has been issued, so that it is issued once."""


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
        self._full_name = repr(kind)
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
        """Return the JSON text of `value`. Raises InvalidRequest if that text cannot be read back as the model."""
        try:
            raw = self._encoder.encode(value)
            read = self._parse(raw)
            # Equality may ignore a field, so it is not trusted if the text could hide a secret or a number.
            is_intact = b"null" not in raw and _MASK_BYTES not in raw and is_equal(value, read)
            found = [] if is_intact else list(changes(value, read))
        except (TypeError, ValueError, RecursionError, msgspec.MsgspecError) as error:
            raise InvalidRequest(f"the value is not a valid {self.name}: {error}") from error
        for change in found:
            self._refuse_loss(change)
        if found and self._full_name not in _warned:
            _warned.add(self._full_name)
            warnings.warn(
                f"a store with model={self.name} does not read back what is written: {found[0].path:.200} (of type"
                f" {type(found[0].written).__name__}) is changed or dropped; write exactly the types that the model"
                " declares, or declare the others in it",
                stacklevel=1,  # a sync client's caller may be on another thread
            )
        return contents.RawJson(raw.decode())

    def _refuse_loss(self, change: Change) -> None:
        """Raise InvalidRequest if storing a value as JSON would lose important information.

        `change` is one difference between the value and what would be read back. It is refused if a secret is masked,
        an infinity becomes null, or an instance becomes another model of the same union.
        """
        written = change.written
        read = change.read
        if change.is_masked_secret:
            problem = f'is a secret, which would be stored as "{MASK}": give the field a serializer, or make it a str'
        elif change.is_lost_infinity:
            problem = f"is {written}, which JSON would store as null: use a finite number, None or a string"
        elif self._is_read_by_pydantic and _are_unrelated_models(written, read):
            problem = (
                f"would be read back as {type(read).__name__} instead of {type(written).__name__}: give each model"
                " of the union a Literal field with a value of its own"
            )
        else:
            return
        raise InvalidRequest(f"cannot store this {self.name}: {change.path:.200} {problem}")

    def keeps_fields(self, raw: bytes) -> bool:
        """Return whether the model accepts the JSON object `raw` without dropping any of its fields."""
        try:
            kept = msgspec.json.decode(self._encoder.encode(self._parse(raw)))
        except (TypeError, ValueError, RecursionError, msgspec.MsgspecError):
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
