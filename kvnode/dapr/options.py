"""Validation of request options (consistency, concurrency, ETag, TTL) and keys, and the `Save` and `Delete` types.

An unknown option value is rejected, so that a request never gets a weaker guarantee than it asked for.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from typing import Literal, NamedTuple

from kvclient import Concurrency, Consistency, InvalidRequest, RawJson, Ttl
from kvclient.internal import key_bytes
from kvclient.wire.integers import INTEGER_MAX, INTEGER_MIN
from kvclient.wire.values import KEY_BYTES_MAX
from kvnode.dapr import errors
from kvnode.dapr.errors import Call, Kind
from kvnode.dapr.field_names import SESSION_NAME, SIBLINGS_NAME, TTL_NAME, edit_distance
from kvnode.dapr.settings import SEPARATOR

ITEMS_MAX = 16_384
"""Maximum number of items in one bulk call.

The limit is needed because parsing very many small items would delay other requests. Also, a failed item takes far more
space in the response than in the request.
"""
TTL_S_MAX = 2**31 - 1
JSON_TYPE = "application/json"

_CONSISTENCIES: dict[str, Consistency] = {
    "eventual": "eventual", "strong": "strong", "quorum": "quorum", "session": "session",
}  # fmt: skip
_CONCURRENCIES: dict[str, Concurrency] = {"first-write": "first-write", "last-write": "last-write"}
_INTEGER = re.compile(r"[+-]?[0-9]{1,20}", re.ASCII)
BOUNDS = ("least", "min", "max")
"""The request metadata names that set limits on the result of an increment. `least` is another name for `min`."""
_SYNONYMS = {
    "add": ("inc", "incr", "incrby", "increment", "dec", "decr", "decrby", "decrement", "subtract"),
    "remove": ("rem", "srem"),
}
"""For each value of the metadata `operation`, the words that callers may send in its place."""
_STRINGS_START = re.compile(r'\s*\[\s*["\]]')


class Save(NamedTuple):
    """A request to write one value."""

    key: str
    value: bytes | RawJson
    etag: str = ""
    """Write only if this is the key's current ETag, regardless of `concurrency`. "" means no condition."""
    concurrency: Concurrency | None = None
    """The concurrency mode. With "first-write" and no ETag, the value is written only if the key does not exist."""
    consistency: Consistency | None = None
    ttl: Ttl | None = None
    """The value's time to live. None means the store's default."""
    amount: int | list[str] | None = None
    """The operand of an add or a remove, or None if the request simply replaces the value (R72, R84).

    A number is added to the stored integer. A list holds elements to add to the stored set, or to remove from it.
    """
    least: int | None = None
    """The lowest sum that an add may result in. `most` is the highest."""
    removes: bool = False
    """Whether the elements in `amount` are to be removed from the stored set, rather than added to it."""
    most: int | None = None


class Delete(NamedTuple):
    """A request to delete one key."""

    key: str
    etag: str = ""
    concurrency: Concurrency | None = None
    consistency: Consistency | None = None


Operation = Save | Delete


def parse_consistency(*values: str | None) -> Consistency | None:
    """Return the first non-empty consistency value, or None. Raises StateError if any of the values is unknown."""
    chosen: Consistency | None = None
    for value in values:
        if value:
            if value not in _CONSISTENCIES:
                raise errors.malformed(f"consistency must be one of {', '.join(_CONSISTENCIES)}, not {value!r:.80}")
            chosen = chosen or _CONSISTENCIES[value]
    return chosen


def metadata_consistency(metadata: Mapping[str, str]) -> str | None:
    """Return the consistency that `metadata` specifies. A session token implies "session"."""
    return metadata.get("consistency") or ("session" if SESSION_NAME in metadata else None)


def get_session_token(metadata: Mapping[str, str], consistency: str = "") -> str | None:
    """Return the request's session token, "" if it starts a new session, or None if it uses no session."""
    is_new = (consistency or metadata.get("consistency")) == "session"
    return metadata.get(SESSION_NAME, "" if is_new else None)


def parse_concurrency(*values: str | None) -> Concurrency | None:
    """Return the first non-empty concurrency value, or None. Raises StateError if any of the values is unknown."""
    chosen: Concurrency | None = None
    for value in values:
        if value:
            if value not in _CONCURRENCIES:
                raise errors.malformed(f"concurrency must be 'first-write' or 'last-write', not {value!r:.80}")
            chosen = chosen or _CONCURRENCIES[value]
    return chosen


def parse_ttl(metadata: Mapping[str, str], call: Call, store: str, key: str) -> float | Literal["never"] | None:
    """Return the TTL that `metadata` specifies, or None if it has none. Raises StateError if it is invalid.

    -1, 0 and "" all mean "never", even if the store has a default TTL.
    """
    text = metadata.get(TTL_NAME)
    if text is None:
        return None
    if text == "":
        return "never"
    seconds = int(text) if _INTEGER.fullmatch(text) else -2
    if not -1 <= seconds <= TTL_S_MAX:
        detail = (
            f"incorrect value for metadata '{TTL_NAME}': it must be an integer number of seconds from -1 (never) to"
            f" {TTL_S_MAX}, not {text!r:.80}"
        )
        raise errors.make_error(Kind.FAILED, call, store, key, detail)
    return float(seconds) if seconds > 0 else "never"


def wants_siblings(metadata: Mapping[str, str]) -> bool:
    """Return whether a read's metadata asks for all concurrent values (siblings) of the key.

    The `siblings` entry must be exactly "true". Any other value is ignored, because a program may use that name for its
    own purposes.
    """
    return metadata.get(SIBLINGS_NAME) == "true"


def with_operation(save: Save, metadata: Mapping[str, str]) -> Save:
    """Convert `save` to an add or a remove if `metadata["operation"]` is "add" or "remove", and return the result.

    An add applies to an integer or a set, and a remove applies to a set. Raises StateError if either is invalid.

    `save` is returned unchanged if `operation` has another value, or if the value to save is a JSON object. The reason
    is that programs also use the metadata name `operation` for their own purposes. A near miss such as "incr" is
    refused, though, if the value looks like its operand.
    """
    operation = metadata.get("operation", "")
    if not operation:
        return save
    if operation != "add" and _INTEGER.fullmatch(metadata.get("least", "")):
        raise errors.malformed(f"metadata.operation must be 'add' if metadata.least is set, not {operation!r:.80}")
    operand = save.value if isinstance(save.value, str) else save.value.decode(errors="replace")
    if operation not in ("add", "remove"):
        _refuse_misspelled(operation, operand)
        return save
    if operand.lstrip().startswith("{"):
        return save
    if save.etag or save.concurrency == "first-write":
        raise errors.malformed("an add or remove cannot use an ETag or first-write: use metadata.min to bound a sum")
    if operation == "remove" or operand.lstrip().startswith("["):
        _refuse_bounds(metadata)
        return save._replace(amount=_elements(operand), removes=operation == "remove")
    bounds = {name: _integer(f"metadata.{name}", metadata[name]) for name in BOUNDS if metadata.get(name)}
    most = bounds.pop("max", None)
    least = max(bounds.values(), default=None)  # the stricter of `least` and `min`
    if least is not None and most is not None and least > most:
        raise errors.malformed(f"the min of an add ({least}) must not be greater than its max ({most})")
    return save._replace(amount=_integer("value", operand), least=least, most=most)


def _refuse_bounds(metadata: Mapping[str, str]) -> None:
    for name in BOUNDS:
        if _INTEGER.fullmatch(metadata.get(name, "")):
            raise errors.malformed(f"metadata.{name} bounds a sum, and has no effect on a list or set: remove it")


def _refuse_misspelled(operation: str, value: str) -> None:
    """Raise StateError if a save seems to be an add or a remove, because its operand would replace the stored value."""
    if not (_INTEGER.fullmatch(value.strip()) or _STRINGS_START.match(value)):
        return
    word = operation.strip().lower()
    for meant, synonyms in _SYNONYMS.items():
        if word in synonyms or (len(word) <= len(meant) + 1 and edit_distance(word, meant) <= 1):
            raise errors.malformed(
                f"metadata.operation is {operation!r:.80}, so the save would overwrite the key: write {meant!r}, or"
                " give your own metadata another name"
            )


def _elements(text: str) -> list[str]:
    try:
        elements = json.loads(text)
    except ValueError:
        elements = None
    if not isinstance(elements, list) or not all(isinstance(element, str) for element in elements):
        raise errors.malformed(f"the value of a set add or remove must be a JSON array of strings, not {text!r:.80}")
    return elements


def _integer(name: str, text: str) -> int:
    number = int(text) if _INTEGER.fullmatch(text) else INTEGER_MAX + 1
    if not INTEGER_MIN <= number <= INTEGER_MAX:
        raise errors.malformed(f"the {name} of an add must be a 64-bit integer, not {text!r:.80}")
    return number


def parse_value(data: bytes, content_type: str) -> bytes | RawJson:
    """Return `data` as RawJson if the content type is JSON, and otherwise unchanged.

    Raises StateError if JSON data is not UTF-8. The JSON syntax is validated later, when the value is stored.
    """
    if content_type.partition(";")[0].strip().lower() != JSON_TYPE:
        return data
    try:
        return RawJson(data.decode())
    except UnicodeDecodeError as error:
        raise errors.malformed(f"a value of content type {JSON_TYPE} is not UTF-8: {error}") from error


def check_count(items: int) -> None:
    """Raise StateError if a call has too many items."""
    if items > ITEMS_MAX:
        raise errors.malformed(
            f"the request has {items} items, but the limit is {ITEMS_MAX} items: send several requests"
        )


def check_key(store: str, prefix: str, key: str, *, has_prefix: bool = False) -> str:
    """Validate `key` and return it with `prefix` prepended. Raises StateError if it is invalid.

    `has_prefix` means that a sidecar has already prefixed the key, so it may contain `||`.
    """
    if not key:
        raise errors.malformed('"key" is a required field')
    if not has_prefix and SEPARATOR in key:
        raise errors.illegal_key(store, key)
    full_key = prefix + key
    if not full_key.isascii() or len(full_key) > KEY_BYTES_MAX:
        try:
            key_bytes(key)
        except InvalidRequest as error:
            raise errors.malformed(str(error)) from error
        if len(full_key.encode()) > KEY_BYTES_MAX:
            limit = KEY_BYTES_MAX - len(prefix.encode())
            raise errors.malformed(f"key too long: this store allows at most {limit} bytes of UTF-8: {key!r:.80}")
    return full_key


class RequestOptions(NamedTuple):
    """The consistency, concurrency and metadata that an HTTP request sets in its query string and headers.

    Each item of the request can set them too. The first of these sources that sets an option wins: the query string,
    the item's `options`, the headers (as used in Dapr's old how-to guide), and the metadata. Metadata in the query
    string overrides the item's metadata.
    """

    consistency: str = ""
    concurrency: str = ""
    header_consistency: str = ""
    header_concurrency: str = ""
    metadata: Mapping[str, str] = {}

    def merge_metadata(self, metadata: Mapping[str, str]) -> Mapping[str, str]:
        """Merge an item's metadata with the request's. The request's values take precedence."""
        return {**metadata, **self.metadata} if self.metadata else metadata

    def get_consistency(self, metadata: Mapping[str, str], option: str = "") -> Consistency | None:
        """Return the consistency level for one item of the request, or None if none is specified.

        The sources, in order of precedence, are the query string, the item's own `option`, the header and the item's
        `metadata`. Raises StateError if any of them is invalid.
        """
        return parse_consistency(self.consistency, option, self.header_consistency, metadata_consistency(metadata))

    def get_concurrency(self, metadata: Mapping[str, str], option: str = "") -> Concurrency | None:
        """Return the concurrency mode ("first-write" or "last-write") for one item, or None if none is specified.

        The sources, in order of precedence, are the query string, the item's own `option`, the header and the item's
        `metadata`. Raises StateError if any of them is invalid.
        """
        return parse_concurrency(self.concurrency, option, self.header_concurrency, metadata.get("concurrency"))
