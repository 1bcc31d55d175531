"""The format of a continuous backup: its tables, and the encoding of a value. See docs/development/formats.md.

A *record* is one value of one key. It is stored once, with the range of points that have it. If "stock" is 9 at points
1 to 3 and 8 since point 4, then `past` has a row with first = 1 and ended = 4, and `live` has one with first = 4.
Reading a point thus costs its keys and the changes since, however long the history before it is.

Keys and values appear only in `slots`, so that they can be erased. The other tables have their hashes.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from hashlib import blake2b
from pathlib import Path
from typing import NamedTuple

import msgspec
from xxhash import xxh3_64_intdigest

from kvclient import ConfigError, InvalidRequest, Item
from kvclient.internal import item_content, item_expires_ms
from kvclient.wire.values import Version
from kvnode.util.continuous_mark import APPLICATION_ID

FORMAT = 1
PACKING_FORMAT = 2
"""The format while some slots are in the table `packed_slots`, where release 0.13 would not find them."""
PAGE_BYTES = 4096
CACHE_BYTES = 32 << 20
SETTINGS = f"PRAGMA page_size = {PAGE_BYTES}; PRAGMA auto_vacuum = FULL;"
"""These apply only before the first table is created, or with the next VACUUM."""
SCHEMA = f"""
PRAGMA application_id = {APPLICATION_ID};
PRAGMA user_version = {FORMAT};
CREATE TABLE remembered (name TEXT PRIMARY KEY, json BLOB NOT NULL) WITHOUT ROWID;
CREATE TABLE scopes (id INTEGER PRIMARY KEY, json BLOB NOT NULL);
CREATE TABLE points (
    number INTEGER PRIMARY KEY, time_ms INTEGER NOT NULL, interval_ms INTEGER NOT NULL, covered_ms INTEGER NOT NULL,
    keys INTEGER NOT NULL, digest INTEGER NOT NULL, scope INTEGER NOT NULL, checksum INTEGER NOT NULL
);
CREATE TABLE live (
    name BLOB PRIMARY KEY, first INTEGER NOT NULL, hash INTEGER NOT NULL, slot INTEGER NOT NULL
) WITHOUT ROWID;
CREATE TABLE past (
    ended INTEGER NOT NULL, name BLOB NOT NULL, first INTEGER NOT NULL, hash INTEGER NOT NULL, slot INTEGER NOT NULL,
    PRIMARY KEY (ended, name)
) WITHOUT ROWID;
CREATE INDEX past_by_name ON past (name);
CREATE TABLE slots (id INTEGER PRIMARY KEY, record BLOB NOT NULL);
CREATE TABLE free_slots (size INTEGER NOT NULL, id INTEGER NOT NULL, PRIMARY KEY (size, id)) WITHOUT ROWID;
"""
NODE_IDS = "node_ids"
"""The name under which the table `remembered` has the ids of the cluster's nodes."""
RECORD_BYTES_MAX = "record_bytes_max"
"""The name under which it has `Space.record_bytes_max`."""
HASHES = 1 << 63
"""Hashes and their sums are taken modulo this number, because SQLite's integers are signed."""
EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
MS = timedelta(milliseconds=1)
_LENGTH_BYTES = 4
_NAME_BYTES = 16
_BUSY_S = 10.0

Page = Mapping[str, Sequence[Item]]
"""Some items of a snapshot, by the name of their store."""


class Damaged(InvalidRequest):
    """A continuous backup is corrupt, or was copied while the follower wrote it."""

    def __init__(self, path: Path, cause: object) -> None:
        super().__init__(
            f"{path} is damaged, or was copied while the follower wrote it ({cause}); use another copy, or see whether"
            f" `kvnode restore {path} --check` finds other points intact"
        )
        self.cause = str(cause)


class CannotWrite(ConfigError):
    """The disk is full or has failed. The file is unchanged, and a later attempt may succeed."""


class Record(NamedTuple):
    """One value of one key. Like a backup, it has no version."""

    store: str
    key: str
    expires_ms: int
    created_ms: int
    content: bytes
    state: bytes

    def item(self) -> Item:
        """Return the value as an item, whose version is empty."""
        return Item(self.key, Version(b""), self.content, self.expires_ms, self.created_ms, None, self.state)


_pack = msgspec.msgpack.Encoder().encode
_unpack = msgspec.msgpack.Decoder(Record).decode


def name_of(store: str, key: str) -> bytes:
    """Return the hash by which the file finds a key. It is cryptographic, because users choose the keys."""
    return blake2b(f"{store}\0{key}".encode(), digest_size=_NAME_BYTES).digest()


def encode_page(page: Page) -> dict[bytes, bytes]:
    """Return the encoded record of each item, by its `name_of`."""
    return {name_of(store, item.key): _encode(store, item) for store, items in page.items() for item in items}


def _encode(store: str, item: Item) -> bytes:
    created_ms = ((item.created_at or EPOCH) - EPOCH) // MS
    packed = _pack((store, item.key, item_expires_ms(item), created_ms, item_content(item), item.state))
    return len(packed).to_bytes(_LENGTH_BYTES, "big") + packed


def unpadded(slot: object) -> bytes:
    """Return the encoded record at the start of a slot. A damaged slot gives bytes with the wrong hash."""
    if not isinstance(slot, bytes):
        return b""
    return slot[: _LENGTH_BYTES + int.from_bytes(slot[:_LENGTH_BYTES], "big")]


def decode(encoded: bytes) -> Record:
    """Decode a record. Raises msgspec.DecodeError."""
    return _unpack(encoded[_LENGTH_BYTES:])


def hash_of(encoded: bytes) -> int:
    """Return the hash of an encoded record. A point's digest is the sum of these."""
    return xxh3_64_intdigest(encoded) % HASHES


def connect(path: Path, options: str, *, has_private_index: bool = False) -> sqlite3.Connection:
    """Open a continuous backup with the `options` of an SQLite URI. Raises InvalidRequest and sqlite3.Error.

    The connection begins no transaction by itself. Any thread may use it, but only one at a time. With
    `has_private_index`, it keeps the index of the log in its own memory, and not in `FILE-shm`.
    """
    uri = f"{path.absolute().as_uri()}?{options}"
    db = sqlite3.connect(uri, uri=True, timeout=_BUSY_S, isolation_level=None, check_same_thread=False)
    try:
        if has_private_index:
            db.setconfig(sqlite3.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE)
            db.execute("PRAGMA locking_mode = EXCLUSIVE")
        db.execute("PRAGMA trusted_schema = OFF")
        if db.execute("PRAGMA application_id").fetchone() != (APPLICATION_ID,):
            raise InvalidRequest(f"{path} is not a continuous backup; name the file of `kvnode backup --follow`")
        if (found := db.execute("PRAGMA user_version").fetchone()[0]) not in (FORMAT, PACKING_FORMAT):
            raise InvalidRequest(f"{path} has format {found}, which this release cannot read; upgrade kvnode")
        db.execute(f"PRAGMA cache_size = -{CACHE_BYTES >> 10}")
    except BaseException:
        db.close()
        raise
    return db


def remember(db: sqlite3.Connection, name: str, value: object) -> None:
    """Store a value in the table `remembered`."""
    db.execute("REPLACE INTO remembered VALUES (?, ?)", (name, msgspec.json.encode(value)))


def pragma(db: sqlite3.Connection, name: str) -> int:
    """Return the value of a numeric pragma."""
    return int(db.execute(f"PRAGMA {name}").fetchone()[0])


def is_environmental(error: sqlite3.Error) -> bool:
    """Return whether `error` comes from the disk, the permissions or another process, and not from the file's bytes."""
    return getattr(error, "sqlite_errorcode", 0) & 0xFF in (
        sqlite3.SQLITE_BUSY, sqlite3.SQLITE_CANTOPEN, sqlite3.SQLITE_FULL, sqlite3.SQLITE_IOERR, sqlite3.SQLITE_PERM,
        sqlite3.SQLITE_PROTOCOL, sqlite3.SQLITE_READONLY,
    )  # fmt: skip


@contextmanager
def reading(path: Path) -> Iterator[None]:
    """A context manager that turns the errors of reading `path` into InvalidRequest, or its subclass `Damaged`."""
    try:
        yield
    except sqlite3.Error as error:
        if is_environmental(error):
            raise InvalidRequest(f"cannot read {path}: {error}") from error
        raise Damaged(path, error) from error
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise Damaged(path, error) from error


@contextmanager
def writing(path: Path) -> Iterator[None]:
    """A context manager that turns the errors of writing `path` into `CannotWrite` or `Damaged`."""
    with reading(path):
        try:
            yield
        except OSError as error:
            raise CannotWrite(f"cannot write {path}: {error.strerror or error}") from error
        except sqlite3.Error as error:
            if not is_environmental(error):
                raise
            remedy = "make room on its disk and in TMPDIR, or shorten --keep"
            raise CannotWrite(f"cannot write {path}: {error}; {remedy}") from error
