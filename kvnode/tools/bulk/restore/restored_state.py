"""Derive the state with which the nodes of a restored cluster start, from a backup and a cluster file (R146).

Every replica of a key starts with the same committed value. That is a legal state of Paxos, so the nodes need not run
consensus to restore it. This module reads no clock and draws no random number: nodes on different hosts must derive the
same bytes. `restore_directories` writes the state to disk.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from io import BufferedReader
from typing import IO, Any, cast

import msgspec

from kvclient import InvalidRequest
from kvclient.wire.crdt import TYPES, parse_operand
from kvclient.wire.integers import integer_content
from kvclient.wire.lock_keys import TOKENS
from kvclient.wire.values import TAG_BYTES, TAG_JSON, body_pack, content_pack
from kvnode.config import DEFAULT_STORE, Config, StoreConfig, store_tables
from kvnode.config.schema import read_table
from kvnode.config.stores import check_store
from kvnode.core import store_record
from kvnode.core.membership import Epoch, pack_ring
from kvnode.core.model import crdt
from kvnode.core.model.hlc import timestamp_from_ms
from kvnode.core.model.version import ballot_greatest_at, ballot_make, version_strong
from kvnode.core.store_record import Tables
from kvnode.server.cluster import epochs, identity
from kvnode.server.cluster.view import EPOCH, View, initial_epoch
from kvnode.server.storage import row_codec
from kvnode.tools.bulk import jsonl
from kvnode.tools.bulk.backup import archive, declare
from kvnode.tools.bulk.backup.archive import Summary
from kvnode.tools.bulk.restore import tokens
from kvnode.tools.bulk.restore.restore import line_values

_BATCH_BYTES = 1 << 20
"""Lines are read, and their rows written, in batches of this size. A longer line is a batch of its own."""
_UNIX_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MS = timedelta(milliseconds=1)
_JSON = content_pack(TAG_JSON, b"")
_BYTES = content_pack(TAG_BYTES, b"")

Row = tuple[bytes, bytes]
"""A storage key and its encoded row."""
Batch = dict[int, list[Row]]
"""Maps a set of nodes to the rows that they all replicate. The set is a bitmask of positions in `Config.nodes`."""


class Entry(msgspec.Struct, gc=False):
    """One key of a backup."""

    store: str
    key: str
    contents: list[bytes]
    """The key's value, or its siblings (concurrent values) oldest first. The first byte of each gives its type."""
    expires_ms: int
    created_ms: int


class _UsualLine(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    store: str
    key: str
    expires_at: datetime | None
    created_at: datetime
    value: msgspec.Raw = msgspec.Raw()
    base64: bytes | None = None


_decode_usual = msgspec.json.Decoder(_UsualLine).decode


def parse_usual(line: bytes) -> Entry | None:
    """Parse a backup line that has a "value" or "base64" field, faster than `parse`. Return None for other lines."""
    try:
        found = _decode_usual(line)
        expires_ms = max(1, (found.expires_at - _UNIX_EPOCH) // _MS) if found.expires_at else 0
        created_ms = (found.created_at - _UNIX_EPOCH) // _MS
    except ValueError, TypeError, RecursionError:
        return None
    if bool(found.value) == (found.base64 is not None) or created_ms < 0:
        return None
    content = _JSON + found.value if found.base64 is None else _BYTES + found.base64
    return Entry(found.store, found.key, [content], expires_ms, created_ms)


def parse(line: bytes) -> Entry | None:
    """Parse any line of a backup. Return None for its header or summary. Raises InvalidRequest."""
    fields, text = jsonl.parse_fields(line)
    if (found := jsonl.parse_line(fields, text)) is None:
        return None
    created_ms = jsonl.parse_expiry({"expires_at": fields.get("created_at")})
    return Entry(found.store, found.key, line_values(found), found.expires_ms or 0, created_ms or 0)


def merged_tables(config: Config, summary: Summary) -> Tables:
    """Return the settings of the stores in `config`, plus those of any other stores that the backup has.

    Raises InvalidRequest if a store has keys in the backup, but its type there differs from its type in `config`.
    Raises ConfigError if the backup's settings are not valid in this cluster.
    """
    declared = store_tables.to_tables(config.stores)
    added = {
        name: {**table, **declare.saved_budget(summary, name)}
        for name, table in declare.missing_tables(declared, summary, summary.stores).items()
    }
    for name, tally in summary.stores.items():
        if tally.keys and name in declared and declared[name]["type"] != tally.type:
            raise InvalidRequest(
                f"store {name!r} has type {tally.type!r} in the backup and {declared[name]['type']!r} in the cluster"
                f' file; set type = "{tally.type}" in [stores.{name}]'
            )
        if tally.keys and name not in declared and name not in added and config.undeclared_stores == "refuse":
            raise InvalidRequest(
                f'the backup has keys in the undeclared store {name!r}, but undeclared_stores = "refuse"; add'
                f" [stores.{name}] to the cluster file"
            )
    for name, table in added.items():
        store_tables.check_table(name, table, config.limits)
    tables = dict(sorted({**declared, **added}.items()))
    store_tables.check_size(tables, config.limits)
    return store_tables.with_defaults(tables)


def _with_saved_quorums(config: Config, summary: Summary, added: Iterable[str]) -> Config:
    """Return `config` plus the stores in `added` that had their own N, Q1 or Q2, if there are enough nodes for them.

    A store that followed the default store still does, so that a backup of one node can be restored onto three. Raises
    ConfigError if the backup's quorums are invalid.
    """
    stores = dict(config.stores)
    for name in added:
        saved = declare.quorums_in(summary.settings, name)
        if saved and saved != declare.quorums_in(summary.settings, DEFAULT_STORE):
            store = StoreConfig(name, **read_table(StoreConfig, saved, f"the backup's store {name!r}:"))
            if store.replicas <= len(config.nodes):
                check_store(store, len(config.nodes))
                stores[name] = store
    return replace(config, stores=stores)


class RestoredState:
    """The initial ring, store settings and database rows of a cluster that is built from a backup."""

    def __init__(self, config: Config, summary: Summary) -> None:
        """Compute the initial ring and store settings from `config` and the backup's `summary`.

        Raises InvalidRequest or ConfigError if the two do not fit together.
        """
        self._config = config
        self._summary = summary
        self.time_ms = tokens.backup_time_ms(summary)
        """When the backup was taken, in Unix milliseconds. Restored ballots and versions are dated just before it."""
        self._timestamp = timestamp_from_ms(self.time_ms) - (1 << 15)
        """The hybrid logical clock timestamp of all restored rows.

        Its physical time is one millisecond before the backup's time. Its logical counter is higher than a node ever
        reaches in practice, so no real write has the same timestamp.
        """
        self._issuer = int.from_bytes(hashlib.sha256(summary.sha256.encode()).digest()[:8], "big")
        """The proposer id in restored ballots. It comes from the backup's checksum, so it is no real node's id."""
        self.epoch = self._first_epoch(merged_tables(config, summary))
        self._view = View(config, 0, self.epoch)
        # The digests that nodes have stored do not cover the name.
        unnamed = msgspec.structs.replace(summary, cluster="")
        compared = [unnamed, pack_ring(self.epoch.ring), self.epoch.stores.tables]
        # Rows that release 0.12 has restored always skip the full amount, and must not vote beside capped ones.
        if any(tokens.is_capped(summary, name) for name in summary.stores):
            compared.append(TOKENS)
        self.digest = hashlib.sha256(msgspec.msgpack.encode(compared, order="sorted")).hexdigest()[:16]
        """A hash of the backup, the ring and the store settings.

        Nodes compare it to check that they were all restored in the same way (R147).
        """

    def _first_epoch(self, tables: Tables) -> Epoch:
        added = {name: {store_record.DECLARED: EPOCH} for name in tables if name not in self._config.stores}
        record = store_record.StoreRecord(store_tables.encoded(tables), added)
        return initial_epoch(_with_saved_quorums(self._config, self._summary, added))._replace(
            base=ballot_greatest_at(self._timestamp), stores=record
        )

    @property
    def is_equal_everywhere(self) -> bool:
        """Whether all nodes get the same rows, because every store has a replica on each."""
        return all(sizes.n == len(self._config.nodes) for sizes in self.epoch.ring.stores.values())

    def batches(self, file: IO[bytes]) -> Iterator[Batch]:
        """Yield the database rows for the backup `file`, which `archive.check` must have verified.

        A later row replaces an earlier one with the same key. Raises InvalidRequest for a line that the cluster cannot
        store. A mismatch between the file and its summary is raised only at the end, so the caller must not put the
        rows into use before the iteration has finished.
        """
        yield self._first_batch()
        checksum = hashlib.sha256()
        counts = Counter[str]()
        number = 0
        stores = self._summary.stores
        stream = BufferedReader(cast(Any, archive.decompressed(file)), _BATCH_BYTES)
        held = b""
        while lines := stream.readlines(_BATCH_BYTES):
            checksum.update(b"".join([held, *lines[:-1]]))
            held = lines[-1]  # the checksum excludes the file's last line
            batch: Batch = {}
            for line in lines:
                number += 1
                try:
                    if (entry := parse_usual(line) or parse(line)) is None:
                        continue
                    counts[entry.store] += 1
                    if (tally := stores.get(entry.store)) is None:
                        raise ValueError(f"the summary does not list its store {entry.store!r:.80}")
                    if entry.key != TOKENS or tally.lock_tokens is None:
                        self._add(batch, entry, number)
                except (ValueError, InvalidRequest) as error:
                    raise InvalidRequest(f"cannot restore line {number:,} of the backup: {error}") from error
            yield batch
        listed = Counter({name: tally.keys for name, tally in stores.items()})
        if checksum.hexdigest() != self._summary.sha256 or counts != listed:
            raise InvalidRequest("the backup has changed while it was read, or its summary is wrong; use another copy")

    def _first_batch(self) -> Batch:
        """Return the rows that a restore generates itself: the nodes' metadata and the fencing token counters.

        Every non-CRDT store gets a counter above its backed-up value, which the nodes raise further (R259).
        """
        meta = {epochs.META: self.epoch.pack(), identity.RESTORED_META: self.digest.encode()}
        keys = {row_codec.meta_key(name): value for name, value in meta.items()}
        everyone = (1 << len(self._config.nodes)) - 1
        batch = {everyone: [(key, row_codec.encode_meta(key, value)) for key, value in keys.items()]}
        after_lines = self._summary.keys + 2  # the lines of the keys follow the header, and number their ballots
        for number, name in enumerate(sorted({*self.epoch.stores.tables, *self._summary.stores}), after_lines):
            if self._view.of_partition(name, 0).store.type == StoreConfig.type:
                counter = integer_content(tokens.skipped(self._summary, name))
                self._add(batch, Entry(name, TOKENS, [counter], 0, self.time_ms), number)
        return batch

    def _add(self, batch: Batch, entry: Entry, number: int) -> None:
        """Add the database row for `entry`, from backup line `number`, to `batch`.

        Raises ValueError if the cluster cannot store it.
        """
        name = f"{entry.store}\0{entry.key}".encode()
        contents = entry.contents
        placement = self._view.of(name)
        for content in contents:
            if (size := len(content) - 1) > (limit := self._config.limits.value_bytes_max):
                raise ValueError(f"its value has {size:,} bytes, and the limit is {limit:,}; raise value_bytes_max")
        ballot = ballot_make(self._timestamp, self._issuer, 0, number)
        if placement.is_crdt:
            body = self._crdt_body(TYPES[placement.store.type], entry)
        elif len(contents) == 1:
            body = body_pack(version_strong(ballot, 0), entry.expires_ms, entry.created_ms, contents[0])
        else:
            raise ValueError(f"it has siblings, but store {entry.store!r} holds plain values")
        row_key = placement.prefix + name
        batch.setdefault(placement.members, []).append((row_key, row_codec.encode_committed(row_key, ballot, body)))

    def _crdt_body(self, tag: int, entry: Entry) -> bytes:
        operands = [parse_operand(tag, content) for content in entry.contents]
        return crdt.restored_body(tag, operands, self._timestamp, (entry.expires_ms, entry.created_ms))
