"""Reads ranges of rows without filling the register cache, in which a key's state may be newer than its row."""

from __future__ import annotations

import heapq
from collections.abc import Callable, Generator
from contextlib import closing
from operator import itemgetter
from typing import Final

from kvclient.wire.values import EMPTY_CRDT, body_expires_ms, body_is_absent, body_tag
from kvnode.core.model.dedup import has_write_intent
from kvnode.core.model.record import EMPTY_KEY_STATE, ENTRY_BODY_AT, KeyState
from kvnode.core.paxos.register import visible_body
from kvnode.server.replica.cached_register import CachedRegister
from kvnode.server.replica.deltas import Deltas
from kvnode.server.replica.row_traits import held_bytes
from kvnode.server.storage.engine import Engine

_LISTED_BYTES_MAX: Final = 1 << 20
"""Largest write backlog whose keys `unwritten` lists: at most about 5,000."""
_TESTS_MIN: Final = 8


class RowScans:
    """Scans of the rows on disk, corrected by the cached registers."""

    def __init__(
        self,
        engine: Engine,
        deltas: Deltas,
        cache: dict[bytes, CachedRegister],
        arriving: dict[bytes, CachedRegister],
        load: Callable[[bytes], CachedRegister],
    ) -> None:
        """Create the scanner. `load` moves a register from `arriving` to `cache`, which scans otherwise only read."""
        self._engine = engine
        self._deltas = deltas
        self._cache = cache
        self._arriving = arriving
        self._load = load
        self.rowless: dict[bytes, set[bytes]] = {}
        """By partition, the keys that were committed before their first row reached the local disk."""

    def stored(self, start: bytes, end: bytes, reverse: bool = False) -> Generator[tuple[bytes, KeyState], None, None]:
        """Yield the stored rows with start <= key < end, with their deltas applied.

        If a row may not be durable yet, its key's register is in the cache when the row is yielded.
        """
        scan = self._engine.scan(start, end, reverse)
        if self._arriving:
            scan = self._loading_arrivals(scan)
        return self._deltas.apply_all(scan) if self._deltas.held else scan

    def _loading_arrivals(
        self, scan: Generator[tuple[bytes, KeyState], None, None]
    ) -> Generator[tuple[bytes, KeyState], None, None]:
        try:
            for key, key_state in scan:
                if key in self._arriving:
                    self._load(key)
                yield key, key_state
        finally:
            scan.close()

    def unwritten(self) -> list[bytes] | None:
        """Return the keys whose latest rows a scan may not see yet, or None if there are too many to list."""
        groups = self._engine.groups
        return groups.pending_keys() if groups.backlog_bytes <= _LISTED_BYTES_MAX else None

    def needs_recovery(self, key: bytes, stored: KeyState) -> bool:
        """Return whether this node must ask other replicas for a key's current value after a restart (R65).

        That is necessary if the node may have served a newer value before a crash, or missed one while it was down.

        `stored` is the key's row on disk.
        """
        register = self._cache.get(key)
        return bool(stored.accepted_ballot if register is None else register.needs_recovery)

    def may_hide(self, key: bytes, stored: KeyState) -> bool:
        """Return whether a key may have an acknowledged write that its visible value does not reflect (R71).

        The write may be in a proposal, in a transaction intent, or among CRDT operations that cancel out on this
        replica. `stored` is the key's row on disk.
        """
        register = self._cache.get(key)
        key_state = stored if register is None else register.durable
        if key_state.accepted_ballot or has_write_intent(key_state):
            return True
        return body_tag(key_state.overlay, ENTRY_BODY_AT) >= EMPTY_CRDT

    def visible(self, key: bytes, stored: KeyState, now_ms: int) -> bytes:
        """Return the body that a reader sees for a key (R8), or empty bytes if the key is absent or expired.

        `stored` is the key's row on disk. A cached register takes precedence, because it may be newer.
        """
        register = self._cache.get(key)
        body = visible_body(stored if register is None else register.durable)
        if body_is_absent(body) or 0 < body_expires_ms(body) <= now_ms:
            return b""
        return body

    def occupied(self, prefixes: list[bytes], start: bytes, end: bytes) -> list[bytes]:
        """Return the partition prefixes among `prefixes` that may have a name with start <= name < end.

        A test costs about a third of the seek that it saves, so the tests end once most of them have found a row.
        """
        found: list[bytes] = []
        for at, prefix in enumerate(prefixes):
            if len(found) >= _TESTS_MIN and 3 * len(found) > 2 * at:
                return found + prefixes[at:]
            if prefix in self.rowless or self._engine.may_have_rows(prefix + start, prefix + end):
                found.append(prefix)
        return found

    def rows(self, start: bytes, end: bytes, reverse: bool = False) -> Generator[tuple[bytes, KeyState], None, None]:
        """Yield the rows of one partition with start <= key < end, like `Engine.scan`.

        A key that other replicas have committed before its first row reached the local disk is included with an empty
        state. A client's scan, like its reads, therefore sees the keys that it has just written.
        """
        scan = self.stored(start, end, reverse)
        rowless = self.rowless.get(start[:2])
        keys = [] if rowless is None else [key for key in rowless if start <= key < end]
        return _with(scan, sorted(keys, reverse=reverse), reverse) if keys else scan

    def few_rows(self, start: bytes, end: bytes) -> list[tuple[bytes, KeyState]] | None:
        """Return the rows with start <= key < end as a list, or None if the caller must scan them with `rows`.

        The result is None unless the range is short and its stored rows need no correction.
        """
        if self._arriving or self._deltas.held or start[:2] in self.rowless:
            return None
        return self._engine.few_rows(start, end)

    def some_rows(
        self, start: bytes, end: bytes, rows_max: int, bytes_max: int, *, durable_only: bool = False
    ) -> tuple[list[tuple[bytes, KeyState]], bool]:
        """Return a batch of rows with start <= key < end, and whether the range is exhausted. Raises DamagedRow.

        The batch ends after `rows_max` rows, or once their Paxos records and eventual writes exceed `bytes_max`. For a
        cached key, the state in memory replaces the row: the latest state, or the durable one with `durable_only` (R6).
        Keys without a row on disk are not included.
        """
        rows: list[tuple[bytes, KeyState]] = []
        size_bytes = 0
        with closing(self.stored(start, end)) as scan:
            for key, key_state in scan:
                size_bytes += held_bytes(key_state)  # after a crash, values may be only accepted and not committed
                register = self._cache.get(key)
                if register is not None:
                    key_state = register.durable if durable_only else register.latest
                rows.append((key, key_state))
                if len(rows) == rows_max or size_bytes > bytes_max:
                    return rows, False
        return rows, True

    def tick(self) -> None:
        """Remove the keys whose rows have reached the disk from `rowless`. Rows are written in submission order."""
        for partition, keys in list(self.rowless.items()):
            keys -= {key for key in keys if (register := self._cache.get(key)) is None or not register.pins}
            if not keys:
                del self.rowless[partition]


def _with(
    scan: Generator[tuple[bytes, KeyState], None, None], keys: list[bytes], reverse: bool
) -> Generator[tuple[bytes, KeyState], None, None]:
    """Merge the sorted `keys` into a row scan, with an empty state for each key that has no row."""
    last = b""
    empty = [(key, EMPTY_KEY_STATE) for key in keys]
    try:
        for key, key_state in heapq.merge(scan, empty, key=itemgetter(0), reverse=reverse):
            if key != last:
                yield key, key_state
            last = key
    finally:
        scan.close()
