"""The *due index*: the keys that wait for the purge, on disk, in the order in which they are due (R254).

Suppose that a session expires at noon. Its primary adds an entry for noon, and the purge takes that entry at noon and
reads the row. If the session has been renewed until three o'clock, the purge adds an entry for that time. A renewal
thus writes nothing here. An entry only reminds: the row decides, and the row walk adds the entries that a crash has
lost, so no write of the index is synced.

The entries are metadata values, in sorted *lanes* (see docs/development/formats.md):

    Lane            Holds                                           Ordered by
    values          keys with an expiring or deleted value          the due time
    tombstones      tombstones that wait for anything but grace     the due time
    one per store   tombstones in their grace period                the start of that period

Invariants:
- A key has at most one entry in the first two lanes together, because a *pointer* names that entry.
- The row of a tombstone names its entry in a store's lane, so that lane needs no pointers. Its order does not depend on
  `gc_grace`, which may change.
- Adding a key again therefore writes nothing.
- A pointer is written after its entry and removed before it. A crash can keep only the first of two writes, and a
  pointer without its entry would keep the key out of the index.
- Memory holds one name for each lane, and the writes that are on their way to the disk.
"""

from __future__ import annotations

from contextlib import closing
from functools import partial
from typing import Final

from kvnode.core.model.row_key import partition_of, store_of
from kvnode.server.cluster.view import View
from kvnode.server.storage.engine import Engine

_VALUES: Final = "due/value/"
_TOMBSTONES: Final = "due/tombstone/"
_GRACE: Final = "due/grace/"
_POINTERS: Final = "due/key/"
_UNDECLARED: Final = ""
"""The store name of the lane that all undeclared stores share, as they share their settings."""
_DIGITS: Final = 19
"""The length of a time in a name, which suffices for any expiry time."""
_NEVER: Final = "9" * _DIGITS
_GROUPS: Final = 8
"""The tombstones of one millisecond share this many entries, so that each is quick to rewrite and to search."""
_KEY_AS_TEXT: Final = "latin-1"
"""A name is text, and this encoding has a character for every byte of a row key."""
_SIZE_BYTES: Final = 2
"""In the entry of a store's lane, the size of each key precedes the key."""

Due = tuple[bytes, int]
"""A row key, and the Unix time in milliseconds at which it is due."""


class _Lane:
    """The entries whose names are a common prefix, a time and a suffix."""

    def __init__(self, prefix: str) -> None:
        self.prefix = prefix
        self.first = self.name(0, "")
        """No entry has a lower name. A scan starts here, because the database passes removed entries slowly."""

    def name(self, time_ms: int, suffix: str) -> str:
        return self.prefix + str(time_ms).zfill(_DIGITS) + suffix

    def time_ms(self, name: str) -> int:
        return int(name[len(self.prefix) : len(self.prefix) + _DIGITS])

    def suffix(self, name: str) -> str:
        return name[len(self.prefix) + _DIGITS :]


class _Write:
    """A metadata value, or None for a removal, that reads of the engine may not see yet."""

    def __init__(self, value: bytes | None) -> None:
        self.value = value


class IndexEntry:
    """One entry, as `DueIndex.entries_after` has found it."""

    def __init__(self, name: str, keys: list[bytes], *, holds_value: bool, anchored_ms: int) -> None:
        self.name = name
        self.keys = keys
        """Only an entry in a store's lane has more than one."""
        self.holds_value = holds_value
        self.anchored_ms = anchored_ms
        """In a store's lane, the start of the keys' grace period. Otherwise 0."""


class DueIndex:
    """This node's due index. Its methods raise DamagedRow if an entry is corrupt."""

    def __init__(self, engine: Engine, view: View) -> None:
        self._engine = engine
        self._view = view
        self._values = _Lane(_VALUES)
        self._tombstones = _Lane(_TOMBSTONES)
        self._graces: dict[str, _Lane] = {}
        self._unwritten: dict[str, _Write] = {}
        self.writes_begun = self.writes_ended = 0
        """Writes end in the order in which they began, and only then does a scan see them."""
        self._find_grace_lanes()

    def _find_grace_lanes(self) -> None:
        """Open each lane that has entries, even if its store is no longer declared."""
        after = ""
        while True:
            with closing(self._engine.scan_meta(_GRACE, after)) as entries:
                name, _ = next(entries, ("", b""))
            if not name:
                return
            after = self._grace_lane(name[len(_GRACE) : name.index("\0")]).prefix + _NEVER

    def _grace_lane(self, store: str) -> _Lane:
        lane = self._graces.get(store)
        if lane is None:
            lane = self._graces[store] = _Lane(f"{_GRACE}{store}\0")
        return lane

    @property
    def unwritten(self) -> int:
        """The number of entries and pointers that wait for the disk."""
        return len(self._unwritten)

    # -- adding

    def add(self, key: bytes, due_ms: int, *, holds_value: bool) -> bool:
        """Make sure that `key` is taken at `due_ms` or earlier. Return False if the disk is too full for that."""
        text = key.decode(_KEY_AS_TEXT)
        lane = self._values if holds_value else self._tombstones
        old_name = self._entry_of(text)
        old_lane = self._values if old_name.startswith(_VALUES) else self._tombstones
        # A value must not wait among the tombstones, which the purge may put off. The reverse does no harm, and a lock
        # that is acquired and released again and again then keeps its entry.
        if old_name and old_lane.time_ms(old_name) <= due_ms and (old_lane is self._values or not holds_value):
            return True
        if not self._engine.writable:
            return False
        place = lane.name(due_ms, "")
        self._write(place + text, b"", lane)
        self._write(_POINTERS + text, place.encode(), None)
        if old_name:
            self._write(old_name, None, None)
        return True

    def add_anchored(self, key: bytes, anchored_ms: int) -> bool:
        """Make sure that a tombstone is taken when the grace period that began at `anchored_ms` ends.

        Return False if the disk is too full for that.
        """
        lane, name = self._grace_entry(key, anchored_ms)
        packed = self._read(name) or b""
        item = _pack(key)
        if item in packed and key in _unpack(packed):  # one key can also be a part of another
            return True
        # The entry of a value that was deleted long before its expiry would outlast the key.
        self.remove(key)
        if not self._engine.writable:
            return False
        self._write(name, packed + item, lane)
        return True

    def remove(self, key: bytes) -> None:
        """Undo `add`."""
        text = key.decode(_KEY_AS_TEXT)
        old_name = self._entry_of(text)
        if old_name and self._engine.has_reserve:
            self._write(_POINTERS + text, None, None)
            self._write(old_name, None, None)

    def remove_anchored(self, key: bytes, anchored_ms: int) -> None:
        """Undo `add_anchored`, because a write has ended the tombstone's grace period."""
        _, name = self._grace_entry(key, anchored_ms)
        keys = _unpack(self._read(name) or b"")
        if key in keys and self._engine.has_reserve:
            self._write(name, b"".join([_pack(other) for other in keys if other != key]) or None, None)

    def _grace_entry(self, key: bytes, anchored_ms: int) -> tuple[_Lane, str]:
        """Return the lane and the name of an anchored tombstone's entry."""
        store = store_of(key).decode(errors="replace")  # the key that decides a ring has no store
        lane = self._grace_lane(store if store in self._view.stores else _UNDECLARED)
        return lane, lane.name(anchored_ms, str(partition_of(key) % _GROUPS))

    def _entry_of(self, text: str) -> str:
        """Return the name of a key's entry among the values or the tombstones, or "" if it has none."""
        place = self._read(_POINTERS + text)
        return place.decode() + text if place else ""

    # -- taking

    def take_values(self, until_ms: int, count: int) -> list[Due]:
        """Remove and return the first `count` keys with a value that are due by `until_ms`."""
        return self._take(self._values, until_ms, count)

    def take_tombstones(self, until_ms: int, count: int) -> list[Due]:
        """Remove and return about `count` tombstones that are due by `until_ms`, the most overdue lane first."""
        lanes = [(self._tombstones, 0)]
        for store, grace_lane in self._graces.items():
            lanes.append((grace_lane, self._view.settle_after_ms_in(self._view.of_partition(store, 0).store)))
        lanes.sort(key=_first_due_ms)
        taken: list[Due] = []
        for lane, delay_ms in lanes:
            for key, time_ms in self._take(lane, until_ms - delay_ms, count - len(taken)):
                taken.append((key, time_ms + delay_ms))
        return taken

    def _take(self, lane: _Lane, until_ms: int, count: int) -> list[Due]:
        """Remove the lane's entries up to the time `until_ms`, until they have given `count` keys."""
        taken: list[Due] = []
        # A removal needs room in the log, and no purge could run without it anyway (R68).
        if count <= 0 or lane.time_ms(lane.first) > until_ms or not self._engine.has_reserve:
            return taken
        start = lane.first
        lane.first = lane.prefix + _NEVER
        with closing(self._engine.scan_meta(lane.prefix, after=start[:-1])) as entries:
            for name, stored in entries:
                time_ms = lane.time_ms(name)
                if time_ms > until_ms or len(taken) >= count:
                    lane.first = name
                    break
                write = self._unwritten.get(name)
                packed = stored if write is None else write.value
                if packed is None:
                    continue  # its removal is on its way, and the key's pointer may name a newer entry
                if packed:
                    taken += [(key, time_ms) for key in _unpack(packed)]
                else:
                    text = lane.suffix(name)
                    self._write(_POINTERS + text, None, None)
                    taken.append((text.encode(_KEY_AS_TEXT), time_ms))
                self._write(name, None, None)
        return taken

    # -- pruning

    @property
    def may_remove(self) -> bool:
        """Whether the log has room for removals (R68)."""
        return self._engine.has_reserve

    def entries_after(self, after: str, count: int) -> list[IndexEntry]:
        """Return the first entries of all lanes whose names follow `after`, with about `count` keys in all."""
        found: list[IndexEntry] = []
        for lane in sorted([self._values, self._tombstones, *self._graces.values()], key=_prefix):
            if after > lane.prefix + _NEVER:
                continue
            with closing(self._engine.scan_meta(lane.prefix, after=max(after, lane.first[:-1]))) as entries:
                for name, stored in entries:
                    if count <= 0:
                        return found
                    write = self._unwritten.get(name)
                    packed = stored if write is None else write.value
                    if packed is not None:
                        found.append(self._parse(lane, name, packed))
                        count -= len(found[-1].keys)
        return found

    def _parse(self, lane: _Lane, name: str, packed: bytes) -> IndexEntry:
        if packed:
            return IndexEntry(name, _unpack(packed), holds_value=False, anchored_ms=lane.time_ms(name))
        key = lane.suffix(name).encode(_KEY_AS_TEXT)
        return IndexEntry(name, [key], holds_value=lane is self._values, anchored_ms=0)

    def keep_only(self, entry: IndexEntry, kept: list[bytes]) -> None:
        """Remove the other keys from an entry that was just found. Remove the entry if no pointer names it."""
        if entry.anchored_ms:
            if len(kept) < len(entry.keys):
                self._write(entry.name, b"".join([_pack(key) for key in kept]) or None, None)
        elif self._entry_of(entry.keys[0].decode(_KEY_AS_TEXT)) != entry.name:
            self._write(entry.name, None, None)  # a crash has kept only one of two writes; the row walk adds both
        elif not kept:
            self.remove(entry.keys[0])

    # -- the engine

    def _read(self, name: str) -> bytes | None:
        write = self._unwritten.get(name)
        return self._engine.load_meta(name) if write is None else write.value

    def _write(self, name: str, value: bytes | None, lane: _Lane | None) -> None:
        """Store or, for None, remove a metadata value. `lane` is the lane to which this adds an entry, if any."""
        write = self._unwritten[name] = _Write(value)
        self.writes_begun += 1
        on_written = partial(self._on_written, name, write, lane)
        if value is None:
            self._engine.remove_meta(name, sync=False, callback=on_written)
        else:
            self._engine.put_meta(name, value, sync=False, callback=on_written)

    def _on_written(self, name: str, write: _Write, lane: _Lane | None) -> None:
        self.writes_ended += 1
        if self._unwritten.get(name) is write:
            del self._unwritten[name]
        # Only now does a scan see the entry. It may precede all taken ones, for example if the clock was set back.
        if lane is not None and name < lane.first:
            lane.first = name


def _pack(key: bytes) -> bytes:
    return len(key).to_bytes(_SIZE_BYTES, "big") + key


def _unpack(packed: bytes) -> list[bytes]:
    """Return the keys in the entry of a store's lane."""
    keys: list[bytes] = []
    end = 0
    while end < len(packed):
        start = end + _SIZE_BYTES
        end = start + (packed[end] << 8 | packed[end + 1])
        keys.append(packed[start:end])
    return keys


def _prefix(lane: _Lane) -> str:
    return lane.prefix


def _first_due_ms(lane_and_delay: tuple[_Lane, int]) -> int:
    lane, delay_ms = lane_and_delay
    return lane.time_ms(lane.first) + delay_ms
