"""Commands for the everyday calls: exists, count, touch, incr, pop and delete."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any

import click

from kvnode.admin import output
from kvnode.admin.output import JsonText
from kvnode.cli.base import command
from kvnode.cli.keys import parse_w, print_updated, print_value
from kvnode.cli.options import (
    NOT_FOUND,
    ClusterOptions,
    TtlType,
    consistency_option,
    json_option,
    specified,
    store_options,
    write_options,
)

if TYPE_CHECKING:
    from kvclient import Ttl


def _exit_not_found(key: str, cluster: ClusterOptions) -> None:
    output.notice(f"key {output.as_json(key)} not found in store {cluster.store!r}")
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


@command(short_help="Count keys by prefix.")
@click.argument("prefix", default="")
@store_options
@click.option("--complete", is_flag=True, help="Reflect every write that a quorum has acknowledged. This is slower.")
@json_option
def count(prefix: str, cluster: ClusterOptions, complete: bool, as_json: bool) -> None:
    """Print the number of keys that start with PREFIX.

    The count is eventually consistent. A key that is created or deleted meanwhile is counted once or not at all.
    """
    keys = cluster.use(lambda store: store.count(prefix, complete=complete))
    output.echo(output.as_json({"prefix": prefix, "count": keys} if as_json else keys))


@command(short_help="Set or remove a key's expiry.")
@click.argument("key")
@click.argument("ttl", type=TtlType("never"), metavar="SECONDS|never")
@store_options
@json_option
def touch(key: str, ttl: Ttl, cluster: ClusterOptions, as_json: bool) -> None:
    """Make KEY expire after SECONDS, or never, and keep its value. The exit code is 1 if the key does not exist."""
    found = cluster.use(lambda store: store.touch(key, ttl))
    if as_json:
        output.echo(output.as_json({"key": key, "touched": found}))
    if not found:
        _exit_not_found(key, cluster)


# Ignoring unknown options allows negative amounts, as in `incr stock -1`.
@command(short_help="Increment an integer.", context_settings={"ignore_unknown_options": True})
@click.argument("key")
@click.argument("amount", type=int, default=1)
@store_options
@click.option("--min", type=int, metavar="N", help="Exit with code 3 if the result would be below N.")
@click.option("--max", type=int, metavar="N", help="Exit with code 3 if the result would be above N.")
@click.option("--no-create", is_flag=True, help="Exit with code 3 if the key does not exist.")
@click.option(
    "--ttl",
    type=TtlType("never"),
    metavar="SECONDS|never",
    help="Time to live if the key is created. Default: the store's setting.",
)
@json_option
def incr(key: str, amount: int, cluster: ClusterOptions, no_create: bool, as_json: bool, **given: Any) -> None:
    """Add AMOUNT (default 1, may be negative) to the integer under KEY and print the sum. A missing key counts as 0."""
    item = cluster.use(lambda store: store.incr(key, amount, create=not no_create, **given), writes=True)
    print_updated(item, as_json)


@command(short_help="Print a value and delete its key.")
@click.argument("key")
@store_options
@click.option("--raw", is_flag=True, help="Print text and bytes unchanged, without quotes or a newline.")
@json_option
def pop(key: str, cluster: ClusterOptions, raw: bool, as_json: bool) -> None:
    """Delete KEY and print the value that it had, as `get` does. The exit code is 1 if the key does not exist.

    Of several concurrent commands, exactly one prints the value.
    """
    from kvnode.bulk import jsonl

    if raw and as_json:
        raise click.UsageError("use either --raw or --json, not both")
    item = cluster.use(lambda store: store.pop(key))
    if item is None:
        _exit_not_found(key, cluster)
    elif as_json:
        output.echo(JsonText(jsonl.item_json(item)))
    else:
        print_value(item, raw)


@command(short_help="Delete a key, or all keys with a prefix.")
@click.argument("key", required=False)
@write_options
@click.option("--prefix", metavar="PREFIX", help="Delete all keys that start with PREFIX, and print their number.")
@click.option("--everything", is_flag=True, help="Delete all keys of the store, and print their number.")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
def delete(
    key: str | None,
    cluster: ClusterOptions,
    prefix: str | None,
    everything: bool,
    yes: bool,
    w: str | None,
    as_json: bool,
    **checks: Any,
) -> None:
    """Delete KEY. Deleting a key that does not exist also succeeds.

    With --prefix or --everything, the command asks for confirmation on a terminal. It deletes the keys in batches, not
    atomically, and is safe to repeat.
    """
    given = specified(w=parse_w(w), **checks)
    if [key is not None, prefix is not None, everything].count(True) != 1:
        raise click.UsageError("pass exactly one of KEY, --prefix and --everything")
    if key is not None:
        cluster.use(lambda store: store.delete(key, **given))
        if as_json:
            output.echo(output.as_json({"key": key, "deleted": True}))
        return
    if prefix == "":
        raise click.UsageError("an empty --prefix would delete every key of the store; to do that, use --everything")
    if "etag" in given:
        raise click.UsageError("--etag applies to one KEY, so it cannot be combined with --prefix or --everything")
    start = prefix or ""
    if not yes and output.is_terminal(sys.stdin) and output.is_terminal(sys.stderr):
        _confirm(cluster, start)
    deleted = cluster.use(lambda store: store.delete_prefix(start, everything=everything, **given))
    output.echo(output.as_json({"prefix": start, "deleted": deleted} if as_json else deleted))


def _confirm(cluster: ClusterOptions, prefix: str) -> None:
    """Ask whether to delete the keys under `prefix`, and abort the command unless the user agrees."""
    keys = cluster.run(lambda kv: kv.store(cluster.store).count(prefix))
    which = f"with the prefix {output.as_json(prefix)} from" if prefix else "from"
    where = f"store {cluster.store!r} at {cluster.target.address_texts[0]}"
    click.confirm(f"Delete {keys:,} key{'' if keys == 1 else 's'} {which} {where}?", err=True, abort=True)


COMMANDS: tuple[click.Command, ...] = (exists, count, touch, incr, pop, delete)
