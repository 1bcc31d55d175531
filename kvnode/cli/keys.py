"""Commands that read and write keys: get, watch, put, add, remove, scan, explain and stores.

VALUE is stored as JSON if it parses as JSON, and as text otherwise: `put k 1` stores a number and `put k hello` a
string. JSON is stored verbatim. Input from a file or stdin is stored as bytes, so `get` returns the same bytes.
"""

from __future__ import annotations

import asyncio
import sys
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import click

from kvclient.errors import InvalidRequest
from kvnode.admin import output
from kvnode.admin.advice import warn_if_unknown_store
from kvnode.admin.output import JsonText
from kvnode.cli.base import command
from kvnode.cli.options import (
    NOT_FOUND,
    ClusterOptions,
    TtlType,
    consistency_option,
    json_option,
    specified,
    store_options,
    target_options,
    timeout_option,
    write_options,
)

if TYPE_CHECKING:
    from kvclient import Item, Kv, Store


def print_value(item: Item, raw: bool) -> None:
    """Print a value: JSON on one line, or bytes unchanged. With `raw`, strings are printed without quotes.

    A terminal receives unescaped bytes only with `raw`, because they may contain control sequences.
    """
    from kvnode.bulk import jsonl

    if not item.is_json and not raw and output.is_terminal(sys.stdout):
        _print_bytes(item.raw)
    elif not item.is_json or (raw and isinstance(item.value, str)):
        sys.stdout.buffer.write(item.value.encode() if item.is_json else item.raw)
        if output.is_terminal(sys.stdout):
            output.echo()
    else:
        output.echo(JsonText(jsonl.value_text(item)))


def _print_bytes(value: bytes) -> None:
    """Print bytes to a terminal as text, or print a notice if they are not valid UTF-8."""
    try:
        output.echo(value.decode().removesuffix("\n"))
    except UnicodeDecodeError:
        output.echo(f"{output.size(len(value))} of binary data; print it with --raw or save it with `> FILE`", err=True)


# -- commands


@command(short_help="Print a value.")
@click.argument("keys", nargs=-1, required=True, metavar="KEY")
@store_options
@consistency_option
@click.option("-r", type=int, metavar="N", help="Number of replies that an eventual read waits for.")
@click.option("--at", metavar="NODE", help="Read only this replica's local copy.")
@click.option(
    "--explain", "explained", is_flag=True, help="Print to stderr how the read was served, and by which replicas."
)
@click.option("--raw", is_flag=True, help="Print text and bytes unchanged, without quotes or a newline.")
@click.option("--snapshot", is_flag=True, help="Read several KEYs atomically, and print each as key, tab, value.")
@json_option
def get(
    keys: tuple[str, ...],
    cluster: ClusterOptions,
    consistency: str | None,
    r: int | None,
    at: str | None,
    explained: bool,
    raw: bool,
    snapshot: bool,
    as_json: bool,
) -> None:
    """Print the value of KEY as JSON, or unchanged if it is bytes. The exit code is 1 if the key does not exist."""
    from kvnode.admin import replica_read
    from kvnode.bulk import jsonl

    if raw and as_json:
        raise click.UsageError("use either --raw or --json, not both")
    given = specified(consistency=consistency, r=r)
    if snapshot and not (given or at or explained or raw):
        _print_snapshot(cluster, keys, as_json)
        return
    if snapshot or len(keys) > 1:
        raise click.UsageError(
            "pass one KEY, or several with --snapshot; --snapshot is always strong and cannot be combined with"
            " --consistency, -r, --at, --explain or --raw"
        )
    (key,) = keys
    store = cluster.store
    absent = f"key {output.as_json(key)} not found in store {store!r}"

    async def work(kv: Kv) -> Item | None:
        found = await kv.store(store).get(key, explain=explained, **given)
        if found is None and not await warn_if_unknown_store(kv, store):
            output.notice(absent)
        return found

    if at is None:
        item = cluster.run(work)
    elif given:
        raise click.UsageError("--at reads a single replica, so it cannot be combined with --consistency or -r")
    else:
        item = asyncio.run(replica_read.get(cluster.target, at, store, key, cluster.timeout or replica_read.TIMEOUT_S))
        if item is None:
            output.notice(f"{absent} on {at}")
    if item is None:
        sys.exit(NOT_FOUND)
    if explained and item.explain:
        output.echo(output.describe_read(item.explain), err=True)
    if as_json:
        output.echo(JsonText(jsonl.item_json(item)))
    else:
        print_value(item, raw)


def _print_snapshot(cluster: ClusterOptions, keys: tuple[str, ...], as_json: bool) -> None:
    found = cluster.use(lambda store: store.snapshot(keys))
    for item in found.values():
        if item is not None:
            output.echo(_scan_line(item, True, as_json))
    if absent := [key for key, item in found.items() if item is None]:
        output.notice(f"key {', '.join(map(output.as_json, absent))} not found in store {cluster.store!r}")
        sys.exit(NOT_FOUND)


@command(short_help="Print a value whenever it changes.")
@click.argument("key", required=False)
@click.option("--prefix", metavar="PREFIX", help="Watch every key that starts with PREFIX, instead of one KEY.")
@store_options
@json_option
def watch(key: str | None, prefix: str | None, cluster: ClusterOptions, as_json: bool) -> None:
    """Print the current value of KEY, then the latest value after each change, until Ctrl-C.

    An empty line (null with --json) means that the key does not exist. Intermediate values may be skipped.
    The command keeps retrying during an outage of the cluster, unless --timeout is given. If no node answers at
    the start, it waits for --timeout, or 5 seconds.

    With --prefix, each existing key and each change is a line with the key, a tab and the value, which is empty if the
    key was deleted or has expired. With --json, such a key has `"deleted": true`, and `{"synced": true}` follows the
    existing keys.
    """
    from kvnode.bulk import jsonl
    from kvnode.cli.outage import changes_through_outages, watch_through_outages

    if (key is None) == (prefix is None):
        raise click.UsageError("pass exactly one of KEY and --prefix")

    async def work(store: Store) -> None:
        if key is None:
            changes = store.watch_prefix(prefix or "")
            async for change in changes_through_outages(changes) if cluster.timeout is None else changes:
                _print_change(*change, as_json)
            return
        async for item in watch_through_outages(store, key) if cluster.timeout is None else store.watch(key):
            if item is None:
                output.echo("null" if as_json else "")
            else:
                output.echo(JsonText(jsonl.item_json(item) if as_json else jsonl.dump_value(item)))

    with suppress(KeyboardInterrupt):
        cluster.use(work, wait_s=None)


def _print_change(key: str, item: Item | None, as_json: bool) -> None:
    if item is not None:
        output.echo(_scan_line(item, True, as_json))
    elif as_json:
        output.echo(output.as_json({"key": key, "deleted": True} if key else {"synced": True}))
    elif key:
        output.echo(f"{key if key.isprintable() else output.as_json(key)}\t")
    else:
        output.notice("watching for changes; press Ctrl-C to stop")


@command(short_help="Store a value.")
@click.argument("key")
@click.argument("value", required=False)
@write_options
@click.option("--create", is_flag=True, help="Write only if the key does not exist; otherwise exit with code 3.")
@click.option(
    "--ttl",
    type=TtlType("never", "keep"),
    metavar="SECONDS|never|keep",
    help="Time to live; keep leaves the key's current expiry. Default: the store's setting.",
)
@click.option("--file", type=click.File("rb"), help="Read the value from this file.")
@click.option("--as", "kind", type=click.Choice(["json", "text", "bytes"]), help="Store the value as this type.")
@click.option("--raw", "kind", flag_value="bytes", type=str, help="Same as --as bytes.")
def put(
    key: str,
    value: str | None,
    cluster: ClusterOptions,
    file: Any,
    kind: str | None,
    w: str | None,
    as_json: bool,
    **checks: Any,
) -> None:
    """Store VALUE under KEY and print the new ETag.

    VALUE is stored as JSON if it parses as JSON (`1`, `true`, `{"a": 1}`), and as text otherwise (`hello`). Use --as to
    override this. Input from stdin (VALUE "-") or --file is stored as bytes unless --as is json or text. Put `--`
    before a VALUE that starts with a dash: `kvnode put temperature -- -5`.
    """
    from kvnode.bulk import jsonl

    if (value is None) == (file is None):
        raise click.UsageError("pass exactly one of VALUE and --file")
    stored: object
    if value is None or value == "-":
        stored = jsonl.read_value(file or sys.stdin.buffer)
    else:
        stored = jsonl.parse_value(value, kind)

    def parsed(bytes_max: int) -> Any:
        return jsonl.parse_value_bytes(stored, kind, bytes_max) if isinstance(stored, bytes) else stored

    given = specified(w=parse_w(w), **checks)
    item = cluster.use(lambda store: store.put(key, parsed(store.value_bytes_max), **given), writes=True)
    if item.explain and item.explain.get("superseded"):
        output.notice("the write succeeded, but a newer write has already superseded it")
    if as_json:
        output.echo(output.as_json({"key": key, "etag": item.etag}))
    else:  # scripts capture the bare ETag, so label it only on a terminal
        output.echo(f"ETag: {item.etag}" if output.is_terminal(sys.stdout) else item.etag)


# Ignoring unknown options allows negative amounts, as in `add stock -1`.
@command(short_help="Add to an integer or a set.", context_settings={"ignore_unknown_options": True})
@click.argument("key")
@click.argument("what", nargs=-1, required=True, metavar="AMOUNT|ELEMENT...")
@store_options
@click.option(
    "--least", type=int, metavar="N", help="Add only if the result is at least N; otherwise exit with code 3."
)
@click.option(
    "--ttl", type=float, metavar="SECONDS", help="Time to live if the key is created. Default: the store's setting."
)
@json_option
def add(key: str, what: tuple[str, ...], cluster: ClusterOptions, as_json: bool, **bounds: Any) -> None:
    """Add AMOUNT, which may be negative, to the integer under KEY and print the sum. A missing key counts as 0.

    The addition is never applied twice, even after failures. In a counter store any node accepts it, even during a
    network partition. In a set store the command adds each ELEMENT and prints the resulting set.
    """
    given = specified(**bounds)
    print_updated(cluster.use(lambda store: store.add(key, _operand(store.type, what), **given), writes=True), as_json)


def _operand(type_: str, what: tuple[str, ...]) -> int | list[str]:
    """Parse the arguments of `add`: a list of elements for a set store, otherwise a single integer."""
    if type_ == "set":
        return list(what)
    for word in what:
        if not word.removeprefix("-").isdecimal():
            raise InvalidRequest(
                f"{word!r:.80} is not a valid integer; to add elements, use a set store such as --store sets"
            )
    if len(what) > 1:
        raise InvalidRequest(f"expected one integer to add, got {len(what)}")
    try:
        return int(what[0])
    except ValueError as error:  # Python converts at most 4,300 digits
        raise InvalidRequest(f"amount must fit in 64 bits, but has {len(what[0]):,} digits") from error


def print_updated(item: Item, as_json: bool) -> None:
    """Print the value that an operation produced."""
    if as_json:
        output.echo(output.as_json({"key": item.key, "value": item.value, "etag": item.etag}))
    else:
        output.echo(JsonText(item.text or ""))


@command(short_help="Remove elements from a set.")
@click.argument("key")
@click.argument("elements", nargs=-1, required=True, metavar="ELEMENT...")
@store_options
@json_option
def remove(key: str, elements: tuple[str, ...], cluster: ClusterOptions, as_json: bool) -> None:
    """Remove each ELEMENT from the set under KEY and print the remaining elements. Missing elements are ignored."""
    print_updated(cluster.use(lambda store: store.remove(key, elements), writes=True), as_json)


def parse_w(text: str | None) -> int | str | None:
    """Parse the option -w. Raises InvalidRequest."""
    if text is None or text == "any":
        return text
    try:
        return int(text)
    except ValueError as error:
        raise InvalidRequest(f"-w must be a number of replicas or 'any', not {text}") from error


@command(short_help="List keys by prefix.")
@click.argument("prefix", default="")
@store_options
@click.option("--limit", type=click.IntRange(1), metavar="N", help="Stop after N keys.")
@click.option("--values", is_flag=True, help="Also print values, as key, tab, value.")
@json_option
def scan(prefix: str, cluster: ClusterOptions, limit: int | None, values: bool, as_json: bool) -> None:
    """List the keys that start with PREFIX, in order.

    The list is eventually consistent: it may miss a write that is in progress or has reached only another replica. With
    --json, each line is one object.
    """

    async def work(kv: Kv) -> None:
        has_any = False
        async for item in kv.store(cluster.store).scan(prefix, values=values or as_json, limit=limit):
            has_any = True
            output.echo(_scan_line(item, values, as_json))
        if not has_any:
            await warn_if_unknown_store(kv, cluster.store)

    if output.is_terminal(sys.stdout):
        output.echo("keys (eventually consistent):", err=True)
    cluster.run(work)


def _scan_line(item: Item, values: bool, as_json: bool) -> str:
    from kvnode.bulk import jsonl

    if as_json:
        return JsonText(jsonl.item_json(item))
    key = item.key if item.key.isprintable() else output.as_json(item.key)
    return f"{key}\t{jsonl.dump_value(item)}" if values else key


@command(short_help="Show each replica's state for a key.")
@click.argument("key")
@store_options
@json_option
def explain(key: str, cluster: ClusterOptions, as_json: bool) -> None:
    """Show which replicas store KEY, the state of each, and how a read would be served now.

    Each replica is queried directly. It may hold an accepted record (not yet known to be chosen), a committed record
    (known to be chosen), and an eventual write that no strong operation has incorporated yet. Ballots order the Paxos
    rounds of strong operations; b1 is the oldest one shown. A replica rejects ballots below the one it has promised.
    """
    from kvnode.cli.explain import format_explanation

    stats = cluster.use(lambda store: store.explain(key))
    output.echo(output.as_json(stats) if as_json else format_explanation(stats))


@command(short_help="List the stores.")
@target_options
@timeout_option
@json_option
def stores(cluster: ClusterOptions, as_json: bool) -> None:
    """List the stores that are configured in the cluster file or have at least one key.

    A store is created by its first write. It uses the settings of [stores.default] unless the cluster file has a table
    for it.
    """
    found = cluster.run(lambda kv: kv.stores())
    if as_json:
        output.echo(output.as_json([{"store": name, **stats} for name, stats in found.items()]))
    else:
        output.echo(output.table(output.STORE_HEADERS, output.store_rows(found)))


COMMANDS: tuple[click.Command, ...] = (
    get,
    watch,
    put,
    add,
    remove,
    scan,
    stores,
    explain,
)
