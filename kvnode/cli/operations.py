"""Commands for single operations and whole files: get, put, delete, scan, import, export, backup and their like.

Decides: how values are written on a command line, and what is printed.  Leaves to others: the operations (`kvclient`),
whole files (`transfer`, `dump`, `backup`, `restore`), exit codes (`commands`), and the look of tables (`show`).

VALUE is JSON if it parses as JSON, otherwise the text itself: `put k 1` stores a number, `put k hello` a string.
JSON is stored untouched.  What comes from a file or stdin is stored as bytes, so that `get` gives the same bytes back.
"""

from __future__ import annotations

import asyncio
import difflib
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, fields
from functools import cached_property, wraps
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import click
from click.core import ParameterSource

from kvclient import options
from kvclient.errors import InvalidRequest, KvError, NotConnected
from kvnode.cli import show, target
from kvnode.cli.command import command
from kvnode.config import is_loopback

if TYPE_CHECKING:
    from kvclient import Item, Kv, Store

T = TypeVar("T")
Decorated = TypeVar("Decorated", bound=Callable[..., Any])
NOT_FOUND = 1
LOOK_S = 1.0
"""How long a command looks which stores there are, before it goes on without."""
TIMEOUT_S_MAX = 3600.0
"""The most that any cluster can allow."""

config_option = click.option(
    "--config", type=click.Path(path_type=Path), help="The cluster file.  Default: ./cluster.toml."
)
data_dir_option = click.option(
    "--data-dir", type=click.Path(path_type=Path, file_okay=False), help="Data directory of a cluster started by `up`."
)
address_option = click.option(
    "--address", multiple=True, metavar="HOST:PORT", help="A node to connect to; may be repeated."
)
json_option = click.option("--json", "as_json", is_flag=True, help="Print JSON, for machines.")


START = "`kvnode up --detach` starts a cluster here"


@dataclass
class Cluster:
    """Where a command goes: what the options say that name a cluster, a store and a time."""

    config: Path | None
    address: tuple[str, ...]
    data_dir: Path | None
    store: str = ""
    timeout: float | None = None

    @cached_property
    def target(self) -> target.Target:
        """The cluster that is meant.  Raises InvalidRequest, ConfigError or LocalError."""
        return target.find(self.address, self.config, self.data_dir)

    def use(self, work: Callable[[Store], Awaitable[T]], *, writes: bool = False) -> T:
        """Connect, run `work` on the store, disconnect, and return what it returned.

        Before that, say so where there is no such store: its name may be mistyped.
        """

        async def worked(kv: Kv) -> T:
            await say_if_new(kv, self.store, writes=writes)
            return await work(kv.store(self.store))

        return self.run(worked)

    def run(self, work: Callable[[Kv], Awaitable[T]]) -> T:
        """Connect, run `work` on the cluster, disconnect, and return what it returned."""
        import kvclient
        from kvclient.client import CONNECT_TIMEOUT_S

        async def connected() -> T:
            where = self.target
            connect_s = CONNECT_TIMEOUT_S if self.timeout is None else self.timeout
            connecting = kvclient.connect(
                where.address_texts, cluster=where.cluster, timeout=self.timeout, connect_timeout=connect_s
            )
            async with connecting.once() as kv:
                return await work(kv)

        try:
            return asyncio.run(connected())
        except NotConnected as error:
            addresses = self.target.addresses
            is_here = all(is_loopback(address.host) for address in addresses)
            if is_here and str(error).count("nobody listens") == len(addresses):
                raise NotConnected(f"nobody listens at {', '.join(map(str, addresses))}: {START}") from error
            raise


def _options(*options: Callable[[Decorated], Decorated]) -> Callable[[Decorated], Decorated]:
    def decorate(command: Decorated) -> Decorated:
        for option in reversed(options):
            command = option(command)
        return command

    return decorate


def _checked_timeout(context: click.Context, parameter: click.Parameter, timeout: float | None) -> float | None:
    if timeout is not None:
        options.seconds("timeout", timeout, TIMEOUT_S_MAX)
    return timeout


def target_options(command: Callable[..., None]) -> Callable[..., None]:
    """Let a command have a `Cluster` of its options: those which name one, and --store and --timeout if it has them."""

    @wraps(command)
    def run(**given: Any) -> None:
        where = {field.name: given.pop(field.name) for field in fields(Cluster) if field.name in given}
        command(cluster=Cluster(**where), **given)

    return _options(config_option, address_option, data_dir_option)(run)


timeout_option = click.option(
    "--timeout",
    type=float,
    metavar="SECONDS",
    callback=_checked_timeout,
    help="How long to try.  Default: the cluster's.",
)
store_options = _options(
    target_options,
    click.option("--store", default="default", show_default=True, help="The store that holds the key."),
    timeout_option,
)
consistency_option = click.option(
    "--consistency", type=click.Choice(["eventual", "quorum", "strong"]), help="Default: the store's."
)
write_options = _options(
    store_options,
    consistency_option,
    click.option("--etag", help="Only if this is the key's current ETag; otherwise exit code 3."),
    click.option("-w", metavar="N|any", help="Acknowledgements that an eventual write waits for."),
    json_option,
)


async def say_if_new(kv: Kv, store: str, *, writes: bool = False) -> bool:
    """Say that no store of this name holds a key, and which one may be meant; return whether it is so.

    `writes`: it will hold one now.
    """
    if kv.store(store).is_configured:
        return False
    try:
        known = await kv.stores(timeout=LOOK_S)
    except KvError:  # this is advice, and must not stand in the way
        return False
    if store in known:
        return False
    near = difflib.get_close_matches(store, known, 1)
    what = f"store {store!r} is new with this" if writes else f"there is no store {store!r} yet"
    meant = f"did you mean {near[0]!r}?" if near else "`kvnode stores` lists those that there are"
    show.remark(f"{what}{'' if writes and not near else f': {meant}'}")
    return True


def given_of(**options: Any) -> dict[str, Any]:
    """Return the options that were given: the rest is the store's to decide."""
    return {name: value for name, value in options.items() if value is not None and value is not False}


def _print_value(item: Item, raw: bool) -> None:
    """Print a value: JSON on one line, bytes as they are, and if it shall be raw, text too.

    A terminal gets bytes as they are only if it shall be raw: they may give it orders.
    """
    from kvnode.cli import lines

    if not item.is_json and not raw and show.is_terminal(sys.stdout):
        _print_bytes(item.raw)
    elif not item.is_json or (raw and isinstance(item.value, str)):
        sys.stdout.buffer.write(item.value.encode() if item.is_json else item.raw)
        if show.is_terminal(sys.stdout):
            show.say()
    else:
        show.say(lines.value_text(item))


def _print_bytes(value: bytes) -> None:
    """Show a person what bytes are: their text, or that they are none."""
    try:
        show.say(value.decode().removesuffix("\n"))
    except UnicodeDecodeError:
        show.say(
            f"{show.size(len(value))} that are no text: --raw prints them as they are, `> FILE` keeps them", err=True
        )


# -- the commands


@command(short_help="Print a value.")
@click.argument("keys", nargs=-1, required=True, metavar="KEY")
@store_options
@consistency_option
@click.option("-r", type=int, metavar="N", help="Replies that an eventual read waits for.")
@click.option("--at", metavar="NODE", help="Let this replica answer alone, from its own copy.")
@click.option("--explain", "explained", is_flag=True, help="Say on stderr who has answered, and how.")
@click.option("--raw", is_flag=True, help="Print text and bytes as they are: no quotes, no line break.")
@click.option("--snapshot", is_flag=True, help="Print several KEYs as they all stood at one moment: key, tab, value.")
@json_option
def get(
    keys: tuple[str, ...],
    cluster: Cluster,
    consistency: str | None,
    r: int | None,
    at: str | None,
    explained: bool,
    raw: bool,
    snapshot: bool,
    as_json: bool,
) -> None:
    """Print the value of KEY as JSON, or bytes as they are; exit code 1 if there is none."""
    from kvnode.cli import lines, replica

    if raw and as_json:
        raise click.UsageError("give either --raw or --json")
    given = given_of(consistency=consistency, r=r)
    if snapshot and not (given or at or explained or raw):
        _print_snapshot(cluster, keys, as_json)
        return
    if snapshot or len(keys) > 1:
        raise click.UsageError("give one KEY, or several with --snapshot, which is strong and goes with --json alone")
    (key,) = keys
    store = cluster.store
    absent = f"there is no key {show.as_json(key)} in store {store!r}"

    async def work(kv: Kv) -> Item | None:
        found = await kv.store(store).get(key, explain=explained, **given)
        if found is None and not await say_if_new(kv, store):
            show.remark(absent)
        return found

    if at is None:
        item = cluster.run(work)
    elif given:
        raise click.UsageError("--at lets one replica answer alone: leave out --consistency and -r")
    else:
        item = asyncio.run(replica.get(cluster.target, at, store, key, cluster.timeout or replica.TIMEOUT_S))
        if item is None:
            show.remark(f"{absent} at {at}")
    if item is None:
        sys.exit(NOT_FOUND)
    if explained and item.explain:
        show.say(show.how_it_was_read(item.explain), err=True)
    if as_json:
        show.say(lines.item_json(item))
    else:
        _print_value(item, raw)


def _print_snapshot(cluster: Cluster, keys: tuple[str, ...], as_json: bool) -> None:
    found = cluster.use(lambda store: store.snapshot(keys))
    for item in found.values():
        if item is not None:
            show.say(_scan_line(item, True, as_json))
    if absent := [key for key, item in found.items() if item is None]:
        show.remark(f"there is no key {', '.join(map(show.as_json, absent))} in store {cluster.store!r}")
        sys.exit(NOT_FOUND)


@command(short_help="Print a value whenever it changes.")
@click.argument("key")
@store_options
@json_option
def watch(key: str, cluster: Cluster, as_json: bool) -> None:
    """Print the value of KEY now, and whenever it has changed the latest one, until Ctrl-C.

    An empty line says that there is no such key; with --json, null.  Values in between may be left out.
    """
    from kvnode.cli import lines

    async def work(store: Store) -> None:
        async for item in store.watch(key):
            if item is None:
                show.say("null" if as_json else "")
            else:
                show.say(lines.item_json(item) if as_json else lines.dump_value(item))

    with suppress(KeyboardInterrupt):
        cluster.use(work)


@command(short_help="Store a value.")
@click.argument("key")
@click.argument("value", required=False)
@write_options
@click.option("--create", is_flag=True, help="Only if the key does not exist; otherwise exit code 3.")
@click.option("--ttl", type=float, metavar="SECONDS", help="How long the value lives.  Default: the store's.")
@click.option("--file", type=click.File("rb"), help="Store this file's bytes.")
@click.option("--as", "kind", type=click.Choice(["json", "text", "bytes"]), help="Store the value as this.")
@click.option("--raw", "kind", flag_value="bytes", type=str, help="The same as --as bytes.")
def put(
    key: str,
    value: str | None,
    cluster: Cluster,
    file: Any,
    kind: str | None,
    w: str | None,
    as_json: bool,
    **checks: Any,
) -> None:
    """Store VALUE under KEY and print the new ETag.

    VALUE is JSON if it parses as JSON (`1`, `true`, `{"a": 1}`), otherwise text (`hello`); --as decides otherwise.
    VALUE "-" (stdin) and --file store bytes unless --as says json or text.  A VALUE that begins with a dash stands
    after `--`: `kvnode put temperature -- -5`.
    """
    from kvnode.cli import lines

    if (value is None) == (file is None):
        raise click.UsageError("give either VALUE or --file")
    if value is None or value == "-":
        stored = lines.value_of_bytes((file or sys.stdin.buffer).read(), kind)
    else:
        stored = lines.value_of(value, kind)
    given = given_of(w=_copies(w), **checks)
    item = cluster.use(lambda store: store.put(key, stored, **given), writes=True)
    if item.explain and item.explain.get("superseded"):
        show.remark("the value is stored, but a later one stands over it (superseded)")
    show.say(show.as_json({"key": key, "etag": item.etag}) if as_json else item.etag)


@command(short_help="Add to an integer or a set.", context_settings={"ignore_unknown_options": True})  # `add stock -1`
@click.argument("key")
@click.argument("what", nargs=-1, required=True, metavar="AMOUNT|ELEMENT...")
@store_options
@click.option("--least", type=int, metavar="N", help="Only if the sum is at least N; otherwise exit code 3.")
@click.option("--ttl", type=float, metavar="SECONDS", help="How long a new value lives.  Default: the store's.")
@json_option
def add(key: str, what: tuple[str, ...], cluster: Cluster, as_json: bool, **bounds: Any) -> None:
    """Add AMOUNT, which may be negative, to the integer under KEY and print the sum.  An absent key counts as 0.

    It counts once, whatever fails meanwhile.  In a store of counters any node takes it, also one that is cut off.  In a
    store of sets it adds elements, and prints all.
    """
    given = given_of(**bounds)
    _changed(cluster.use(lambda store: store.add(key, _operand(store.type, what), **given), writes=True), as_json)


def _operand(type_: str, what: tuple[str, ...]) -> int | list[str]:
    """Return elements for a set, and one integer for everything else."""
    if type_ == "set":
        return list(what)
    for word in what:
        if not word.removeprefix("-").isdecimal():
            raise InvalidRequest(f"{word!r:.80} is not a valid integer: elements are for --store sets")
    if len(what) > 1:
        raise InvalidRequest(f"one integer can be added at a time, not {len(what)}")
    return int(what[0])


def _changed(item: Item, as_json: bool) -> None:
    show.say(show.as_json({"key": item.key, "value": item.value, "etag": item.etag}) if as_json else item.text or "")


@command(short_help="Remove elements of a set.")
@click.argument("key")
@click.argument("elements", nargs=-1, required=True, metavar="ELEMENT...")
@store_options
@json_option
def remove(key: str, elements: tuple[str, ...], cluster: Cluster, as_json: bool) -> None:
    """Remove each ELEMENT from the set under KEY, and print the others.  What is not in it is no error."""
    _changed(cluster.use(lambda store: store.remove(key, elements), writes=True), as_json)


@command(short_help="Delete a key.")
@click.argument("key")
@write_options
def delete(key: str, cluster: Cluster, w: str | None, as_json: bool, **checks: Any) -> None:
    """Delete KEY; deleting a key that does not exist is done, too."""
    given = given_of(w=_copies(w), **checks)
    cluster.use(lambda store: store.delete(key, **given))
    if as_json:
        show.say(show.as_json({"key": key, "deleted": True}))


def _copies(text: str | None) -> int | str | None:
    if text is None or text == "any":
        return text
    try:
        return int(text)
    except ValueError as error:
        raise InvalidRequest(f"-w {text} is neither a number of replicas nor any") from error


@command(short_help="List keys by prefix.")
@click.argument("prefix", default="")
@store_options
@click.option("--limit", type=click.IntRange(1), metavar="N", help="Stop after so many keys.")
@click.option("--values", is_flag=True, help="Print values too: key, tab, value.")
@json_option
def scan(prefix: str, cluster: Cluster, limit: int | None, values: bool, as_json: bool) -> None:
    """List the keys that begin with PREFIX, in order.

    The list is an eventual view: a write that is just under way, or one that only another replica has, may be missing.
    With --json one object per line.
    """

    async def work(kv: Kv) -> None:
        has_any = False
        async for item in kv.store(cluster.store).scan(prefix, values=values or as_json, limit=limit):
            has_any = True
            show.say(_scan_line(item, values, as_json))
        if not has_any:
            await say_if_new(kv, cluster.store)

    if show.is_terminal(sys.stdout):
        show.say("an eventual view of the store:", err=True)
    cluster.run(work)


def _scan_line(item: Item, values: bool, as_json: bool) -> str:
    from kvnode.cli import lines

    if as_json:
        return lines.item_json(item)
    key = item.key if item.key.isprintable() else show.as_json(item.key)
    return f"{key}\t{lines.dump_value(item)}" if values else key


@command(short_help="Show what each replica holds of a key.")
@click.argument("key")
@store_options
@json_option
def explain(key: str, cluster: Cluster, as_json: bool) -> None:
    """Show where KEY lives, what each replica holds of it, and who would answer a read now.

    Every replica is asked itself.  It may hold an accepted record, which is not known to be chosen, a committed one,
    which is, and an eventual write that no strong operation has taken in yet.  Ballots order the rounds of strong
    operations, b1 the oldest shown; a replica has promised to refuse lower ones.
    """
    from kvnode.cli import explanation

    facts = cluster.use(lambda store: store.explain(key))
    show.say(show.as_json(facts) if as_json else explanation.text_of(facts))


@command("import", short_help="Load JSON Lines.")
@click.argument("file")
@store_options
@click.option(
    "--consistency",
    type=click.Choice(["eventual", "quorum", "strong"]),
    default="strong",
    show_default=True,
    help="How each line is written.",
)
@click.option("--concurrency", type=click.IntRange(1, 4096), default=64, show_default=True, help="Writes in flight.")
@click.option("--keep-going", is_flag=True, help="Report bad lines and refused writes, and go on with the others.")
@click.option(
    "--progress", type=click.Path(path_type=Path), help="Where to note progress.  Default: FILE.kvnode-import."
)
@click.option("--again", is_flag=True, help="Forget earlier progress: write every line once more.")
@json_option
def import_(file: str, cluster: Cluster, as_json: bool, **choices: Any) -> None:
    """Load JSON Lines {"key": ..., "value": ...} from FILE, or from stdin if FILE is "-".

    Bytes stand as {"key": ..., "base64": ...}.  If a key occurs several times, its last line wins.  A line of `export
    --all` names its store, and goes there; any other goes to --store.  With "expires_at" a value expires at that time,
    and is left out if that has passed; null is never; without it the store's ttl counts.  Nothing is deleted: keys that
    the file does not name stay as they are.

    Progress is noted in FILE.kvnode-import.  Run the same command again after an interruption and it goes on where it
    stopped; after a crash the last hundred lines or so are written once more.  Stdin cannot be resumed.

    A bad line (not JSON, a bad key, too large) stops the import, or with --keep-going is reported and left out.  The
    exit code is 2 for bad lines, 4 if writes were refused, 5 if the outcome of some is unknown.
    """
    from kvnode.cli import transfer

    tried_s = transfer.TIMEOUT_S if cluster.timeout is None else cluster.timeout
    others = not _is_given("store")
    job = transfer.ImportJob(file=file, store=cluster.store, takes_others=others, timeout=tried_s, **choices)
    report = transfer.run_import(job, cluster.target)
    show.say(show.as_json(report.facts()) if as_json else report.sentence())
    sys.exit(report.exit_code)


@command(short_help="Write keys as JSON Lines.")
@click.argument("prefix", default="")
@store_options
@click.option("--all", "every", is_flag=True, help="Every store; each line names its own.")
@click.option(
    "--consistency",
    type=click.Choice(["eventual", "strong"]),
    default="strong",
    show_default=True,
    help="eventual: what single replicas have, also without a quorum.",
)
@click.option("--output", type=click.Path(path_type=Path, dir_okay=False), help="Write to this file.  Default: stdout.")
def export(prefix: str, cluster: Cluster, every: bool, consistency: str, output: Path | None) -> None:
    """Print every key that begins with PREFIX as JSON Lines {"key": ..., "value": ...}, in the order of the keys.

    `kvnode import` gives them back as they were: each value byte for byte, and with the time when it expires.

    It is no snapshot.  Keys are read one after the other while others write: of two keys that were written together
    one may be here as it was before.  What was written strongly before it began is in it, though a replica may have
    been away; an eventual write that only one replica has may be missing.  Deletes, ETags and the outcomes of
    operations are not part of it.

    With --output the file appears when it is complete; an interrupted export leaves FILE.partial, and the same
    command, within ten minutes, goes on after its last line.  Keep what goes to stdout only if the exit code is 0.
    """
    from kvnode.cli import dump

    if every and _is_given("store"):
        raise click.UsageError("give either --all or --store")
    show.remark("keys are read one after the other, while others may write: this is no snapshot")
    store = "" if every else cluster.store
    job = dump.ExportJob(store, prefix, output, cluster.target.cluster, consistency == "strong")

    async def work(kv: Kv) -> dump.Exported | None:
        if not every and await say_if_new(kv, cluster.store):
            return None
        return await dump.export(kv, job)

    exported = cluster.run(work)
    if exported is None:
        sys.exit(NOT_FOUND)
    show.say(exported.sentence(output), err=True)


@command(short_help="Write everything into one file.")
@click.argument("file", type=click.Path(path_type=Path, dir_okay=False))
@target_options
@timeout_option
@click.option(
    "--pace",
    type=click.IntRange(1, 100),
    default=50,
    show_default=True,
    metavar="PERCENT",
    help="The part of the time in which it reads; 100 is as fast as it can, and clients will notice.",
)
@json_option
def backup(file: Path, cluster: Cluster, pace: int, as_json: bool) -> None:
    """Write every key of every store into FILE, compressed and with checksums, while the cluster serves.

    Whatever a quorum had acknowledged when it began is in it, also if a replica lags or is dead.  It is no snapshot:
    each write between its beginning and its end may be in it or not.

    FILE appears, or is replaced, when it is complete.  Without a quorum, or for a user who is no admin, it fails.
    """
    from kvnode.cli.backup import take

    if str(file) == "-":
        raise click.UsageError("a backup needs a FILE; `kvnode export --all` writes to stdout")
    summary = cluster.run(lambda kv: take(kv, file, pace / 100))
    show.say(show.as_json(summary.facts()) if as_json else f"{file}: {summary.sentence()}")


@command(short_help="Fill an empty cluster from a backup.")
@click.argument("file", type=click.Path(dir_okay=False))
@target_options
@timeout_option
@click.option("--check", is_flag=True, help="Only check FILE and say what it holds; needs no cluster.")
@click.option("--concurrency", type=click.IntRange(1, 4096), default=512, show_default=True, help="Writes in flight.")
@click.option(
    "--progress", type=click.Path(path_type=Path), help="Where to note progress.  Default: FILE.kvnode-restore."
)
@json_option
def restore(file: str, cluster: Cluster, check: bool, concurrency: int, progress: Path | None, as_json: bool) -> None:
    """Fill an empty cluster of any size from FILE, which `kvnode backup` wrote.  Keep clients away until it is done.

    Nothing is written if FILE is damaged or the cluster holds a key.  In the end everything is read back and compared
    with the backup.  After an interruption the same command goes on where it stopped.

    The key lock-tokens of each store is raised by 2^32, so that no lock gets a token that was given after the backup.
    """
    from kvnode.cli import archive, transfer
    from kvnode.cli.restore import fill

    cluster.timeout = tried_s = cluster.timeout or transfer.TIMEOUT_S
    job = transfer.ImportJob(file, "default", True, tried_s, "strong", concurrency, False, progress, again=False)
    with transfer.opened(file) as opened:
        summary = archive.check(opened, file)
        if check:
            show.say(show.as_json(summary.facts()) if as_json else f"{file} is whole: {summary.sentence()}")
            return
        show.remark(f"{file}: {summary.sentence()}")
        report = cluster.run(lambda kv: fill(kv, cluster.target, job, opened, summary))
    verdict = "; counts and digests are those of the backup" if report.is_complete else ""
    show.say(show.as_json(report.facts()) if as_json else report.sentence() + verdict)
    sys.exit(report.exit_code)


def _is_given(option: str) -> bool:
    """Return whether an option of this command was typed."""
    return click.get_current_context().get_parameter_source(option) is ParameterSource.COMMANDLINE


@command(short_help="List them.")
@target_options
@timeout_option
@json_option
def stores(cluster: Cluster, as_json: bool) -> None:
    """List the stores: those that the cluster file names, and every other that holds a key.

    A store need not be made: it is there with its first key, and has the settings of [stores.default] unless it has a
    table of its own.
    """
    found = cluster.run(lambda kv: kv.stores())
    if as_json:
        show.say(show.as_json([{"store": name, **facts} for name, facts in found.items()]))
    else:
        show.say(show.table(show.STORE_HEADERS, show.store_rows(found)))


COMMANDS: tuple[click.Command, ...] = (
    get,
    watch,
    put,
    add,
    remove,
    delete,
    scan,
    stores,
    import_,
    export,
    backup,
    restore,
    explain,
)
