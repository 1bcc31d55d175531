"""Mutants of the shortcuts around tombstones: row deltas (R95) and the gaps that scans skip (R96)."""

from __future__ import annotations

from kvnode.replica.deltas import Deltas
from kvnode.replica.gaps import Gaps
from kvnode.storage.engine import Engine
from scripts.harness.simulator.patching import Patcher


def restart_forgets_deltas(patch: Patcher) -> None:
    make = Deltas.__init__

    def mutated(deltas: Deltas, engine: Engine) -> None:
        make(deltas, engine)
        deltas.held.clear()

    patch.setattr(Deltas, "__init__", mutated)


def gaps_ignore_writes(patch: Patcher) -> None:
    patch.setattr(Gaps, "on_put", lambda gaps, key, state: None)
