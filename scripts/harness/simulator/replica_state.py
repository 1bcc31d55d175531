"""A replica's state of a key, as the checks of shortcuts see it.

These functions read the register cache and the simulated disk directly, so they change neither the caches nor the
schedule. They repeat the product's rules, because a check that called a shortcut would share its mistakes.
"""

from __future__ import annotations

from kvclient.wire.values import body_is_absent, body_times
from kvnode.core.model.record import EMPTY_KEY_STATE, KeyState, entry_body, entry_version
from kvnode.server.replica.cached_register import CachedRegister
from kvnode.server.replica.register_cache import Registers
from kvnode.server.storage import row_codec, row_delta
from kvnode.server.storage.errors import DamagedRow
from kvnode.server.storage.memory import MemoryDisk


class ReplicaState:
    """The keys of one node process."""

    def __init__(self, registers: Registers, disk: MemoryDisk) -> None:
        self.registers = registers
        self.disk = disk

    def register(self, key: bytes) -> CachedRegister | None:
        """Return the key's register, if it is cached or arriving."""
        return self.registers._cache.get(key) or self.registers._arriving.get(key)

    def is_arriving(self, key: bytes) -> bool:
        """Return whether repair is writing the key's first row, which is not in the cache (R142)."""
        return key in self.registers._arriving

    def may_be_unlisted(self, key: bytes) -> bool:
        """Return whether a scan may still omit a key that repair is inserting, although a get shows it (R142).

        That lasts until the row is written. If a delete came with the record, it lasts until the row is durable.
        """
        register = self.register(key)
        if register is None or key not in self.disk.rows:
            return register is not None
        is_repaired = bool(register.durable.committed_ballot) and not register.durable.promised
        return is_repaired and register.pins > 0 and body_is_absent(shown_body(register.latest))

    def row_keys(self) -> set[bytes]:
        """Return the keys that have a row or a register."""
        rows = {key for key in self.disk.keys if not key.startswith(row_codec.META_PREFIX)}
        return rows.union(self.registers._cache, self.registers._arriving)

    def durable(self, key: bytes) -> KeyState | None:
        """Return the state that the node may show, or None if the row is damaged."""
        if (register := self.register(key)) is not None:
            return register.durable
        row, delta = self.disk.rows.get(key), self.registers.deltas.held.get(key)
        try:
            state = EMPTY_KEY_STATE if row is None else row_codec.decode(key, row)
            return state if delta is None else row_delta.apply(key, state, delta.encoded)
        except DamagedRow:
            return None


def shown_body(state: KeyState) -> bytes:
    """Return the newer of a state's record and its eventual write. A settled tombstone counts as no record (R38)."""
    committed = b"" if state.settled else state.committed.body
    is_newer = entry_version(state.overlay) > state.committed.version
    return entry_body(state.overlay) if state.overlay and (is_newer or not committed) else committed


def has_expired(body: bytes, now_ms: float) -> bool:
    """Return whether `body` has an expiry time that has come."""
    return bool(body) and 0 < body_times(body)[0] <= now_ms
