"""Mutants in which a node does not recover after a fault has ended.

A node must accept writes again once its clock is correct or its disk works (R4, R29). After a restart it must return at
least what it returned before (R65), and the writes that it missed (R113).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from kvclient.wire.values import NO_BALLOT
from kvnode.server.cluster.clock_jumps import ClockJumps
from kvnode.server.cluster.cluster_time import ClusterClock
from kvnode.server.coordinator.scheduling import ttl_gate
from kvnode.server.repair.catch_up import CatchUp
from kvnode.server.replica.cached_register import CachedRegister
from kvnode.server.replica.disk_space import DiskSpace
from scripts.harness.simulator.patching import Patcher


def _latched(predicate: Callable[..., bool], value: bool) -> Callable[..., bool]:
    """Wrap a predicate method so that, once it has returned `answer` for an object, it always does."""
    settled: dict[int, Any] = {}

    def latched(instance: Any, *arguments: Any) -> bool:
        if predicate(instance, *arguments) is value:
            settled[id(instance)] = instance  # keep a reference so that the id is not reused
        return value if id(instance) in settled else not value

    return latched


def cluster_time_can_go_backwards(patch: Patcher) -> None:
    patch.setattr(ClusterClock, "learn", lambda steady, shown_ms: None)


def time_step_is_not_announced(patch: Patcher) -> None:
    patch.setattr(ClusterClock, "take_step", lambda clock: False)


def large_time_step_is_followed_at_once(patch: Patcher) -> None:
    patch.setattr(ClusterClock, "_delays", lambda clock, step_ms, now_s: False)


def pending_step_refuses_no_ttl(patch: Patcher) -> None:
    patch.setattr(ClusterClock, "until_step_ms", lambda clock: None)


def clock_jump_holds_no_ttl(patch: Patcher) -> None:
    patch.setattr(ClusterClock, "is_in_doubt", lambda clock: False)


def clock_jump_is_not_announced(patch: Patcher) -> None:
    patch.setattr(ClockJumps, "_on_jumped", lambda jumps, link, message: None)


def ttl_may_begin_before_a_step(patch: Patcher) -> None:
    patch.setattr(ttl_gate, "_start_ms", lambda write, now_ms: now_ms)


def pending_step_refuses_locks(patch: Patcher) -> None:
    patch.setattr(ttl_gate, "is_lock_record", lambda content: False)


def pending_step_refuses_heartbeats(patch: Patcher) -> None:
    patch.setattr(ttl_gate, "_keeps_alive", lambda write: False)


def cluster_time_follows_clock_jumps(patch: Patcher) -> None:
    patch.setattr(ClusterClock, "wall_ms", ClusterClock.machine_ms)


def write_stall_never_ends(patch: Patcher) -> None:
    original: Any = DiskSpace.is_write_stalled
    patch.setattr(DiskSpace, "is_write_stalled", property(_latched(original.fget, value=True)))


def restart_skips_key_recovery(patch: Patcher) -> None:
    make = CachedRegister.__init__

    def mutated(self: Any, *arguments: Any) -> None:
        make(self, *arguments)
        self.needs_recovery = NO_BALLOT

    patch.setattr(CachedRegister, "__init__", mutated)


def restart_awaits_no_backlog(patch: Patcher) -> None:
    make = CatchUp.__init__
    patch.setattr(CatchUp, "__init__", lambda *arguments, is_restarted: make(*arguments, is_restarted=False))


def outage_ends_the_wait_of_a_restart(patch: Patcher) -> None:
    begin = CatchUp._begin

    def mutated(catch_up: CatchUp, now_s: float) -> None:
        catch_up._after_start.clear()
        begin(catch_up, now_s)

    patch.setattr(CatchUp, "_begin", mutated)
