"""Mutants of row deltas (R95), the gaps that scans skip (R96), and the counts of stores (R133)."""

from __future__ import annotations

from kvnode.server.replica.deltas import Deltas
from kvnode.server.replica.gaps import Gaps
from kvnode.server.replica.usage import Counts
from kvnode.server.storage.engine import Engine
from scripts.harness.simulator.patching import Patcher


def restart_forgets_deltas(patch: Patcher) -> None:
    make = Deltas.__init__

    def mutated(deltas: Deltas, engine: Engine) -> None:
        make(deltas, engine)
        deltas.held.clear()

    patch.setattr(Deltas, "__init__", mutated)


def gaps_ignore_writes(patch: Patcher) -> None:
    patch.setattr(Gaps, "on_put", lambda gaps, key, state: None)


def usage_ignores_overwrites(patch: Patcher) -> None:
    add = Counts.add

    def mutated(counts: Counts, keys: int, live_bytes: int, tombstones: int) -> None:
        add(counts, keys, live_bytes if keys else 0, tombstones)

    patch.setattr(Counts, "add", mutated)
