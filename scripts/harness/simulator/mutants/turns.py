"""Mutants of the turn that a write takes if it cannot be converted (R245)."""

from __future__ import annotations

from math import inf

from kvnode.server.coordinator.eventual.turns import Turns
from kvnode.server.coordinator.strong import key_queue
from scripts.harness.simulator.patching import Patcher


def write_does_not_wait_for_its_turn(patch: Patcher) -> None:
    patch.setattr(Turns, "announce_wait", lambda *arguments: 0.0)


def offered_version_is_not_reserved(patch: Patcher) -> None:
    patch.setattr(Turns, "reserve", lambda *arguments, **keywords: None)


def turns_starve_strong_writes(patch: Patcher) -> None:
    patch.setattr(key_queue, "HOLD_S_MAX", inf)
