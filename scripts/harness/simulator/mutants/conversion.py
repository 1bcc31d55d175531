"""Mutants that order an eventual write wrongly with a strong write that overlaps it (R224, R225, R243, R244)."""

from __future__ import annotations

from math import inf
from typing import Any

from kvclient.net.connections.hedging import WRITE
from kvclient.ops.requests.eventual_write import PutAttempts, State
from kvclient.ops.requests.strong_write import ConvertedAttempts, StrongAttempts
from kvnode.core import eventual_write
from kvnode.server.coordinator.eventual import conversion, lww
from kvnode.server.coordinator.eventual.conversion import Conversion
from kvnode.server.coordinator.strong import rounds, visibility
from scripts.harness.simulator.patching import Patcher


def overtaken_write_is_acknowledged(patch: Patcher) -> None:
    patch.setattr(Conversion, "refuses", lambda *arguments: False)
    patch.setattr(lww, "is_overtaken", lambda *arguments: False)


def check_does_not_contest_its_key(patch: Patcher) -> None:
    patch.setattr(eventual_write, "latest_intent", lambda state: None)


def proposal_does_not_contest_its_key(patch: Patcher) -> None:
    patch.setattr(eventual_write, "_proposes_change", lambda state: False)


def running_write_does_not_contest_its_key(patch: Patcher) -> None:
    patch.setattr(rounds.Strong, "is_writing", lambda *arguments: False)


def converted_writes_contest_their_key_forever(patch: Patcher) -> None:
    patch.setattr(eventual_write, "_is_only_converted", lambda *arguments: False)


def converted_write_is_acknowledged_before_it_is_shown(patch: Patcher) -> None:
    patch.setattr(visibility, "must_include_strong_writes", lambda *arguments: True)


def write_in_doubt_is_converted(patch: Patcher) -> None:
    advance = PutAttempts._advance

    async def mutated(attempts: PutAttempts, state: State, *arguments: Any) -> Any:
        if state in (State.CONVERT, State.TAKE_VERSION):
            attempts.maybe_applied = False
            attempts._failover.overdue.clear()
        return await advance(attempts, state, *arguments)

    patch.setattr(PutAttempts, "_advance", mutated)


def converted_write_leaves_its_node(patch: Patcher) -> None:
    patch.setattr(ConvertedAttempts, "_next_state", StrongAttempts._next_state)


def write_is_converted_on_slow_links(patch: Patcher) -> None:
    patch.setattr(conversion, "round_trip_s_max", lambda timeout_s: inf)


def write_is_not_converted_between_regions(patch: Patcher) -> None:
    patch.setattr(conversion, "round_trip_s_max", lambda timeout_s: max(timeout_s / 16, min(timeout_s / 8, 0.06)))


def converted_write_is_never_withdrawn(patch: Patcher) -> None:
    patch.setattr(Conversion, "watch", lambda *arguments: None)


def quick_writes_make_others_overdue(patch: Patcher) -> None:
    patch.setattr("kvclient.ops.requests.call.LOCAL_WRITE", WRITE)


def round_ignores_unsynced_entry(patch: Patcher) -> None:
    patch.setattr(rounds, "_local_entry", lambda register: register.durable.overlay)


def round_ignores_submitted_write(patch: Patcher) -> None:
    create = rounds.Strong.__init__

    def mutated(strong: Any, *arguments: Any) -> None:
        create(strong, *arguments)
        strong._flush_eventual = lambda: None

    patch.setattr(rounds.Strong, "__init__", mutated)
