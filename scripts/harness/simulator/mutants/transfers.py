"""Mutants of the transfers between nodes (R142-R145)."""

from __future__ import annotations

from typing import Any

from kvnode.core.fingerprint import fingerprint
from kvnode.server.rebalance import batches
from kvnode.server.rebalance.streaming import Streaming
from kvnode.server.replica.register_cache import Registers
from kvnode.server.replica.removals import Removals
from scripts.harness.simulator.patching import Patcher


def arriving_rows_are_not_looked_up(patch: Patcher) -> None:
    """A key whose first row is still queued is loaded as absent, so the next write replaces that row."""
    insert = Registers.insert

    def mutated(registers: Any, register: Any) -> None:
        insert(registers, register)
        registers._arriving.pop(register.key, None)

    patch.setattr(Registers, "insert", mutated)


def stored_keys_count_as_new(patch: Patcher) -> None:
    """The fast path looks only at the cache, so a streamed record replaces a later row."""
    blank = Registers.blank

    def mutated(registers: Any, key: bytes) -> Any:
        with Patcher() as now:
            now.setattr(registers._engine, "load", lambda key: None)
            return blank(registers, key)

    patch.setattr(Registers, "blank", mutated)


def fingerprints_omit_ballots(patch: Patcher) -> None:
    patch.setattr(batches, "fingerprint", lambda key, _, entry, is_settled: fingerprint(key, b"", entry, is_settled))


def fingerprints_omit_entries(patch: Patcher) -> None:
    patch.setattr(batches, "fingerprint", lambda key, ballot, _, is_settled: fingerprint(key, ballot, b"", is_settled))


def digests_outlast_their_rows(patch: Patcher) -> None:
    """A node still claims the batches that it held in an earlier change."""
    on_epoch = batches.Batches.on_epoch

    def mutated(self: Any) -> None:
        held = set(self._held)
        on_epoch(self)
        self._held = held

    patch.setattr(batches.Batches, "on_epoch", mutated)


def streaming_ignores_a_restart_of_the_receiver(patch: Patcher) -> None:
    patch.setattr(Streaming, "_may_have_restarted", lambda streaming, index, losses: False)


def every_mark_lifts_the_floor(patch: Patcher) -> None:
    patch.setattr(Removals, "has_spared", lambda removals, key, mark: True)
