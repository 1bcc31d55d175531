"""Commands that change keys: put, add, incr, remove, touch, pop and delete.

VALUE is stored as JSON if it parses as JSON, and as text otherwise: `put k 1` stores a number and `put k hello` a
string. JSON is stored verbatim. Input from a file or stdin is stored as bytes, so `get` returns the same bytes.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

import click

from kvclient import InvalidRequest, OutcomeUnknown
from kvclient.internal import Glob, reporting_progress
from kvnode.tools.admin import output
from kvnode.tools.admin.output import JsonText
from kvnode.tools.cli.base import command
from kvnode.tools.cli.confirmation import require_terminal, yes_option
from kvnode.tools.cli.item_output import etag_text, print_updated, print_value
from kvnode.tools.cli.options import (
    NOT_FOUND,
    ClusterOptions,
    Duration,
    json_option,
    specified,
    store_options,
    write_options,
)

if TYPE_CHECKING:
    from kvclient import Item, Kv, Store, Ttl


@command(short_help="Store a value.")
@click.argument("key")
@click.argument("value", required=False)
@write_options
@click.option("--create", is_flag=True, help="Write only if the key does not exist; otherwise exit with code 3.")
@click.option(
    "--ttl",
    type=Duration("never", "keep"),
    metavar="SECONDS|never|keep",
    help="Time to live; keep leaves the key's expiry, and exits with code 3 if there is no key."
    " Default: the store's setting.",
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
    override this. Input from stdin (VALUE "-") or --file is stored as bytes unless --as is json or text, for which it
    must be UTF-8. Put `--` before a VALUE that starts with a dash: `kvnode put temperature -- -5`.
    """
    from kvnode.tools.bulk import jsonl

    if (value is None) == (file is None):
        raise click.UsageError("pass exactly one of VALUE and --file")
    stored: object
    if value is None or value == "-":
        stored = jsonl.read_value(file or sys.stdin.buffer)
    else:
        stored = jsonl.parse_value(value, kind)

    def parsed(bytes_max: int) -> Any:
        return jsonl.parse_value_bytes(stored, kind, bytes_max) if isinstance(stored, bytes) else stored

    given = specified(w=_parse_w(w), **checks)
    item = cluster.use(lambda store: store.put(key, parsed(store.value_bytes_max), **given), writes=True)
    if item.explain and item.explain.get("superseded"):
        output.notice("the write succeeded, but a newer write has already superseded it")
    if as_json:
        output.echo(output.as_json({"key": key, "etag": item.etag}))
    else:
        output.echo(etag_text(item.etag))


def _parse_w(text: str | None) -> int | str | None:
    """Parse the option -w. Raises InvalidRequest."""
    if text is None or text == "any":
        return text
    try:
        return int(text)
    except ValueError as error:
        raise InvalidRequest(f"-w must be a number of replicas or 'any', not {text}") from error


# Ignoring unknown options allows negative amounts, as in `add stock -1`.
@command(short_help="Add to an integer or a set.", context_settings={"ignore_unknown_options": True})
@click.argument("key")
@click.argument("what", nargs=-1, required=True, metavar="AMOUNT|ELEMENT...")
@store_options
@click.option(
    "--least", type=int, metavar="N", help="Add only if the result is at least N; otherwise exit with code 3."
)
@click.option(
    "--ttl",
    type=Duration(),
    metavar="SECONDS",
    help="Time to live if the key is created. Default: the store's setting.",
)
@json_option
def add(key: str, what: tuple[str, ...], cluster: ClusterOptions, as_json: bool, **bounds: Any) -> None:
    """Add AMOUNT, which may be negative, to the integer under KEY and print the sum. A missing key counts as 0.

    The addition is never applied twice, even after failures. In a counter store with w = 1, any replica accepts it,
    even during a network partition. In a set store the command adds each ELEMENT and prints the resulting set.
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
    type=Duration("never"),
    metavar="SECONDS|never",
    help="Time to live if the key is created. Default: the store's setting.",
)
@json_option
def incr(key: str, amount: int, cluster: ClusterOptions, no_create: bool, as_json: bool, **given: Any) -> None:
    """Add AMOUNT (default 1, may be negative) to the integer under KEY and print the sum. A missing key counts as 0."""
    item = cluster.use(lambda store: store.incr(key, amount, create=not no_create, **given), writes=True)
    print_updated(item, as_json)


@command(short_help="Remove elements from a set.")
@click.argument("key")
@click.argument("elements", nargs=-1, required=True, metavar="ELEMENT...")
@store_options
@json_option
def remove(key: str, elements: tuple[str, ...], cluster: ClusterOptions, as_json: bool) -> None:
    """Remove each ELEMENT from the set under KEY and print the remaining elements. Missing elements are ignored."""
    print_updated(cluster.use(lambda store: store.remove(key, elements), writes=True), as_json)


@command(short_help="Set or remove a key's expiry.")
@click.argument("key")
@click.argument("ttl", type=Duration("never"), metavar="SECONDS|never")
@store_options
@json_option
def touch(key: str, ttl: Ttl, cluster: ClusterOptions, as_json: bool) -> None:
    """Make KEY expire after SECONDS, or never, and keep its value. The exit code is 1 if the key does not exist."""
    found = cluster.use(lambda store: store.touch(key, ttl))
    if as_json:
        output.echo(output.as_json({"key": key, "touched": found}))
    if not found:
        _exit_not_found(key, cluster)


@command(short_help="Print a value and delete its key.")
@click.argument("key")
@store_options
@click.option("--raw", is_flag=True, help="Print text and bytes unchanged, without quotes or a newline.")
@json_option
def pop(key: str, cluster: ClusterOptions, raw: bool, as_json: bool) -> None:
    """Delete KEY and print the value that it had, as `get` does. The exit code is 1 if the key does not exist.

    Of several concurrent commands, exactly one prints the value. If the outcome is unknown, the item that may have been
    deleted goes to stderr.
    """
    from kvnode.tools.bulk import jsonl

    if raw and as_json:
        raise click.UsageError("use either --raw or --json, not both")

    async def work(store: Store) -> Item | None:
        try:
            return await store.pop(key)
        except OutcomeUnknown as error:
            if error.item is not None:  # this may be the only copy that is left
                output.notice("this item may have been deleted:")
                output.echo(JsonText(jsonl.item_json(error.item)), err=True)
            raise

    item = cluster.use(work)
    if item is None:
        _exit_not_found(key, cluster)
    elif as_json:
        output.echo(JsonText(jsonl.item_json(item)))
    else:
        print_value(item, raw)


def _exit_not_found(key: str, cluster: ClusterOptions) -> None:
    output.notice(f"key {output.as_json(key)} not found in store {cluster.store!r}")
    sys.exit(NOT_FOUND)


@command(short_help="Delete a key, or keys by prefix or pattern.")
@click.argument("key", required=False)
@write_options
@click.option("--prefix", metavar="PREFIX", help="Delete all keys that start with PREFIX, and print their number.")
@click.option(
    "--match",
    metavar="PATTERN",
    help="Delete only keys that match this pattern, as for `scan`. One that starts with a wildcard needs --prefix or"
    " --everything.",
)
@click.option("--everything", is_flag=True, help="Delete all keys of the store, and print their number.")
@yes_option
def delete(
    key: str | None,
    cluster: ClusterOptions,
    prefix: str | None,
    match: str | None,
    everything: bool,
    yes: bool,
    w: str | None,
    as_json: bool,
    **checks: Any,
) -> None:
    """Delete KEY. Deleting a key that does not exist also succeeds.

    With --prefix, --match or --everything, the command asks for confirmation, so a script needs --yes. It deletes the
    keys in batches, not atomically, and is safe to repeat.
    """
    given = specified(w=_parse_w(w), **checks)
    _check_selection(key, prefix, match, everything=everything)
    if key is not None:
        cluster.use(lambda store: store.delete(key, **given))
        _note_if_pattern("KEY", key)
        if as_json:
            output.echo(output.as_json({"key": key, "deleted": True}))
        return
    if option := next((name for name in ("etag", "concurrency") if name in given), None):
        raise click.UsageError(
            f"--{option} applies to one KEY, so it cannot be combined with --prefix, --match or --everything"
        )
    start = prefix or ""
    expected = None
    if not yes:
        require_terminal()
        expected = _confirm(cluster, start, match, given)
    with output.step("deleting", total=expected) as step, reporting_progress(step.advance_to):
        deleted = cluster.use(lambda store: store.delete_prefix(start, match=match, everything=everything, **given))
    if not deleted:
        _note_if_pattern("PREFIX", start)
        if match and Glob(match).narrowed(start) is None:
            output.notice("no key with PREFIX can match, because the pattern applies to the whole key")
    output.echo(output.as_json({"prefix": start, "deleted": deleted} if as_json else deleted))


def _check_selection(key: str | None, prefix: str | None, match: str | None, *, everything: bool) -> None:
    """Raise UsageError unless the arguments of `delete` say clearly which keys are meant."""
    scopes = [key is not None, prefix is not None, everything].count(True)
    if scopes > 1 or (not scopes and match is None):
        raise click.UsageError("pass exactly one of KEY, --prefix and --everything, or a pattern with --match")
    if prefix == "":
        raise click.UsageError("an empty --prefix would delete every key of the store; to do that, use --everything")
    if match is None:
        return
    if key is not None:
        raise click.UsageError("--match takes no KEY; put the pattern in quotes, and pass a prefix with --prefix")
    if not match:
        raise click.UsageError("--match is empty; pass a pattern such as 'user/*'")
    if not scopes and not Glob(match).narrowed(""):
        raise click.UsageError(
            "a pattern that starts with a wildcard could delete every key of the store; add --prefix or --everything"
        )


def _note_if_pattern(argument: str, text: str) -> None:
    if "*" in text:
        output.notice(f"{argument} is taken literally; to delete by a pattern, use `kvnode delete --match PATTERN`")


def _confirm(cluster: ClusterOptions, prefix: str, match: str | None, given: Mapping[str, Any]) -> int:
    """Ask whether to delete the selected keys, and return their number. Abort the command unless the user agrees."""
    from kvclient.internal import Partitions

    async def name_and_count(kv: Kv) -> tuple[str, int]:
        store = kv.store(cluster.store, w=given.get("w"))  # with w=1, the count needs no majority either
        return Partitions(kv).table.cluster, await store.count(prefix, match=match)

    with output.step("counting") as step, reporting_progress(step.advance_to):
        name, keys = cluster.run(name_and_count)
    which = f" with the prefix {output.as_json(prefix)}" if prefix else ""
    which += f" matching {output.as_json(match)}" if match else ""
    where = f"store {cluster.store!r} of {cluster.target.describe(name)}"
    output.confirm(f"Delete {output.counted(keys, 'key')}{which} from {where}?", abort=True)
    return keys


COMMANDS: tuple[click.Command, ...] = (put, add, incr, remove, touch, pop, delete)
