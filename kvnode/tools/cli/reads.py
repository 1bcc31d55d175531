"""Commands that read keys and list stores: get, exists, watch, scan, ls, count, explain and stores."""

from __future__ import annotations

import asyncio
import logging
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

import click

from kvclient.internal import reporting_progress
from kvnode.tools.admin import output, store_summary
from kvnode.tools.admin.advice import warn_if_unknown_store
from kvnode.tools.admin.output import JsonText
from kvnode.tools.cli.base import command
from kvnode.tools.cli.item_output import ListingPrinter, item_line, key_text, print_change, print_value
from kvnode.tools.cli.options import (
    NOT_FOUND,
    ClusterOptions,
    consistency_option,
    json_option,
    specified,
    store_options,
    target_options,
    timeout_option,
)

if TYPE_CHECKING:
    from kvclient import Item, Kv, Store


@command(short_help="Print a value.")
@click.argument("keys", nargs=-1, required=True, metavar="KEY")
@store_options
@consistency_option
@click.option("-r", type=int, metavar="N", help="Number of replicas that must answer the read.")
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
    from kvnode.tools.admin import replica_read
    from kvnode.tools.bulk import jsonl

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
            output.echo(item_line(item, True, as_json))
    if absent := [key for key, item in found.items() if item is None]:
        output.notice(f"key {', '.join(map(output.as_json, absent))} not found in store {cluster.store!r}")
        sys.exit(NOT_FOUND)


@command(short_help="Test whether a key exists.")
@click.argument("key")
@store_options
@consistency_option
@json_option
def exists(key: str, cluster: ClusterOptions, consistency: str | None, as_json: bool) -> None:
    """Print true if KEY exists. Otherwise print false and exit with code 1."""
    found = cluster.use(lambda store: store.exists(key, **specified(consistency=consistency)))
    output.echo(output.as_json({"key": key, "exists": found} if as_json else found))
    if not found:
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

    With --prefix, the command prints a line for each existing key and then for each change. A line has the key, a tab
    and the value. The value is empty if the key was deleted or has expired. With --json, such a key has
    `"deleted": true`, and `{"synced": true}` follows the existing keys.
    """
    from kvnode.tools.bulk import jsonl
    from kvnode.tools.cli.outage import changes_through_outages, watch_through_outages

    if (key is None) == (prefix is None):
        raise click.UsageError("pass exactly one of KEY and --prefix")

    async def work(store: Store) -> None:
        if key is None:
            changes = store.watch_prefix(prefix or "")
            async for change in changes_through_outages(changes) if cluster.timeout is None else changes:
                print_change(*change, as_json)
            return
        async for item in watch_through_outages(store, key) if cluster.timeout is None else store.watch(key):
            if item is None:
                output.echo("null" if as_json else "")
            else:
                output.echo(JsonText(jsonl.item_json(item) if as_json else jsonl.dump_value(item)))

    with suppress(KeyboardInterrupt):
        cluster.use(work, wait_s=None)


_complete_option = click.option(
    "--complete/--no-complete",
    default=None,
    help="Reflect every write that a quorum has acknowledged, or fail. With --no-complete, read one replica,"
    " which can be stale. Default: complete, unless the store has a number for r or w.",
)

_match_option = click.option(
    "--match",
    metavar="PATTERN",
    help="Only keys that match this Redis pattern as a whole, such as 'user:*:cart'. All keys that have PREFIX and the"
    " pattern's literal start are read.",
)


class _Notices(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        output.notice(record.getMessage())


@contextmanager
def _showing_warnings() -> Iterator[None]:
    """A context manager that prints the client's warnings about incomplete key listings to stderr."""
    log = logging.getLogger("kvclient.ops.listings")
    handler = _Notices(logging.WARNING)
    log.addHandler(handler)
    log.propagate = False  # the command's log would repeat each warning
    try:
        yield
    finally:
        log.removeHandler(handler)
        log.propagate = True


@command(short_help="List keys by prefix.")
@click.argument("prefix", default="")
@store_options
@_match_option
@click.option("--after", default="", metavar="KEY", help="List only keys that are greater than KEY.")
@click.option("--before", default="", metavar="KEY", help="List only keys that are less than KEY.")
@click.option("--reverse", is_flag=True, help="Start with the greatest key.")
@click.option("--limit", type=click.IntRange(1), metavar="N", help="Stop after N keys.")
@click.option("--values", is_flag=True, help="Also print values, as key, tab, value.")
@_complete_option
@json_option
def scan(
    prefix: str,
    cluster: ClusterOptions,
    match: str | None,
    after: str,
    before: str,
    reverse: bool,
    limit: int | None,
    values: bool,
    complete: bool | None,
    as_json: bool,
) -> None:
    """List the keys that start with PREFIX, in order.

    By default, the list reflects every write that a quorum has acknowledged, but it is not a snapshot. With --json,
    each line is one object.
    """

    async def work(kv: Kv) -> None:
        items = kv.store(cluster.store).scan(
            prefix,
            match=match,
            after=after,
            before=before,
            reverse=reverse,
            values=values or as_json,
            limit=limit,
            complete=complete,
        )
        with ListingPrinter() as printer:
            async for item in items:
                step.done += 1
                printer.add(item_line(item, values, as_json))
        if not step.done:
            await warn_if_unknown_store(kv, cluster.store)
            _note_if_pattern(prefix)

    if output.is_terminal(sys.stdout):
        output.echo("keys (from one replica):" if complete is False else "keys:", err=True)
    with _showing_warnings(), output.step("listing") as step:
        cluster.run(work)


def _note_if_pattern(prefix: str) -> None:
    """Explain an empty result for a PREFIX that looks like a pattern."""
    if "*" in prefix:
        output.notice("PREFIX is taken literally; to select keys by a pattern, use `kvnode scan --match PATTERN`")


@command(short_help="List one level of keys and folders.")
@click.argument("prefix", default="")
@store_options
@click.option("--separator", default="/", show_default=True, help="The text that ends the name of a folder.")
@click.option("--after", default="", metavar="KEY", help="List only keys and folders that are greater than KEY.")
@click.option("--limit", type=click.IntRange(1), metavar="N", help="Stop after N keys and folders.")
@_complete_option
@json_option
def ls(
    prefix: str,
    cluster: ClusterOptions,
    separator: str,
    after: str,
    limit: int | None,
    complete: bool | None,
    as_json: bool,
) -> None:
    """List the keys and folders directly below PREFIX, in order.

    Keys that have the same text up to the next separator appear as one folder, such as `users/`. Pass that as PREFIX to
    list its content. The list has the consistency of `kvnode scan`. With --json, each line is one object with "key" and
    "is_folder".
    """

    async def work(kv: Kv) -> None:
        store = kv.store(cluster.store)
        with ListingPrinter() as printer:
            async for entry in store.ls(prefix, separator=separator, after=after, limit=limit, complete=complete):
                step.done += 1
                printer.add(output.as_json(entry._asdict()) if as_json else key_text(entry.key))
        if not step.done:
            await warn_if_unknown_store(kv, cluster.store)
            _note_if_pattern(prefix)

    with _showing_warnings(), output.step("listing", "keys and folders") as step:
        cluster.run(work)


@command(short_help="Count keys by prefix.")
@click.argument("prefix", default="")
@store_options
@_match_option
@_complete_option
@json_option
def count(prefix: str, cluster: ClusterOptions, match: str | None, complete: bool | None, as_json: bool) -> None:
    """Print the number of keys that start with PREFIX.

    By default, the count reflects every write that a quorum has acknowledged. A key that is created or deleted
    meanwhile is counted once or not at all.
    """
    with _showing_warnings(), output.step("counting") as step, reporting_progress(step.advance_to):
        keys = cluster.use(lambda store: store.count(prefix, match=match, complete=complete))
    if not keys:
        _note_if_pattern(prefix)
    output.echo(output.as_json({"prefix": prefix, "count": keys} if as_json else keys))


@command(short_help="Show each replica's version of a key.")
@click.argument("key")
@store_options
@json_option
def explain(key: str, cluster: ClusterOptions, as_json: bool) -> None:
    """Show the version and value of KEY on each replica, and what `get` would return. No replica is repaired.

    A replica is stale if it still lacks another's version after half a second, and "writing" while a write is in
    progress. Otherwise it is current, or unknown while most replicas are down.

    A version is shown as the time of its write, in UTC. If the times do not show the order, the versions are also
    numbered, and #1 is the oldest.

    After a strong operation, the Paxos state follows. A committed value is known to be chosen, and an accepted one is
    not yet. Ballots order the rounds; b1 is the oldest one shown. A replica rejects those below its promised ballot.
    """
    from kvnode.tools.admin.replica_versions import observe
    from kvnode.tools.cli.explain import format_explanation

    if as_json:
        output.echo(output.as_json(cluster.use(lambda store: store.explain(key))))
    else:
        output.echo(format_explanation(*cluster.use(lambda store: observe(lambda: store.explain(key)))))


@command(short_help="List the stores.")
@target_options
@timeout_option
@json_option
@click.option("--toml", "as_toml", is_flag=True, help="Print the settings in effect, in cluster file format.")
def stores(cluster: ClusterOptions, as_json: bool, as_toml: bool) -> None:
    """List the stores that are configured in the cluster file or have at least one key.

    A store is created by its first write. It uses the settings of [stores.default] unless the cluster file has a table
    for it.

    W and R are the numbers of replicas that a write and a read need at the store's consistency level. The last column
    says how many nodes may fail while default calls, and strong calls, still succeed for every key.

    With --toml, print the settings of the declared stores as TOML tables, which can replace those in the cluster file.
    If you are not an admin, you get only the stores that you may read.
    """
    if as_toml:
        if as_json:
            raise click.UsageError("use either --json or --toml, not both")
        output.echo(cluster.run(_stores_as_toml))
        return
    found = cluster.run(lambda kv: kv.stores())
    if as_json:
        rows = [
            {"store": name, **stats, "may_fail": store_summary.quorums(stats)["may_fail"]}
            for name, stats in found.items()
        ]
        output.echo(output.as_json(rows))
    else:
        output.echo(store_summary.tables(found))


async def _stores_as_toml(kv: Kv) -> str:
    from kvclient.internal import Partitions
    from kvnode.config import store_tables

    return store_tables.to_toml(store_tables.from_welcome(Partitions(kv).table.store_fields, with_ring=True))


COMMANDS: tuple[click.Command, ...] = (get, exists, watch, scan, ls, count, explain, stores)
