"""Checks each digest and header that a replica uses in place of a row against that row (R251, R252).

The checks read the simulated disk directly, so they change neither the caches nor the schedule.
"""

from __future__ import annotations

from typing import Any

from kvclient.wire.values import NO_BALLOT, body_without_payload
from kvnode.core.model.dedup import has_write_intent
from kvnode.core.model.record import EMPTY_KEY_STATE, KeyState
from kvnode.core.model.row_key import name_of, prefix_of
from kvnode.core.paxos.register import make_digest, visible_body
from kvnode.server.replica.cached_register import CachedRegister
from kvnode.server.replica.register_cache import Registers
from kvnode.server.storage import row_codec
from kvnode.server.storage.errors import DamagedRow
from kvnode.server.storage.memory import MemoryDisk
from scripts.harness.simulator.violation import fail_check


class ShortcutCheck:
    """Compares the digests and headers of one node with its durable states. Its checks raise Violation."""

    def __init__(self, registers: Registers, disk: MemoryDisk) -> None:
        self._registers = registers
        self._disk = disk

    def attach(self) -> None:
        """Check every use from now on. Scans are rare, so a read of a key's digest checks its header too."""
        registers = self._registers
        digest_for_peer = registers.digest_for_peer
        keys_by_name = registers.scans.keys_by_name

        def on_digest(key: bytes) -> bytes:
            self.check_header_of(key)
            is_cached = key in registers._digests._digests
            digest = digest_for_peer(key)
            if is_cached:
                self.check_digest(key, digest)
            return digest

        def on_listing(start: bytes, end: bytes, reverse: bool, count: int, headers: Any = None) -> Any:
            found = keys_by_name(start, end, reverse, count, headers)
            self._check_headers(headers or {})
            return found

        registers.digest_for_peer = on_digest  # type: ignore[method-assign]
        registers.scans.keys_by_name = on_listing  # type: ignore[method-assign]

    def check_digest(self, key: bytes, digest: bytes) -> None:
        """Check a digest against the key's row and the current purge floor."""
        state = self._durable(key)
        if state is not None and digest != make_digest(state, self._registers.floors.get(prefix_of(key), NO_BALLOT)):
            fail_check("digest is outdated", row_codec.describe(key))

    def check_header_of(self, key: bytes) -> None:
        """Check the header that a scan would now use for `key`, if there is one."""
        headers: dict[bytes, bytes] = {}
        self._registers._engine.keys_by_name(name_of(key), name_of(key) + b"\0", False, 2, headers)
        self._check_headers(headers)

    def _check_headers(self, headers: dict[bytes, bytes]) -> None:
        scans = self._registers.scans
        for key, header in headers.items():
            if scans.is_as_stored(key) and (state := self._durable(key)) is not None:
                is_undecided = state.accepted_ballot or has_write_intent(state) or scans.needs_recovery(key, state)
                if is_undecided or header != body_without_payload(visible_body(state)):
                    fail_check("header is outdated", row_codec.describe(key))

    def _durable(self, key: bytes) -> KeyState | None:
        """Return the state that the node may show, or None if the row is damaged."""
        registers = self._registers
        register: CachedRegister | None = registers._cache.get(key) or registers._arriving.get(key)
        if register is not None:
            return register.durable
        row = self._disk.rows.get(key)
        try:
            return registers.deltas.apply(key, EMPTY_KEY_STATE if row is None else row_codec.decode(key, row))
        except DamagedRow:
            return None
