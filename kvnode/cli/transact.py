"""`kvnode transact`: run an atomic multi-key transaction described in JSON Lines."""

from __future__ import annotations

from typing import IO, TYPE_CHECKING, Any

import click

from kvclient.errors import InvalidRequest
from kvnode.admin import output
from kvnode.cli.base import command
from kvnode.cli.options import ClusterOptions, json_option, store_options

if TYPE_CHECKING:
    from kvclient.transaction import Operation


@command(short_help="Change several keys atomically.")
@click.argument("file", type=click.File("rb"), default="-")
@store_options
@json_option
def transact(file: IO[bytes], cluster: ClusterOptions, as_json: bool) -> None:
    """Apply the operations in FILE (JSON Lines; default: stdin) atomically: all of them or none.

    \b
    {"key": "ada", "value": 90, "etag": "..."}   write if the ETag matches
    {"key": "new", "value": 1, "create": true}   write if the key is absent; may have "ttl": SECONDS
    {"key": "old", "delete": true}               delete; may have "etag"
    {"key": "cy", "check": true, "etag": "..."}  require this ETag; without "etag", require absence

    Use "base64" instead of "value" for bytes. A line with a "store" field goes to that store; other lines go to
    --store. Lines for the same key are applied in order. The limit is 4,096 lines.

    Prints each changed key with its new ETag, or "deleted". If a check fails, nothing is applied and the exit code is
    3.
    """
    steps: dict[Any, list[Operation]] = {}
    for number, raw in enumerate(file, 1):
        if raw.strip():
            try:
                key, operation = parse_operation(raw)
            except InvalidRequest as error:
                raise InvalidRequest(f"line {number}: {error}; nothing was applied") from error
            steps.setdefault(key, []).append(operation)
    if not steps:
        raise InvalidRequest("the input has no operations; see `kvnode transact --help`")
    for key, item in cluster.use(lambda store: store.transact(steps), writes=True).items():
        store, name = key if isinstance(key, tuple) else (cluster.store, key)
        if as_json:
            output.echo(output.as_json({"store": store, "key": name, "etag": item and item.etag}))
        else:
            label = name if name.isprintable() else output.as_json(name)
            output.echo(f"{label}\t{item.etag if item else 'deleted'}")


def parse_operation(raw: bytes) -> tuple[str | tuple[str, str], Operation]:
    """Parse a line into its key, or (store, key), and its operation. Raises InvalidRequest."""
    from kvclient import Check, Delete, Put
    from kvnode.bulk import jsonl

    fields, text = jsonl.parse_fields(raw)
    key, store, etag = (fields.pop(name, None) for name in ("key", "store", "etag"))
    if isinstance(key, str) and isinstance(store, str | None):
        address = key if store is None else (store, key)
        if fields == {"delete": True}:
            return address, Delete(etag)
        if fields == {"check": True}:
            return address, Check(etag)
        create, ttl = fields.pop("create", None), fields.pop("ttl", None)
        if len(fields) == 1 and not fields.keys().isdisjoint(jsonl.CONTENTS) and isinstance(create, bool | None):
            return address, Put(jsonl.parse_content(fields, text), etag, create, ttl)
    raise InvalidRequest(
        'a line must have "key" and one of "value" (or "json", "base64"), "delete": true and "check": true; it may have'
        ' "store" and "etag", with a value also "create": true and "ttl", and nothing else'
    )
