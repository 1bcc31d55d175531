"""Checks what a replica sends in place of a row against that row: digests, headers and short promises.

A digest is checked wherever it comes from: the digest cache, a register, or a row that was just loaded (R251). A header
is checked whenever a scan may use it (R252).
"""

from __future__ import annotations

from collections import Counter
from typing import Any

from kvclient.wire.values import NO_BALLOT, Ballot, body_without_payload
from kvnode.core.model.dedup import has_write_intent
from kvnode.core.model.record import KeyState, entry_version
from kvnode.core.model.row_key import name_of, prefix_of
from kvnode.core.paxos.register import Digest
from kvnode.server.replica.register_cache import Registers
from kvnode.server.storage import row_codec
from kvnode.server.storage.memory import MemoryDisk
from scripts.harness.simulator.rare_states import ARRIVING_ROW, DELTA, UNCACHED_DELTA
from scripts.harness.simulator.replica_state import ReplicaState, shown_body
from scripts.harness.simulator.violation import fail_check


class ShortcutCheck:
    """Compares the digests and headers of one node with its durable states. Its checks raise Violation."""

    def __init__(self, registers: Registers, disk: MemoryDisk) -> None:
        self._registers = registers
        self._replica = ReplicaState(registers, disk)

    def attach(self, reached: Counter[str]) -> None:
        """Check every use from now on, and count the rare states in `reached`.

        Scans are rare, so a peer's read of a key's digest checks its header too.
        """
        registers, replica = self._registers, self._replica
        digest_for_peer, own_digest = registers.digest_for_peer, registers.digest
        keys_by_name = registers.scans.keys_by_name

        def on_digest_for_peer(key: bytes) -> bytes:
            self.check_header_of(key)
            if replica.is_arriving(key):
                reached[ARRIVING_ROW] += 1
            if key in registers.deltas.held:
                reached[DELTA if replica.register(key) else UNCACHED_DELTA] += 1
            # The state is taken first, because a load that is wrong would leave a register that is just as wrong.
            state = replica.durable(key)
            digest = digest_for_peer(key)
            self._compare(key, digest, state)
            return digest

        def on_own_digest(register: Any) -> bytes:
            digest = own_digest(register)
            compare_digest(register.key, digest, register.durable, register.floor)
            return digest

        def on_listing(start: bytes, end: bytes, reverse: bool, count: int, headers: Any = None) -> Any:
            found = keys_by_name(start, end, reverse, count, headers)
            self._check_headers(headers or {})
            return found

        registers.digest_for_peer = on_digest_for_peer  # type: ignore[method-assign]
        registers.digest = on_own_digest  # type: ignore[method-assign]
        registers.scans.keys_by_name = on_listing  # type: ignore[method-assign]

    def check_digest(self, key: bytes, digest: bytes) -> None:
        """Check a digest against the key's row and its purge floor."""
        self._compare(key, digest, self._replica.durable(key))

    def _compare(self, key: bytes, digest: bytes, state: KeyState | None) -> None:
        register = self._replica.register(key)
        floor = self._registers.floors.get(prefix_of(key), NO_BALLOT) if register is None else register.floor
        if state is not None:
            compare_digest(key, digest, state, floor)

    def check_header_of(self, key: bytes) -> None:
        """Check the header that a scan would now use for `key`, if there is one."""
        headers: dict[bytes, bytes] = {}
        self._registers._engine.keys_by_name(name_of(key), name_of(key) + b"\0", False, 2, headers)
        self._check_headers(headers)

    def _check_headers(self, headers: dict[bytes, bytes]) -> None:
        for key, header in headers.items():
            if self._registers.scans.is_as_stored(key) and (state := self._replica.durable(key)) is not None:
                register = self._replica.register(key)
                is_undecided = (
                    state.accepted_ballot or has_write_intent(state) or (register and register.needs_recovery)
                )
                if is_undecided or header != body_without_payload(shown_body(state)):
                    fail_check("header is outdated", row_codec.describe(key))

    def may_shorten_promise(self, key: bytes, known: bytes) -> bool:
        """Return whether a full promise would now show only the record and the entry that `known` names (R97)."""
        register = self._replica.register(key)
        states = [self._replica.durable(key)] if register is None else [register.durable, register.latest]
        return all(
            state.committed_ballot + entry_version(state.overlay) == known
            and not (state.accepted_ballot or state.settled)
            for state in states
            if state is not None
        )


def compare_digest(key: bytes, encoded: bytes, state: KeyState, floor: Ballot) -> None:
    """Check each field of the digest `encoded` against the state and the floor of `key`. Raises Violation."""
    digest = Digest(encoded)
    fields = {
        "proposal": (
            (digest.accepted_ballot, digest.accepted_version),
            (state.accepted_ballot, state.accepted.version),
        ),
        "committed ballot": (digest.committed_ballot, state.committed_ballot),
        "committed version": (digest.committed_version, state.committed.version),
        "eventual write": (digest.overlay_version, entry_version(state.overlay)),
        "flags of the eventual write": (digest.overlay_flags, state.overlay[0] if state.overlay else 0),
        "settled flag": (digest.is_settled, state.settled and bool(state.committed_ballot)),
        "intent": (digest.is_locked, has_write_intent(state)),
        "floor": (digest.floor, NO_BALLOT if state.accepted_ballot or state.committed_ballot else floor),
    }
    if wrong := [name for name, (sent, held) in fields.items() if sent != held]:
        fail_check("digest is outdated", f"{row_codec.describe(key)}: {', '.join(wrong)}")
