"""Make nodes slow to start requests. Work takes no virtual time, so their queues would otherwise stay empty (R135)."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from kvnode.server.coordinator.scheduling import backlog
from kvnode.server.coordinator.scheduling.backlog import Backlog
from scripts.harness.simulator.patching import Patcher


@contextmanager
def busy_nodes(start_ms: float) -> Iterator[None]:
    """Let each node start one request every `start_ms` for the duration of the context. With 0, change nothing."""

    def arm(self: Backlog) -> None:
        self._is_armed = True
        self._runtime.timers.call_later(start_ms / 1000, self._next)

    with Patcher() as patch:
        if start_ms:
            patch.setattr(Backlog, "_arm", arm)
            patch.setattr(backlog, "SHARE_S", 0.0)
            patch.setattr(backlog, "SHARE_MIN", 1.0)
            patch.setattr(backlog, "SHARE_MAX", 1.0)
        yield
