"""The command `import`. `kvnode.tools.bulk.importing.importer` does the work."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from kvclient import InvalidRequest, Ttl
from kvclient.internal import parse_ttl_ms
from kvnode.tools.admin.output import as_json as to_json
from kvnode.tools.admin.output import echo
from kvnode.tools.cli.base import command
from kvnode.tools.cli.options import ClusterOptions, Duration, json_option, store_options


def _checked_encoding(context: click.Context, parameter: click.Parameter, encoding: str | None) -> str | None:
    try:
        "a".encode(encoding or "utf-8")
    except (LookupError, ValueError) as error:
        raise click.BadParameter(f"unknown text encoding {encoding!r:.80}; examples are cp1252 and utf-16") from error
    return encoding


def _checked_delimiter(context: click.Context, parameter: click.Parameter, given: str | None) -> str | None:
    if given in ("tab", r"\t"):
        return "\t"
    if given is not None and (len(given) != 1 or not given.isascii() or given.isalnum() or given in '"\\\r\n'):
        raise click.BadParameter(f"expected one ASCII character such as ';', or tab, not {given!r:.80}")
    return given


def _checked_ttl(context: click.Context, parameter: click.Parameter, ttl: Ttl | None) -> Ttl | None:
    try:
        parse_ttl_ms("never" if ttl is None else ttl)
    except InvalidRequest as error:
        raise click.BadParameter(str(error)) from error
    return ttl


def _checked_serializer(context: click.Context, parameter: click.Parameter, name: str | None) -> str | None:
    if name is None:
        return None
    from kvnode.tools.bulk.importing.django_entries import serializer_format

    try:
        return serializer_format(name)
    except ValueError as error:
        raise click.BadParameter(str(error)) from error


@command("import", short_help="Import keys from JSON, CSV, Redis, Consul or etcd.")
@click.argument("file")
@store_options
@click.option(
    "--format",
    "format_",
    type=click.Choice(["jsonl", "json-array", "json-object", "csv", "tsv", "consul", "etcd", "dynamodb"]),
    help="Format of FILE. Default: detected.",
)
@click.option(
    "--encoding",
    metavar="NAME",
    callback=_checked_encoding,
    help="Encoding of a FILE that has no byte order mark, such as cp1252. Default: UTF-8.",
)
@click.option(
    "--as",
    "kind",
    type=click.Choice(["json", "text", "bytes"]),
    help="Store values as this type. Default: text for CSV and TSV, bytes for Redis, Consul and etcd.",
)
@click.option(
    "--key-column",
    metavar="NAME",
    multiple=True,
    help="Column, or field of JSON records, that holds the key; repeat it to join several with a slash. Default: key.",
)
@click.option(
    "--value-column",
    metavar="NAME",
    multiple=True,
    help="Column or field that holds the value; repeat it to store a JSON object. Default: all the others.",
)
@click.option(
    "--expiry-column",
    metavar="NAME",
    help="Column or field that holds the key's expiry, as a Unix time or an ISO 8601 time. Expired rows are skipped.",
)
@click.option(
    "--data-column",
    metavar="NAME",
    multiple=True,
    help="Column or field that is ordinary data, although it is named like an expiry, as ttl or expires_at are. May be"
    " repeated.",
)
@click.option(
    "--ttl",
    type=Duration("never"),
    callback=_checked_ttl,
    metavar="SECONDS|never",
    help="Time to live of the entries that do not say when they expire. Of etcd's keys, only those with a lease get"
    " it. Default: the store's setting.",
)
@click.option(
    "--delimiter",
    metavar="CHARACTER",
    callback=_checked_delimiter,
    help="Character between the cells of a table, or `tab`. Default: detected.",
)
@click.option("--no-header", is_flag=True, help="The CSV or TSV file has no header; its columns are named 1, 2, ...")
@click.option(
    "--quoting",
    type=click.Choice(["csv", "backslash", "cqlsh", "none"]),
    help="How a CSV or TSV cell in quotes writes a quote: doubled (csv), or after a backslash. Cassandra's"
    " cqlsh also escapes backslashes twice. With"
    " none, quotes are ordinary characters. Default: csv, unless that would join rows of a TSV file.",
)
@click.option("--strip-prefix", default="", metavar="PREFIX", help="Remove PREFIX from every key, which must have it.")
@click.option("--add-prefix", default="", metavar="PREFIX", help="Put PREFIX before every key, after --strip-prefix.")
@click.option(
    "--match", metavar="PATTERN", help="Import only the Redis keys that match this pattern, such as 'user:*'."
)
@click.option(
    "--convert",
    type=click.Choice(["django", "django-redis"]),
    help="Convert the cache entries and sessions that this backend wrote to Redis for kvnode's Django backend.",
)
@click.option(
    "--serializer",
    metavar="NAME",
    callback=_checked_serializer,
    help="The serializer of the cache for --convert: pickle, json, msgpack, custom, or its dotted path from the"
    " settings. custom-int is a custom one that writes integers as digits. Default: pickle.",
)
@click.option(
    "--consistency",
    type=click.Choice(["eventual", "quorum", "strong"]),
    default="strong",
    show_default=True,
    help="Consistency level of the writes.",
)
@click.option(
    "--concurrency", type=click.IntRange(1, 4096), default=64, show_default=True, help="Number of concurrent writes."
)
@click.option("--allow-repeats", is_flag=True, help="Accept rows or records with the same key; the last one wins.")
@click.option(
    "--allow-partial",
    is_flag=True,
    help="Accept an input that is known to be only a part, such as one page of a scan or an empty pipe.",
)
@click.option("--keep-going", is_flag=True, help="Report invalid lines and rejected writes, and continue.")
@click.option(
    "--progress", type=click.Path(path_type=Path), help="File in which to save progress. Default: FILE.kvnode-import."
)
@click.option("--again", is_flag=True, help="Ignore saved progress and start from the first line.")
@json_option
def import_(
    file: str,
    cluster: ClusterOptions,
    as_json: bool,
    format_: str | None,
    encoding: str | None,
    kind: str | None,
    key_column: tuple[str, ...],
    value_column: tuple[str, ...],
    expiry_column: str | None,
    data_column: tuple[str, ...],
    delimiter: str | None,
    no_header: bool,
    quoting: str | None,
    match: str | None,
    convert: str | None,
    serializer: str | None,
    **choices: Any,
) -> None:
    """Import keys and values from FILE, from stdin if FILE is "-", or from Redis if FILE is a URL.

    FILE may be JSON Lines {"key": ..., "value": ...}, a JSON array of such objects, a JSON object of keys and values,
    CSV, TSV, or the output of `kvnode scan --json`, `consul kv export` or `etcdctl get --prefix -w json`. It may be
    compressed with gzip. The command prints the format that it detects, and asks for an option if FILE is ambiguous.
    With --key-column, FILE may be an array or lines of any JSON records, or DynamoDB's JSON. The last line of the
    output says whether the import is complete.

    A Redis URL is redis://USER:PASSWORD@HOST:PORT/DB, or rediss://... for TLS, and needs the package redis. The
    password may be in REDISCLI_AUTH instead. Keys keep their expiry times. Strings keep their bytes; hashes, lists,
    sets and sorted sets become JSON. Any other key is reported and skipped, and the exit code is then 2.

    Write bytes as {"key": ..., "base64": ...}. If such lines repeat a key, the last one wins. A line with a "store"
    field, as written by `export --all`, goes to that store; other lines go to --store. "expires_at" sets the expiry
    time (null means never), and lines that have already expired are skipped. Keys that are not in the file are left
    unchanged. So is the key of an expired line, which is reported, unless this run wrote it.

    If a column or field is named like an expiry, such as "ttl", the import stops until --expiry-column or --data-column
    says what it means.

    To copy keys to another prefix, run `kvnode export old/ | kvnode import - --strip-prefix old/ --add-prefix new/`.

    Progress is saved in FILE.kvnode-import. After an interruption, run the same command again to resume. After a crash,
    about the last hundred lines are written again. An import from stdin or Redis cannot be resumed.

    An invalid entry stops the import. Examples are a value that is too large, a repeated key in a table or in records,
    and an etcd lease if neither --ttl nor the store gives a TTL. With --keep-going, the entry is reported and skipped,
    except that a repeated key gets its last value. The exit code is 2 if entries were invalid or the input is known to
    lack data, 4 if writes were rejected, and 5 if the outcome of some writes is unknown.
    """
    from kvnode.tools.bulk.importing import formats, importer
    from kvnode.tools.bulk.importing.columns import Columns

    if expiry_column is not None and expiry_column.casefold() in map(str.casefold, data_column):
        raise click.UsageError(
            "--expiry-column and --data-column name the same column; to store the expiry in the value too, name it with"
            " --value-column"
        )
    timeout_s = cluster.timeout or cluster.target.options.get("timeout", importer.TIMEOUT_S)
    is_store_given = click.get_current_context().get_parameter_source("store") is ParameterSource.COMMANDLINE
    columns = Columns(
        keys=tuple(dict.fromkeys(key_column)),
        values=value_column,
        has_header=not no_header,
        quoting=quoting,
        expiry=expiry_column,
        delimiter=delimiter,
        data=data_column,
    )
    choices["reading"] = formats.ReadOptions(format_, encoding, kind, columns, match, convert, serializer)
    job = importer.ImportJob(
        file=file, store=cluster.store, allows_other_stores=not is_store_given, timeout=timeout_s, **choices
    )
    report = importer.run_import(job, cluster.target)
    stats = {**report.stats(), "repeated": report.repeated, "doubts": report.gaps + report.doubts}
    echo(to_json(stats) if as_json else report.conclude())
    sys.exit(report.exit_code)
