"""Range scans of a replica's rows on disk.

A scan does not fill the register cache. If a key is already cached, its newer state in the cache is taken into account.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Generator
from contextlib import closing
from operator import itemgetter
from typing import ClassVar, Final

from kvclient.wire.values import EMPTY_CRDT, body_is_absent, body_tag
from kvnode.core.model.dedup import has_write_intent
from kvnode.core.model.record import EMPTY_KEY_STATE, ENTRY_BODY_AT, KeyState, expiry_ms
from kvnode.core.model.row_key import name_of, prefix_of
from kvnode.core.model.value_object import ValueObject
from kvnode.core.paxos.register import visible_body
from kvnode.server.replica.cached_register import CachedRegister
from kvnode.server.replica.deltas import Deltas
from kvnode.server.replica.row_traits import held_bytes
from kvnode.server.replica.scan_cache import plain_body
from kvnode.server.storage.engine import Engine

_LISTED_KEYS_MAX: Final = 8192
"""Maximum number of pending disk writes for which `unwritten` lists the keys instead of returning None."""


class KeysByName(ValueObject):
    """Some row keys from the name index, and the range of names that remains to be read."""

    __slots__ = ("keys", "rest_end", "rest_start")
    __match_args__: ClassVar[tuple[str, ...]] = ("keys", "rest_start", "rest_end")

    def __init__(self, keys: list[bytes], rest_start: bytes, rest_end: bytes) -> None:
        self.keys = keys
        self.rest_start = rest_start
        self.rest_end = rest_end

    @property
    def has_more(self) -> bool:
        """Whether the requested range may have further keys."""
        return self.rest_start < self.rest_end


class RowScans:
    """Scans ranges of rows on disk, and takes into account the newer states of keys that are in the cache."""

    def __init__(
        self,
        engine: Engine,
        deltas: Deltas,
        cache: dict[bytes, CachedRegister],
        arriving: dict[bytes, CachedRegister],
        load: Callable[[bytes], CachedRegister],
    ) -> None:
        """Create a scanner of the rows in `engine`.

        `arriving` holds new keys that are being written to disk without having entered `cache`. The callback `load`
        moves such a key into `cache`. A scan makes no other change to the cache.
        """
        self._engine = engine
        self._deltas = deltas
        self._cache = cache
        self._arriving = arriving
        self._load = load
        self.rowless: dict[bytes, set[bytes]] = {}
        """Maps each partition prefix to its new keys that are committed but do not have a row on the local disk yet."""

    def stored(self, start: bytes, end: bytes, reverse: bool = False) -> Generator[tuple[bytes, KeyState]]:
        """Yield the rows on disk with start <= key < end, with any separately stored changes (deltas) applied.

        A row may not be durable yet. In that case its key is in the cache, where the caller can find the durable state.
        """
        scan = self._engine.scan(start, end, reverse)
        if self._arriving:
            scan = self._loading_arrivals(scan)
        return self._deltas.apply_all(scan) if self._deltas.held else scan

    def _loading_arrivals(self, scan: Generator[tuple[bytes, KeyState]]) -> Generator[tuple[bytes, KeyState]]:
        try:
            for key, key_state in scan:
                # The row may not be durable yet, and callers look for the durable state in the cache (R142).
                if key in self._arriving:
                    self._load(key)
                yield key, key_state
        finally:
            scan.close()

    def unwritten(self) -> list[bytes] | None:
        """Return the keys with pending disk writes, which a scan may not see yet. Return None if there are too many."""
        return self._engine.groups.pending_keys(_LISTED_KEYS_MAX)

    def needs_recovery(self, key: bytes, stored: KeyState) -> bool:
        """Return whether this node must ask other replicas for a key's current value after a restart (R65).

        That is necessary if the node may have served a newer value before a crash, or missed one while it was down.

        `stored` is the key's row on disk.
        """
        register = self._cache.get(key)
        return bool(stored.accepted_ballot if register is None else register.needs_recovery)

    def is_as_stored(self, key: bytes) -> bool:
        """Return whether a key's row on disk is durable, and is all that this node knows of the key (R252)."""
        register = self._cache.get(key)
        if register is not None and (register.pins or register.is_dirty or register.needs_recovery):
            return False
        if self._arriving and key in self._arriving:
            return False
        return not self._deltas.held or key not in self._deltas.held

    def are_cached(self, keys: list[bytes]) -> bool:
        """Return whether all `keys` have registers, so that looking them up reads no row."""
        return all(key in self._cache for key in keys)

    def plain_value(self, key: bytes) -> bytes:
        """Return the value of a key's register, which may have expired, or empty bytes if a scan needs more of it.

        It is a shortcut for `needs_recovery`, `may_hide` and `visible`, which each look the key up.
        """
        register = self._cache.get(key)
        return b"" if register is None or register.needs_recovery else plain_body(register.durable)

    def may_hide(self, key: bytes, stored: KeyState) -> bool:
        """Return whether a key may have an acknowledged write that this replica does not show to readers (R71).

        The write may be in an uncommitted Paxos proposal, in a transaction's lock, or among CRDT operations that cancel
        out on this replica. `stored` is the key's row on disk.
        """
        register = self._cache.get(key)
        key_state = stored if register is None else register.durable
        # A proposal builds on every write that was chosen before it, so one that repeats the visible value hides none.
        if key_state.accepted_ballot and key_state.accepted.body != visible_body(key_state):
            return True
        return has_write_intent(key_state) or body_tag(key_state.overlay, ENTRY_BODY_AT) >= EMPTY_CRDT

    def visible(self, key: bytes, stored: KeyState, now_ms: int) -> bytes:
        """Return the encoded value that a reader sees for a key (R8), or empty bytes if the key is absent or expired.

        `stored` is the key's row on disk. The key's state in the cache takes precedence, because it may be newer.
        """
        register = self._cache.get(key)
        body = visible_body(stored if register is None else register.durable)
        if body_is_absent(body) or 0 < expiry_ms(body) <= now_ms:
            return b""
        return body

    def may_have_rows(self, start: bytes, end: bytes) -> bool:
        """Return False only if `rows` would yield nothing."""
        return prefix_of(start) in self.rowless or self._engine.may_have_rows(start, end)

    def rows(self, start: bytes, end: bytes, reverse: bool = False) -> Generator[tuple[bytes, KeyState]]:
        """Yield the rows of one partition with start <= key < end, in key order or its reverse.

        The scan includes new keys that are committed but not on the local disk yet, so that a client sees the keys that
        it has just written. Such a key is yielded with an empty state, and the caller finds its value in the cache.
        """
        scan = self.stored(start, end, reverse)
        rowless = self.rowless.get(prefix_of(start))
        keys = [] if rowless is None else [key for key in rowless if start <= key < end]
        return _with_rowless_keys(scan, sorted(keys, reverse=reverse), reverse) if keys else scan

    def keys_by_name(
        self, start: bytes, end: bytes, reverse: bool, count: int, headers: dict[bytes, bytes] | None = None
    ) -> KeysByName | None:
        """Return the next row keys of all partitions with start <= name < end, and the remaining range (R198).

        A name is a row key without its partition. Fewer than `count` keys come from the disk, and keys without a row
        are added as in `rows`. Return None if the name index cannot answer.

        `headers` receives some of the rows' headers, each of which counts only if its key `is_as_stored`.
        """
        keys = self._engine.keys_by_name(start, end, reverse, count, headers)
        if keys is None:
            return None
        rest_start = rest_end = end
        if len(keys) == count:
            last = name_of(keys[-1])  # this name may have a further row in another partition
            while keys and name_of(keys[-1]) == last:
                keys.pop()
            if not keys:
                return None  # all of them have one name, so the range would never advance
            if reverse:
                rest_start = start
                rest_end = last + b"\0"
                start = rest_end
            else:
                rest_start = end = last
        if unwritten := self._rowless_between(start, end):
            keys = sorted({*keys, *unwritten}, key=_name_first, reverse=reverse)
        return KeysByName(keys, rest_start, rest_end)

    def _rowless_between(self, start: bytes, end: bytes) -> list[bytes]:
        return [key for keys in self.rowless.values() for key in keys if start <= name_of(key) < end]

    def some_rows(
        self, start: bytes, end: bytes, rows_max: int, bytes_max: int, *, durable_only: bool = False
    ) -> tuple[list[tuple[bytes, KeyState]], bool]:
        """Return a tuple of the first rows with start <= key < end, and a flag that is True if the range is exhausted.

        The list ends after `rows_max` rows, or once the size of their values exceeds `bytes_max`. Keys without a row on
        disk are not included.

        For a cached key, the state comes from the cache. It is the latest state, or the latest durable state if
        `durable_only` is set (R6). Raises DamagedRow.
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
        """Update `rowless`, the new keys that are committed only in memory, by removing those now on disk."""
        for partition, keys in list(self.rowless.items()):
            keys -= {key for key in keys if (register := self._cache.get(key)) is None or not register.pins}
            if not keys:
                del self.rowless[partition]


def _name_first(key: bytes) -> tuple[bytes, bytes]:
    return name_of(key), key


def _with_rowless_keys(
    scan: Generator[tuple[bytes, KeyState]], keys: list[bytes], reverse: bool
) -> Generator[tuple[bytes, KeyState]]:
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
