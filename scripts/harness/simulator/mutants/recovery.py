"""What a node never gets over although its cause has gone: it must take writes again, once its clock is right, or its
disk takes rows (R4, R29); and must show again what it had shown before it was killed (R65)."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from kvclient.wire.values import NO_BALLOT
from kvnode.cluster.cluster_time import LeapGuard
from kvnode.replica.disk_space import DiskSpace
from kvnode.replica.register_cache import CachedRegister
from scripts.harness.simulator.patching import Patcher


def _for_ever(ask: Callable[..., bool], answer: bool) -> Callable[..., bool]:
    """Return a question that goes on being answered as soon as it once was `answer`."""
    settled: dict[int, Any] = {}

    def asked(of: Any, *arguments: Any) -> bool:
        if ask(of, *arguments) is answer:
            settled[id(of)] = of  # held, so that no other gets its id
        return answer if id(of) in settled else not answer

    return asked


def time_is_set_back_with_the_clocks(patch: Patcher) -> None:
    patch.setattr(LeapGuard, "learn", lambda steady, shown_ms: None)


def leaps_are_followed(patch: Patcher) -> None:
    patch.setattr(LeapGuard, "wall_ms", LeapGuard.machine_ms)


def a_disk_is_clogged_for_ever(patch: Patcher) -> None:
    honest: Any = DiskSpace.is_clogged
    patch.setattr(DiskSpace, "is_clogged", property(_for_ever(honest.fget, answer=True)))


def what_is_in_doubt_is_absent(patch: Patcher) -> None:
    make = CachedRegister.__init__

    def make_certain(self: Any, *arguments: Any) -> None:
        make(self, *arguments)
        self.doubt = NO_BALLOT

    patch.setattr(CachedRegister, "__init__", make_certain)
