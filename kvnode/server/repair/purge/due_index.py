"""The *due index*: the keys that wait for the purge, on disk, in the order in which they are due (R254).

An entry is a metadata value that lists keys which are due in the same second. It only reminds: the row decides, so a
key may be listed twice or in vain, and a walk adds the keys that a crash has lost. No write is synced.

A key's entry cannot be found from the key, so nothing is moved or updated. Instead, `begin_rebuild` makes all present
entries *outdated*, a walk adds every key again, and `prune` then removes the outdated entries.

The entries have the format of one lane of release 0.13 (docs/development/formats.md). After a rollback, that release
therefore removes them, with the names of their keys.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from functools import partial
from typing import Final

from kvnode.server.storage.engine import Engine

_ROOT: Final = "due/"
"""Release 0.13 has further names under this prefix, all of which are outdated."""
_PREFIX: Final = "due/grace/\0"
_DIGITS: Final = 19
_SIZE_BYTES: Final = 2
_SLOT_MS: Final = 1000
_NEAR_MS: Final = 3000
"""Keys that are due within this time stay in memory, if there is room."""
_ENTRY_KEYS_MAX: Final = 256
_NUMBER_BITS: Final = 36


class DueIndex:
    """This node's due index. Its methods raise DamagedRow if an entry is corrupt."""

    def __init__(self, engine: Engine, incarnation: int, keys_max: int) -> None:
        """Open the index. It holds at most `keys_max` added keys in memory, and remembers the times of as many."""
        self._engine = engine
        self._keys_max = keys_max
        self._added: dict[int, list[bytes]] = {}
        """The keys that are not written yet, by the time at which they are taken."""
        self.added_count = 0
        self._recent: dict[bytes, int] = {}
        """The earliest entry of recently added keys. Without it, each release of a busy lock would add an entry."""
        self._number = self._first_current = incarnation << _NUMBER_BITS
        """Each entry has a new number. Those below `_first_current` are outdated."""
        self._taken = _PREFIX
        """Every entry up to this name has been taken. A scan starts here, because it passes removed entries slowly."""
        self._removing: set[str] = set()
        """The entries that have been removed, but that a scan may still see."""
        self.refused = 0
        """The number of keys for which the disk had no room."""

    def add(self, key: bytes, due_ms: int) -> bool:
        """Make sure that `key` is taken within a second of `due_ms`, or earlier. Return whether that added it."""
        time_ms = (due_ms // _SLOT_MS + 1) * _SLOT_MS
        if 0 < self._recent.get(key, 0) <= time_ms:
            return False
        if len(self._recent) >= self._keys_max:
            self._recent.clear()
        self._recent[key] = time_ms
        self._added.setdefault(time_ms, []).append(key)
        self.added_count += 1
        if self.added_count >= self._keys_max:
            self._write_from(0)
        return True

    def flush(self, now_ms: int) -> None:
        """Write the added keys that are not about to be taken."""
        self._write_from(now_ms + _NEAR_MS)

    def _write_from(self, from_ms: int) -> None:
        step = min(_ENTRY_KEYS_MAX, self._keys_max)
        for time_ms in [each for each in self._added if each >= from_ms]:
            keys = self._added.pop(time_ms)
            self.added_count -= len(keys)
            if not self._engine.has_reserve:  # no purge could run now anyway (R68)
                self.refused += len(keys)
                self._recent.clear()
                continue
            for at in range(0, len(keys), step):
                name = _name(time_ms) + str(self._number).zfill(_DIGITS)
                self._number += 1
                on_written = partial(self._rewind, name)
                self._engine.put_meta(name, _pack(keys[at : at + step]), sync=False, callback=on_written)

    def _rewind(self, name: str) -> None:
        """Let `take` see an entry that precedes the taken ones, as after a step back of the clock."""
        self._taken = min(self._taken, name[:-1])

    def take(self, now_ms: int) -> tuple[list[bytes], int]:
        """Remove and return the keys that have been due longest, at most `keys_max`, and the earliest one's time."""
        keys: list[bytes] = []
        first_ms = now_ms
        # The keys in memory must not overtake a backlog on the disk, or `first_ms` would hide it.
        if self._taken < _name(now_ms // _SLOT_MS * _SLOT_MS + 1) and self._engine.has_reserve:
            first_ms = self._take_stored(keys, now_ms)
        for time_ms in sorted([each for each in self._added if each <= now_ms]):
            if keys and len(keys) + len(self._added[time_ms]) > self._keys_max:
                break
            first_ms = min(first_ms, time_ms)
            self.added_count -= len(self._added[time_ms])
            keys += self._added.pop(time_ms)
        for key in keys:
            if self._recent.get(key, now_ms + 1) <= now_ms:
                del self._recent[key]
        return keys, first_ms

    def _take_stored(self, keys: list[bytes], now_ms: int) -> int:
        first_ms = now_ms
        taken = end = _name(now_ms // _SLOT_MS * _SLOT_MS + 1)
        with closing(self._engine.scan_meta(_PREFIX, after=self._taken)) as entries:
            for name, packed in entries:
                if name >= end:
                    break
                if name in self._removing:
                    continue
                listed = _unpack(packed)
                if keys and len(keys) + len(listed) > self._keys_max:
                    taken = name[:-1]
                    break
                keys += listed
                first_ms = min(first_ms, int(name[len(_PREFIX) : len(_PREFIX) + _DIGITS]))
                self._remove(name)
        self._taken = taken
        return first_ms

    def _remove(self, name: str) -> None:
        self._removing.add(name)
        self._engine.remove_meta(name, sync=False, callback=partial(self._removing.discard, name))

    # -- removing what is not needed

    def begin_rebuild(self) -> None:
        """Make the present entries outdated. They are still taken until `prune` removes them."""
        self._write_from(0)
        self._first_current = self._number
        self._recent.clear()

    def prune(self, after: str) -> str:
        """Remove the outdated entries among a few that follow `after`. Return where to go on, or "" at the end."""
        entries = self._entries_after(after)
        for name, _ in entries:
            if not name.startswith(_PREFIX) or int(name[len(_PREFIX) + _DIGITS :]) < self._first_current:
                self._remove(name)
        return entries[-1][0] if entries else ""

    def keep_only(self, after: str, exists: Callable[[bytes], bool]) -> str:
        """Remove the keys that do not exist from a few entries that follow `after`, and return where to go on.

        The first call has "" for `after`, and the last one returns "".
        """
        if not after:
            self._recent.clear()
            for time_ms, keys in self._added.items():
                self._added[time_ms] = list(filter(exists, keys))
            self.added_count = sum([len(keys) for keys in self._added.values()])
        entries = self._entries_after(after)
        for name, packed in entries:
            listed = _unpack(packed) if name.startswith(_PREFIX) else []
            kept = list(filter(exists, listed))
            for key in set(listed).difference(kept):
                self._recent.pop(key, None)
            if not kept:
                self._remove(name)
            elif len(kept) < len(listed) and name not in self._removing:
                self._engine.put_meta(name, _pack(kept), sync=False, callback=None)
        return entries[-1][0] if entries else ""

    def _entries_after(self, after: str) -> list[tuple[str, bytes]]:
        """Return the entries that follow `after`, as many as take about a millisecond."""
        found: list[tuple[str, bytes]] = []
        left_bytes = 16_384
        with closing(self._engine.scan_meta(_ROOT, after)) as entries:
            for name, packed in entries:
                found.append((name, packed))
                left_bytes -= len(name) + len(packed)
                if left_bytes <= 0:
                    break
        return found


def _name(time_ms: int) -> str:
    return _PREFIX + str(time_ms).zfill(_DIGITS)


def _pack(keys: list[bytes]) -> bytes:
    return b"".join([len(key).to_bytes(_SIZE_BYTES, "big") + key for key in keys])


def _unpack(packed: bytes) -> list[bytes]:
    keys: list[bytes] = []
    end = 0
    while end < len(packed):
        start = end + _SIZE_BYTES
        end = start + (packed[end] << 8 | packed[end + 1])
        keys.append(packed[start:end])
    return keys
