"""Typed values: conversion between instances of a model class and the plain JSON that is stored.

msgspec converts dataclasses, attrs classes, `TypedDict`s, its own structs and containers of these. A pydantic model is
recognized by its methods, so that pydantic need not be installed.
"""

from __future__ import annotations

from typing import Any

import msgspec

from kvclient import content as contents
from kvclient.errors import InvalidRequest, KvError
from kvclient.item import Item, TypedItem


def _to_plain(value: Any) -> Any:
    if not hasattr(value, "model_dump"):
        raise TypeError(f"cannot serialize type {type(value).__name__}")
    return value.model_dump(mode="json", by_alias=True, round_trip=True)


def _from_plain(kind: type, plain: Any) -> Any:
    validate = getattr(kind, "model_validate_json", None)
    if validate is None:
        raise TypeError(f"{kind.__name__} is not a dataclass, attrs class, TypedDict, msgspec struct or pydantic model")
    return validate(msgspec.json.encode(plain))  # pydantic's strict mode parses dates and the like only from JSON


class Model:
    """The converter for one model class."""

    def __init__(self, kind: Any) -> None:
        """Raise InvalidRequest if `kind` is not a type that msgspec supports."""
        self.name: str = kind.__name__ if isinstance(kind, type) else repr(kind)
        try:
            info = msgspec.inspect.type_info(kind)
            self._decoder = msgspec.json.Decoder(kind, dec_hook=_from_plain)
        except (TypeError, NameError) as error:
            raise InvalidRequest(f"cannot use {self.name:.80} as a model: {error}") from error
        if isinstance(info, msgspec.inspect.CustomType) and not hasattr(kind, "model_validate_json"):
            raise InvalidRequest(
                f"model must be a dataclass, attrs class, TypedDict, msgspec struct or pydantic model, not {kind!r:.80}"
            )
        self._encoder = msgspec.json.Encoder(enc_hook=_to_plain)

    def to_json(self, value: Any) -> contents.RawJson:
        """Return the JSON text of `value`. Raises InvalidRequest unless it can be read back as the model."""
        try:
            raw = self._encoder.encode(value)
            self._decoder.decode(raw)
        except (TypeError, ValueError, RecursionError, msgspec.MsgspecError) as error:
            raise InvalidRequest(f"the value is not a valid {self.name}: {error}") from error
        return contents.RawJson(raw.decode())

    def from_json(self, key: str, raw: bytes) -> Any:
        """Return the instance that the JSON text `raw` of `key` describes. Raises KvError."""
        try:
            return self._decoder.decode(raw)
        except (RecursionError, msgspec.MsgspecError) as error:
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
