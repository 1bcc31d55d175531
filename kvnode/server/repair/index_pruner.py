"""Remove the entries of the due index that this node no longer needs (R254).

Suppose that a session with a TTL of a year is in the index of n1, and a join then makes n4 its primary. If the session
is deleted, n4 purges it and removes its own entry. The entry of n1 would stay for the rest of the year.

A node therefore *prunes* its index after a start, and whenever it may have lost a role (`purge_roles`). While its roles
stay the same, it removes each entry itself as it purges the key, so nothing is pruned and the purge costs no more.

A pass reads all entries in the order of their names, a few in each tick. It also reads the row of each key for which
the node still has a role, because the key may have been purged while another node had it.
"""

from __future__ import annotations

from typing import Final

from kvnode.core.marks import mark
from kvnode.core.purge_plan import needs_purge
from kvnode.server.repair.due_index import DueIndex, IndexEntry
from kvnode.server.repair.purge_roles import PurgeRoles
from kvnode.server.replica.register_cache import Registers
from kvnode.server.replica.row_traits import held_bytes

_KEYS_PER_TICK: Final = 32
"""This is half the pace of the row walk, because the rows are not adjacent."""
_IDLE_KEYS_PER_TICK: Final = 256
_BYTES_PER_TICK: Final = 1 << 18


class IndexPruner:
    """Prunes one node's due index. `tick` raises DamagedRow if an entry or a row is corrupt."""

    def __init__(self, index: DueIndex, roles: PurgeRoles, registers: Registers) -> None:
        self._index = index
        self._roles = roles
        self._registers = registers
        self._is_requested = False
        self._awaited_writes = 0
        """The requested pass begins when the index has ended this many writes, or it would miss their entries."""
        self._is_pruning = False
        self._reached = ""
        """The name of the last entry that the current pass has examined."""
        self._read_bytes = 0

    def request(self) -> None:
        """Begin a pass soon. A pass in progress ends first, so that frequent requests cannot keep it from the end."""
        self._is_requested = True
        self._awaited_writes = self._index.writes_begun

    def tick(self, *, is_idle: bool) -> list[bytes]:
        """Examine a few entries, and return the keys that were removed from them."""
        if self._is_requested and not self._is_pruning and self._index.writes_ended >= self._awaited_writes:
            self._is_requested = False
            self._is_pruning = True
            self._reached = ""
        removed: list[bytes] = []
        if not (self._is_pruning and self._index.may_remove):
            return removed
        entries = self._index.entries_after(self._reached, _IDLE_KEYS_PER_TICK if is_idle else _KEYS_PER_TICK)
        self._is_pruning = bool(entries)
        self._read_bytes = 0
        for entry in entries:
            kept: list[bytes] = []
            for key in entry.keys:
                (kept if self._is_needed(entry, key) else removed).append(key)
            self._index.keep_only(entry, kept)
            self._reached = entry.name
            if self._read_bytes >= _BYTES_PER_TICK:
                break
        if removed:
            mark("pruning-removes-entry")
        return removed

    def _is_needed(self, entry: IndexEntry, key: bytes) -> bool:
        if not self._roles.must_purge(key, holds_value=entry.holds_value):
            return False
        key_state = self._registers.known(key)
        self._read_bytes += held_bytes(key_state)
        return key_state.anchored_ms == entry.anchored_ms if entry.anchored_ms else needs_purge(key_state)
