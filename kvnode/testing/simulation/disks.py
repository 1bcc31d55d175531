"""A simulated disk that survives process restarts, and a storage engine whose writes take time, fail or are lost.

Row encoding, group commit and write ordering come from `kvnode.server.storage` and are shared with the real engine. A
*group* is a batch of rows that is written together.

- A group is readable immediately, as from the page cache. It completes after about `write_s` seconds, or `sync_s` if it
  is synced, with a long random tail. A sync that is in progress during a power failure may or may not take effect.
- A crash that keeps only some unsynced groups models a power failure; one that keeps them all models a process kill.
  The surviving groups become durable, because recovery writes the log that it replays into new files.
- The data of a failed sync may or may not have reached the disk.
"""

from __future__ import annotations

import errno
from collections.abc import Callable
from contextlib import suppress
from math import log
from random import Random

from xxhash import xxh3_64_intdigest

from kvnode.core.model.record import EMPTY_KEY_STATE, KeyState
from kvnode.server.storage import row_codec, row_delta
from kvnode.server.storage.errors import DamagedRow, StorageError
from kvnode.server.storage.group_commit import Group
from kvnode.server.storage.memory import MemoryDisk, MemoryEngine
from kvnode.testing.simulation.loop import SimLoop
from kvnode.testing.simulation.processes import SimHandle, SimProcess

COMPLETION_DELAY_S = 0.0001
"""Maximum delay between a group reaching the disk and the event loop being notified.

The group's rows are readable during the delay.
"""

_DELTAS = row_codec.meta_key(row_delta.PREFIX)

OnRow = Callable[[int, bytes, KeyState], None]


class SimDisk(MemoryDisk):
    """One node's disk, with its injected faults."""

    def __init__(self, index: int, rng: Random) -> None:
        super().__init__()
        self.index = index
        self.rng = rng
        self.write_s = 0.00005
        """Mean time in seconds to write a group without syncing it."""
        self.sync_s = 0.0005
        """Mean time in seconds to write a group and sync it."""
        self.fails = False
        """If true, the next group fails with EIO."""
        self.is_unreadable = False
        """If true, reading a row fails with EIO."""
        self.is_damaged = False
        """True once a row was corrupted or a read has failed, so that a storage error on this node is expected."""
        self._is_stalled = self._is_full = False
        self.on_change: Callable[[], None] | None = None
        self.on_written: OnRow | None = None
        """A callback for every written row, whether or not it is synced. A deleted row is passed as an empty state.

        A written row survives a process kill.
        """
        self.on_durable: OnRow | None = None
        """Called for every row once it is synced and so survives any crash."""
        self._unsynced: list[list[tuple[bytes, KeyState]]] = []

    @property
    def is_stalled(self) -> bool:
        """Whether the disk is stalled: no write completes while this is true."""
        return self._is_stalled

    @is_stalled.setter
    def is_stalled(self, is_stalled: bool) -> None:
        self._is_stalled = is_stalled
        if self.on_change is not None:
            self.on_change()

    @property
    def is_full(self) -> bool:
        """Whether the disk is full: its free space is below the minimum that a node needs to accept writes."""
        return self._is_full

    @is_full.setter
    def is_full(self, is_full: bool) -> None:
        self._is_full = is_full
        if self.on_change is not None:
            self.on_change()

    def write(self, group: Group) -> None:
        """Write a group without syncing it, and notify `on_written`."""
        super().write(group)
        if self.on_written is None and self.on_durable is None:
            return
        states = self._states(group)
        if self.on_written is not None:
            self._notify(self.on_written, states)
        if self.on_durable is not None:
            self._unsynced.append(states)

    def lose(self, keep: int = 0) -> None:
        """Simulate a power failure in which only the first `keep` unsynced groups survive."""
        super().lose(keep)
        if self.on_durable is not None:
            self._resolve_unsynced(keep)

    def sync(self) -> None:
        """Make everything that was written durable."""
        super().sync()
        self._resolve_unsynced(len(self._unsynced))

    def _resolve_unsynced(self, count: int) -> None:
        """Report the first `count` unsynced groups as durable and discard the rest."""
        groups, self._unsynced = self._unsynced[:count], []
        if self.on_durable is not None:
            for states in groups:
                self._notify(self.on_durable, states)

    def _notify(self, listener: OnRow, states: list[tuple[bytes, KeyState]]) -> None:
        for key, state in states:
            listener(self.index, key, state)

    def _states(self, group: Group) -> list[tuple[bytes, KeyState]]:
        """Return the new state of each key that `group` has just stored.

        If the group stored only a change to a key's row (a delta, R95), the returned state has that change applied.
        """
        states = [(key, self._row(key)) for key in group.rows if not key.startswith(row_codec.META_PREFIX)]
        for name, row in group.rows.items():
            if row is not None and name.startswith(_DELTAS):
                key = row_delta.key_of(row_codec.meta_name(name))
                with suppress(DamagedRow):  # the node finds an injected fault when it reads the row
                    state = row_delta.apply(key, self._row(key), row_codec.decode_meta(name, self.rows[name]))
                    states.append((key, state))
        return states

    def _row(self, key: bytes) -> KeyState:
        return row_codec.decode(key, self.rows[key]) if key in self.rows else EMPTY_KEY_STATE

    def flip_bit(self, key: bytes | None = None) -> bytes:
        """Flip a random bit in the stored row `key`, or in a random row if `key` is None. Return the row's key."""
        if key is None:
            data = [key for key in self.keys if not key.startswith(row_codec.META_PREFIX)] or self.keys
            key = data[int(self.rng.random() * len(data))]
        row = bytearray(self.rows[key])
        at = int(self.rng.random() * len(row) * 8)
        row[at // 8] ^= 1 << at % 8
        self.rows[key] = bytes(row)
        self.is_damaged = True
        return key

    def misdirect(self, key: bytes, other: bytes) -> None:
        """Simulate a misdirected write: overwrite the row of `other` with the row of `key`."""
        self.rows[other] = self.rows[key]
        self.is_damaged = True

    def repair(self) -> None:
        """Clear all injected faults. Corrupted rows stay corrupted."""
        self.fails = self.is_unreadable = self.is_stalled = self.is_full = False


class SimEngine(MemoryEngine):
    """The in-memory storage engine on a `SimDisk`, with simulated latency and faults."""

    disk: SimDisk

    def __init__(
        self, loop: SimLoop, process: SimProcess, disk: SimDisk, fatal: Callable[[BaseException], None]
    ) -> None:
        super().__init__(lambda callback: loop.post(process, 0.0, callback), fatal, disk)
        self._loop = loop
        self._process = process
        self._group: Group | None = None
        self._timer: SimHandle | None = None
        disk.on_change = self._on_change

    def load(self, key: bytes) -> KeyState | None:
        """Return the row of `key`, or None if there is none. Raises StorageError or DamagedRow if it cannot be read."""
        if self.disk.is_unreadable:
            self.disk.is_damaged = True
            raise StorageError(f"the row of {row_codec.describe(key)} cannot be read: simulated input/output error")
        return super().load(key)

    def _write(self, group: Group) -> None:
        disk = self.disk
        self.writable = not disk.is_full
        for row in group.rows.values():
            self._loop.note(xxh3_64_intdigest(row or b""))
        disk.write(group)
        self._group = group
        if not disk.is_stalled:
            self._begin(group)

    def _begin(self, group: Group) -> None:
        disk = self.disk
        mean_s = disk.sync_s if group.sync else disk.write_s
        delay_s = mean_s * (0.5 - 0.5 * log(1.0 - disk.rng.random()))
        self._timer = self._loop.post(self._process, self._loop.now_s + delay_s, self._complete, group)

    def _complete(self, group: Group) -> None:
        disk = self.disk
        self._timer = None
        if self._crashed or disk.is_stalled:
            return
        self._group = None
        if disk.fails:
            self._fail()
            return
        if group.sync:
            disk.sync()
            self.syncs += 1
        loop = self._loop
        loop.post(self._process, loop.now_s + COMPLETION_DELAY_S * disk.rng.random(), self._report)

    def _report(self) -> None:
        if not self._crashed:
            self.groups.completed()

    def _fail(self) -> None:
        disk = self.disk
        disk.fails = False
        is_lost = disk.rng.random() < 0.5
        # With `durability = "os"`, the simulator sets no `on_durable`, and its oracle counts each row as durable as
        # soon as it is written. The row must then stay.
        if is_lost and disk.on_durable is not None:
            disk.lose(len(disk.unsynced) - 1)
        error = StorageError("write to the simulated disk failed, stopping the node: input/output error")
        error.__cause__ = OSError(errno.EIO, "input/output error")
        self.groups.failed(error)

    def _on_change(self) -> None:
        """React to a change in the disk's faults: become writable again, or resume a stalled write."""
        if not self.disk.is_full:
            self.writable = True
        if not self.disk.is_stalled and self._group is not None and self._timer is None:
            self._begin(self._group)

    def crash_disk(self, keep_unsynced: int | None) -> bool:
        """Crash the engine and return whether any written data was lost.

        The first `keep_unsynced` groups since the last sync survive; None keeps all. If a sync is in progress,
        it completes with probability 0.5, in which case all groups survive. A stalled sync never completes.
        """
        disk = self.disk
        disk.on_change = None
        if self._group is not None and self._group.sync and disk.rng.random() < 0.5 and not disk.is_stalled:
            disk.sync()
        self._group = None
        written = len(disk.unsynced)
        kept = written if keep_unsynced is None else min(keep_unsynced, written)
        self.crash(kept)
        return kept < written
