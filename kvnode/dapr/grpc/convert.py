"""Conversion between Dapr's protobuf messages and the types in `options` and `state`, for both gRPC services.

An unknown enum number is rejected, not ignored.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from kvclient import Concurrency, Consistency
from kvnode.dapr import errors, field_names, options
from kvnode.dapr.errors import Call
from kvnode.dapr.options import Delete, Save
from kvnode.dapr.state import Entry

_CONSISTENCIES = {0: "", 1: "eventual", 2: "strong"}
_CONCURRENCIES = {0: "", 1: "first-write", 2: "last-write"}


def get_metadata(message: Any) -> Mapping[str, str]:
    """Return the metadata of a request. Raises StateError if a name looks like a misspelled or misplaced option."""
    metadata: Mapping[str, str] = message.metadata
    field_names.check(field_names.METADATA, metadata)
    return metadata


def parse_consistency(request: Any, default: str = "") -> Consistency | None:
    """Return the consistency that a read request specifies, or `default`. Raises StateError if it is invalid."""
    name = _enum_name(_CONSISTENCIES, "consistency", request.consistency)
    return options.parse_consistency(name, options.metadata_consistency(get_metadata(request)), default)


def parse_save(
    item: Any, call: Call, store: str, *, content_type: str = "", consistency: str = "", is_encrypted: bool = False
) -> Save:
    """Convert a StateItem or a SetRequest to a `Save`. Raises StateError if it is invalid.

    `content_type` and `consistency` are the defaults for an item that does not specify them. With `is_encrypted`, the
    content type is ignored, because it describes the plaintext and not the value to store.
    """
    metadata = get_metadata(item)
    value = options.parse_value(item.value, "" if is_encrypted else metadata.get("contentType", "") or content_type)
    write_options = _parse_options(item, metadata, consistency)
    save = Save(item.key, value, item.etag.value, *write_options, options.parse_ttl(metadata, call, store, item.key))
    return options.with_operation(save, metadata)


def parse_delete(item: Any, *, consistency: str = "") -> Delete:
    """Convert a StateItem, DeleteStateRequest or DeleteRequest to a `Delete`. Raises StateError if it is invalid."""
    return Delete(item.key, item.etag.value, *_parse_options(item, get_metadata(item), consistency))


def make_metadata(entry: Entry | None, session: str = "") -> dict[str, str]:
    """Return the metadata of a read response: the value's expiry time and the session token, if there are any."""
    metadata = {"ttlExpireTime": entry.expires} if entry and entry.expires else {}
    return metadata | ({field_names.SESSION_NAME: session} if session else {})


def _parse_options(
    item: Any, metadata: Mapping[str, str], consistency: str
) -> tuple[Concurrency | None, Consistency | None]:
    concurrency_name = _enum_name(_CONCURRENCIES, "concurrency", item.options.concurrency)
    concurrency = options.parse_concurrency(concurrency_name, metadata.get("concurrency"))
    consistency_name = _enum_name(_CONSISTENCIES, "consistency", item.options.consistency)
    return concurrency, options.parse_consistency(consistency_name, options.metadata_consistency(metadata), consistency)


def _enum_name(names: Mapping[int, str], what: str, number: int) -> str:
    name = names.get(number)
    if name is None:
        raise errors.malformed(
            f"invalid {what} {number}: use one of {', '.join(f'{n} {w}' for n, w in names.items() if w)}"
        )
    return name
