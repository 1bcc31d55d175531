"""The backup file format: a header line, the lines of `export --all` and a summary line, compressed with gzip.

The summary holds a key count and a digest for each store, and a SHA-256 checksum that detects a truncated or corrupt
file. A backup that has been unpacked is read too. See docs/development/formats.md.
"""

from __future__ import annotations

import gzip
import hashlib
import sys
import zlib
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from datetime import datetime
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryFile, gettempdir
from typing import IO, Any

import msgspec
from xxhash import xxh3_64_intdigest

from kvclient import ConfigError, InvalidRequest, Item
from kvclient.internal import item_expires_ms
from kvclient.wire.lock_keys import TOKENS
from kvclient.wire.stores import MAJORITY
from kvnode.tools.admin import output
from kvnode.tools.admin.progress_line import Step
from kvnode.tools.bulk import exporter, jsonl
from kvnode.tools.bulk.backup import archive_limits
from kvnode.tools.bulk.backup.archive_limits import GZIP_MAGIC
from kvnode.util import destination

_compressor: Callable[..., Any] = import_module("isal.isal_zlib" if find_spec("isal") else "zlib").compressobj
"""Creates a gzip compressor: ISA-L's where it is installed (x86-64, ARM64), and otherwise zlib's.

ISA-L writes the same format in a fifth to an eighth of the time.
"""

FORMAT = 1
SUMMARY_BYTES_MAX = 16 << 20
"""Maximum length of a backup's last line, which summarizes its stores. It allows more than 80,000 stores."""
SALVAGE_WARNING = (
    "acknowledged writes may be missing from a salvaged backup, and writes that were never acknowledged may be present"
)
_UNPACKED_START = b'{"%b":' % jsonl.BEGIN.encode()
_FIRST_LINE = msgspec.json.encode({jsonl.BEGIN: FORMAT}) + b"\n"
_LEVEL = 1
"""The gzip level of backups. It is a fast one, because compression shares a core with the rest of the backup."""
_RATIO = 256
"""The highest compression ratio of a backup that this module writes.

The writer pads the file to stay within it. Otherwise the ISA-L compressor could exceed the ratio at which readers
reject a file as a decompression bomb (`archive_limits.RATIO_MAX`).
"""
_EMPTY_BLOCK = b"\0\0\0\xff\xff"
"""An empty deflate block, used as padding to lower a backup's compression ratio.

It is valid after a sync flush of the compressor.
"""
_SLICE_BYTES = 1 << 20
_TOKEN_DIGITS_MAX = 18
"""Maximum number of digits in a store's fencing token counter.

A restore increases the counter, so a longer number could overflow 64 bits.
"""


class Tally(msgspec.Struct):
    """Key counts and a content digest for one store, independent of key order and cluster size."""

    type: str
    keys: int = 0
    expiring: int = 0
    """Number of keys with an expiry time. They are left out of the digest, which would otherwise change over time."""
    lock_tokens: int | None = None
    """The value of the counter that issues fencing tokens for the store's locks, or None if there is none.

    It is left out of the digest because a restore increases it.
    """
    digest: str = "0" * 16
    """Sum modulo 2^64 of the XXH3-64 hashes of the keys' export lines, in hexadecimal.

    It excludes keys with an expiry time and the fencing token counter.
    """

    @property
    def user_keys(self) -> int:
        """The number of keys that users see. Like a scan or a count, it leaves out the fencing token counter."""
        return self.keys - (self.lock_tokens is not None)

    @property
    def permanent(self) -> int:
        """The number of keys that the store's digest covers.

        Keys with an expiry time and the fencing token counter are not included.
        """
        return self.user_keys - self.expiring

    def add(self, store: str, items: list[Item]) -> list[bytes]:
        """Add `items` to the counts and the digest, and return their lines in the format of `export --all`."""
        found = jsonl.dump_all(store, items)
        digest = int(self.digest, 16)
        for item, line in zip(items, found, strict=True):
            if item.key == TOKENS and self.type == "value" and _is_count(item):
                self.lock_tokens = int(item.raw)
            elif item_expires_ms(item):
                self.expiring += 1
            else:
                digest += xxh3_64_intdigest(line)
        self.keys += len(items)
        self.digest = f"{digest % 2**64:016x}"
        return found


def _is_count(item: Item) -> bool:
    digits = item.raw.strip().removeprefix(b"-")
    return item.is_json and digits.isdigit() and len(digits) <= _TOKEN_DIGITS_MAX


class Summary(msgspec.Struct, omit_defaults=True):
    """The last line of a backup: when it was taken, what each store holds, and a checksum."""

    since: datetime
    until: datetime
    stores: dict[str, Tally]
    sha256: str
    """The SHA-256 checksum of all lines of the backup before this summary line."""
    salvaged: bool = False
    """True if `kvnode salvage` wrote the backup."""
    snapshot_at: datetime | None = None
    """The instant whose data the backup holds, by the cluster's clock, or None if it is not a snapshot (R115)."""
    settings: dict[str, dict[str, bool | int | float | str]] = msgspec.field(default_factory=dict)
    """The settings of each configured store, by store name and then by setting name as in cluster.toml.

    Older backups have none, and those from `kvnode salvage` have only `hash_tags`.
    """
    cluster: str = ""
    """The name of the cluster that the backup was taken from. Backups of releases before 0.7 have none."""
    majority: list[str] = msgspec.field(default_factory=list)
    """Only in a file of release 0.13: the stores with `w = "majority"`, whose `settings` there omit `w`."""
    node_ids: list[int] = msgspec.field(default_factory=list)
    """The ids by which `former_backup` recognizes the cluster. Salvaged backups and those before 0.14 have none."""
    only: list[str] = msgspec.field(default_factory=list)
    """The stores to which `--store` has limited the backup. None at all means every store."""

    @property
    def keys(self) -> int:
        """The total number of keys in all stores, including the fencing token counters. Each has one line."""
        return sum(tally.keys for tally in self.stores.values())

    @property
    def lines(self) -> int:
        """The number of lines in the backup: one for each key, the header, and this summary."""
        return self.keys + 2

    def stats(self) -> dict[str, Any]:
        """Return the summary as a dictionary for `--json` output."""
        settings = {
            name: {"r": MAJORITY, **table} if table.get("w") == MAJORITY else table  # the file omits that default
            for name, table in self.settings.items()
        }
        return {"keys": self.keys, **msgspec.to_builtins(self), "settings": settings}

    def describe_keys(self) -> str:
        """Return the key counts as human-readable text, without the fencing token counters."""
        counts = {name: tally.user_keys for name, tally in self.stores.items() if tally.user_keys}
        stores = exporter.format_store_counts(counts)
        return f"{output.counted(sum(counts.values()), 'key')}{stores and f' ({stores})'}"

    def describe(self) -> str:
        """Return the summary as one human-readable line."""
        keys = self.describe_keys() + (f" of cluster {self.cluster!r:.200}" if self.cluster else "")
        if self.only:
            keys += (
                f", limited to store{'s' * (len(self.only) > 1)} {', '.join(f'{name!r:.200}' for name in self.only)}"
            )
        if self.salvaged:
            return f"{keys}, salvaged at {self.until:%F %T} UTC; {SALVAGE_WARNING}"
        if self.snapshot_at is not None:
            instant = f"{self.snapshot_at:%F %T}.{self.snapshot_at.microsecond // 1000:03}"
            return f"{keys}, a snapshot at {instant} UTC"
        return (
            f"{keys}, taken from {self.since:%F %T} to {self.until:%F %T} UTC; not a snapshot: writes"
            " made during that time may or may not be included"
        )


class Writer:
    """Writes a backup to an empty file. The file is complete after `end`. Every method may raise OSError."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self._gzip = _compressor(_LEVEL, wbits=16 + zlib.MAX_WBITS)
        self._checksum = hashlib.sha256()
        self._excess_bytes = 0
        """Number of uncompressed bytes written beyond what the maximum compression ratio allows for the file's size.

        When this number grows too large, the writer adds padding to the compressed file, which lowers the ratio.
        """
        self._write(_FIRST_LINE)

    def add(self, items: list[Item], exported: list[bytes]) -> None:
        """Write `items` to the backup.

        `exported` holds one JSON line for each item. This method adds the item's creation time to that line.
        """
        pairs = zip(items, exported, strict=True)
        encode = msgspec.json.encode
        self._write(b"".join([b'%b,"created_at":%b}\n' % (line[:-1], encode(item.created_at)) for item, line in pairs]))

    def end(
        self,
        since: datetime,
        until: datetime,
        stores: dict[str, Tally],
        *,
        salvaged: bool = False,
        snapshot_at: datetime | None = None,
        settings: dict[str, dict[str, Any]] | None = None,
        cluster: str = "",
        node_ids: Iterable[int] = (),
        only: Iterable[str] = (),
    ) -> Summary:
        """Write the summary line, flush the compressor and return the summary.

        Raises ConfigError if there are so many stores that `check` would reject the backup.
        """
        checksum = self._checksum.hexdigest()
        summary = Summary(
            since, until, stores, checksum, salvaged, snapshot_at, settings or {}, cluster, node_ids=sorted(node_ids),
            only=sorted(only),
        )  # fmt: skip
        line = msgspec.json.encode({jsonl.END: summary}) + b"\n"
        if len(line) > SUMMARY_BYTES_MAX:
            raise ConfigError(f"{len(stores):,} stores are too many for a backup; use `kvnode export --all`")
        self._write(line)
        self._file.write(self._gzip.flush())
        return summary

    def _write(self, data: bytes) -> None:
        self._checksum.update(data)
        for at in range(0, len(data), _SLICE_BYTES):
            part = memoryview(data)[at : at + _SLICE_BYTES]
            self._excess_bytes += len(part)
            self._store(self._gzip.compress(part))
            if self._excess_bytes > _SLICE_BYTES:
                self._store(self._gzip.flush(zlib.Z_SYNC_FLUSH))
                self._store(_EMPTY_BLOCK * (self._excess_bytes // (_RATIO * len(_EMPTY_BLOCK))))

    def _store(self, compressed: bytes) -> None:
        self._excess_bytes -= _RATIO * len(compressed)
        self._file.write(compressed)


@contextmanager
def writing(path: Path, command: str) -> Iterator[IO[bytes]]:
    """A context manager that opens `path` for writing a backup. A regular file appears only if the block succeeds.

    Raises ConfigError if the destination cannot be written or is a terminal.
    """
    with destination.writing(path, command) as file:
        if file.isatty():
            raise ConfigError("a backup is binary and cannot be written to a terminal; name a file or use a pipe")
        yield file


def decompressed(file: IO[bytes]) -> IO[bytes]:
    """Rewind a backup file and return a stream of its decompressed content."""
    file.seek(0)
    head = file.read(len(GZIP_MAGIC))
    file.seek(0)
    return archive_limits.content(head, file)


def unverified_summary(file: IO[bytes]) -> Summary | None:
    """Return the summary of a backup without parsing its keys, or None if `file` does not start like a backup.

    Raises ValueError if the backup is truncated or corrupt, and OSError if it cannot be read.
    """
    try:
        content = decompressed(file)
        if content.read(len(_UNPACKED_START)) != _UNPACKED_START:
            return None
        tail = deque(iter(partial(content.read, _SLICE_BYTES), b""), maxlen=SUMMARY_BYTES_MAX // _SLICE_BYTES + 2)
    except (EOFError, gzip.BadGzipFile, zlib.error) as error:
        raise ValueError("the file is truncated or corrupt") from error
    return _parse_summary(b"".join(tail).rstrip().rpartition(b"\n")[2])


@contextmanager
def verified(name: str, *, rereads: bool) -> Iterator[tuple[IO[bytes], Summary]]:
    """Open and `check` the backup `name`, or stdin for "-", and yield the file and its summary.

    Pass `rereads=True` to read the file again after the check; input that cannot be rewound, such as a pipe, is then
    copied to an anonymous temporary file. Raises InvalidRequest.
    """
    copy = None
    with ExitStack() as stack:
        try:
            if name != "-":
                file: IO[bytes] = stack.enter_context(open(name, "rb"))
            elif sys.stdin is None or sys.stdin.isatty():
                raise InvalidRequest("stdin is closed or a terminal; pipe a backup into the command, or name a file")
            else:
                file, name = sys.stdin.buffer, "stdin"
            if rereads and not (file.seekable() and file.tell() == 0):
                copy = stack.enter_context(_temporary_file(name))
            summary = check(file, name, copy)
            if copy is not None:
                copy.flush()
        except OSError as error:
            with suppress(OSError):  # closing the copy repeats a failed write
                stack.close()
            doing = f"copy {name} to {gettempdir()} (TMPDIR)" if copy else f"read {name}"
            raise InvalidRequest(f"cannot {doing}: {error.strerror or error}") from error
        yield copy or file, summary


def _temporary_file(name: str) -> IO[bytes]:
    try:
        return TemporaryFile()
    except OSError as error:
        raise InvalidRequest(
            f"cannot copy {name} to a temporary file: {error.strerror or error}; set TMPDIR to a writable directory"
        ) from error


def check(file: IO[bytes], name: str, copy: IO[bytes] | None = None) -> Summary:
    """Read a backup once, verify its checksum and size limits, and return its summary.

    If `copy` is given, the compressed bytes are written to it as they are read.

    Raises InvalidRequest if the file is not a complete backup, and OSError if it cannot be read.
    """
    head = file.read(len(GZIP_MAGIC))
    if head != GZIP_MAGIC:
        head += file.read(len(_UNPACKED_START) - len(head))
    if head.startswith(b"SQLite"):
        raise InvalidRequest(
            f"{name} is an SQLite database, and no ordinary backup; if it is a continuous backup, name its file,"
            " because that cannot be read from a pipe"
        )
    if head not in (GZIP_MAGIC, _UNPACKED_START):
        remedy = "use `kvnode import` for the output of `kvnode export`" if head else "it is empty"
        raise InvalidRequest(f"{name} is not a backup; {remedy}")
    try:
        with output.step("verifying the backup", "lines") as step:
            return _summary(archive_limits.pieces(head, file, copy), step)
    except (EOFError, gzip.BadGzipFile, zlib.error, ValueError) as error:
        why = "the file is truncated" if isinstance(error, EOFError) else error
        raise InvalidRequest(f"cannot restore {name} ({why}); nothing was written: use another copy") from error


def _summary(pieces: Iterator[bytes], step: Step) -> Summary:
    checksum = hashlib.sha256()
    last = [next(pieces, b"")]
    size = 0
    if last != [_FIRST_LINE]:
        raise ValueError(f"unknown header {last[0][:40]!r}; this version reads backup format {FORMAT}")
    for piece in pieces:
        if last[-1].endswith(b"\n") or size > SUMMARY_BYTES_MAX:  # then it is not the summary
            for earlier in last:
                checksum.update(earlier)
            step.done += 1
            last = []
            size = 0
        last.append(piece)
        size += len(piece)
    summary = _parse_summary(b"".join(last))
    if summary.sha256 != checksum.hexdigest():
        raise ValueError("SHA-256 checksum mismatch")
    return summary


def _parse_summary(line: bytes) -> Summary:
    try:
        summary = msgspec.json.decode(line, type=dict[str, Summary])[jsonl.END]
    except (msgspec.DecodeError, KeyError, RecursionError) as error:
        raise ValueError("the summary line is missing or corrupt") from error
    settings = summary.settings | {name: summary.settings.get(name, {}) | {"w": MAJORITY} for name in summary.majority}
    return msgspec.structs.replace(summary, settings=settings, majority=[])
