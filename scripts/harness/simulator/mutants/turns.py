"""Mutants that order an eventual write wrongly with a strong write that overlaps it (R224, R225)."""

from __future__ import annotations

from typing import Any

from kvclient.net.hedging import WRITE
from kvclient.ops.retry import WriteRetryLoop
from kvclient.wire.values import stamp_replaceable
from kvnode.server.coordinator.eventual.turns import Turns
from kvnode.server.coordinator.strong import rounds
from scripts.harness.simulator.patching import Patcher


def overtaken_write_is_acknowledged(patch: Patcher) -> None:
    patch.setattr(Turns, "is_needed", lambda *arguments: False)


def offered_version_is_not_reserved(patch: Patcher) -> None:
    patch.setattr(Turns, "reserve", lambda *arguments, **versions: None)


def waiting_write_is_hedged(patch: Patcher) -> None:
    patch.setattr(Turns, "announce_wait", lambda *arguments: None)


def quick_writes_make_others_overdue(patch: Patcher) -> None:
    patch.setattr("kvclient.ops.call.LOCAL_WRITE", WRITE)


def turns_starve_strong_writes(patch: Patcher) -> None:
    patch.setattr(rounds, "HOLD_S_MAX", 1000.0)


def round_ignores_unsynced_entry(patch: Patcher) -> None:
    patch.setattr(rounds, "_local_entry", lambda register: register.durable.overlay)


def round_ignores_submitted_write(patch: Patcher) -> None:
    create = rounds.Strong.__init__

    def mutated(strong: Any, *arguments: Any) -> None:
        create(strong, *arguments)
        strong._flush_eventual = lambda: None

    patch.setattr(rounds.Strong, "__init__", mutated)


def write_in_doubt_takes_offered_version(patch: Patcher) -> None:
    consider = WriteRetryLoop._consider_offer

    def mutated(loop: Any, offer: bytes) -> None:
        consider(loop, offer)
        loop.message.stamp = stamp_replaceable(offer)

    patch.setattr(WriteRetryLoop, "_consider_offer", mutated)
