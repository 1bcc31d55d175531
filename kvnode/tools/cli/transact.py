"""`kvnode transact`: run an atomic multi-key transaction described in JSON Lines."""

from __future__ import annotations

from typing import IO, TYPE_CHECKING, Any

import click

from kvclient import InvalidRequest
from kvnode.tools.admin import output
from kvnode.tools.admin.advice import warn_if_unknown_store
from kvnode.tools.cli.base import command
from kvnode.tools.cli.item_output import etag_text, key_text
from kvnode.tools.cli.options import ClusterOptions, json_option, store_options

if TYPE_CHECKING:
    from kvclient import Item, Kv
    from kvclient.internal import Operation

INPUT_BYTES_MAX = 48 << 20
"""Maximum size of the input: enough for the largest transaction that any cluster allows (32 MiB) in base64."""


@command(short_help="Change several keys atomically.")
@click.argument("file", type=click.File("rb"), default="-")
@store_options
@json_option
def transact(file: IO[bytes], cluster: ClusterOptions, as_json: bool) -> None:
    """Apply the operations in FILE (JSON Lines; default: stdin) atomically: all of them or none.

    \b
    {"key": "ada", "value": 90, "etag": "..."}   write if the ETag matches
    {"key": "new", "value": 1, "create": true}   write if the key is absent;
                                                 may have "ttl": SECONDS
    {"key": "old", "delete": true}               delete; may have "etag"
    {"key": "cy", "check": true, "etag": "..."}  require this ETag;
                                                 without "etag", require absence

    Use "base64" instead of "value" for bytes. A line with a "store" field goes to that store; other lines go to
    --store. Lines for the same key are applied in order. The limit is 4,096 lines and 48 MiB.

    Prints each changed key with its new ETag, or "deleted". If a check fails, nothing is applied and the exit code is
    3.
    """
    from kvnode.tools.admin.evictions import noting_evictions

    lines = read_lines(file)

    async def work(kv: Kv) -> dict[Any, Item | None]:
        await warn_if_unknown_store(kv, cluster.store, writes=True)
        operations = parse_operations(lines, kv.value_bytes_max)
        async with noting_evictions(kv, {key[0] if isinstance(key, tuple) else cluster.store for key in operations}):
            return await kv.store(cluster.store).transact(operations)

    results = cluster.run(work)
    for key, item in results.items():
        store, name = key if isinstance(key, tuple) else (cluster.store, key)
        if as_json:
            output.echo(output.as_json({"store": store, "key": name, "etag": item and item.etag}))
        else:
            output.echo(f"{key_text(name)}\t{etag_text(item.etag) if item else 'deleted'}")


def read_lines(file: IO[bytes]) -> list[tuple[int, bytes]]:
    """Return the non-blank input lines with their numbers.

    Raises InvalidRequest if the input is empty, is a JSON array, or is larger than any transaction can be.
    """
    from kvclient.internal import OPERATIONS_MAX
    from kvnode.tools.bulk.importing import streams

    lines = []
    size = 0
    for number, raw in streams.lines(streams.open_text(file).stream, INPUT_BYTES_MAX):
        lines.append((number, raw))
        size += len(raw)
        if len(lines) > OPERATIONS_MAX or size > INPUT_BYTES_MAX:
            raise InvalidRequest(
                f"line {number}: a transaction has at most {OPERATIONS_MAX:,} operations in {INPUT_BYTES_MAX:,} bytes"
                " of input; nothing was applied. Use `kvnode import` for more"
            )
    if lines and lines[0][1].lstrip().startswith(b"["):
        raise InvalidRequest("the input is a JSON array; put each operation on its own line, as `jq -c '.[]'` does")
    if not lines:
        raise InvalidRequest("the input has no operations; see `kvnode transact --help`")
    return lines


def parse_operations(lines: list[tuple[int, bytes]], value_bytes_max: int) -> dict[Any, list[Operation]]:
    """Parse numbered lines into the operations of each key. Raises InvalidRequest."""
    from kvnode.tools.bulk.importing.json_stream import check_line_size, entry_bytes_max

    if (size := sum(len(raw) for _, raw in lines)) > entry_bytes_max(value_bytes_max):
        raise InvalidRequest(f"a transaction of {size:,} bytes exceeds the limit of {value_bytes_max:,}; split it up")
    steps: dict[Any, list[Operation]] = {}
    for number, raw in lines:
        try:
            check_line_size(raw, value_bytes_max)
            key, operation = parse_operation(raw)
        except InvalidRequest as error:
            raise InvalidRequest(f"line {number}: {error}; nothing was applied") from error
        steps.setdefault(key, []).append(operation)
    return steps


def parse_operation(raw: bytes) -> tuple[str | tuple[str, str], Operation]:
    """Parse one line of a transaction, and return a tuple of its key and its operation. Raises InvalidRequest.

    If the line names a store, the key is returned as a pair (store, key).
    """
    from kvclient import Check, Delete, Put
    from kvnode.tools.bulk import jsonl

    fields, text = jsonl.parse_fields(raw)
    key, store, etag = (fields.pop(name, None) for name in ("key", "store", "etag"))
    if isinstance(key, str) and isinstance(store, str | None):
        address = key if store is None else (store, key)
        if fields == {"delete": True}:
            return address, Delete(etag)
        if fields == {"check": True}:
            return address, Check(etag)
        create = fields.pop("create", None)
        ttl = fields.pop("ttl", None)
        if len(fields) == 1 and not fields.keys().isdisjoint(jsonl.CONTENTS) and isinstance(create, bool | None):
            return address, Put(jsonl.parse_content(fields, text), etag, create, ttl)
    raise InvalidRequest(
        'a line must have "key" and one of "value" (or "json", "base64"), "delete": true and "check": true; it may have'
        ' "store" and "etag", with a value also "create": true and "ttl", and nothing else'
    )
