"""Refuses a write whose TTL a forward step of cluster time would cut short (R260).

Suppose that the clocks were two hours behind, and are corrected. Cluster time follows them only after 30 s, in case the
jump is a mistake (R235). A TTL of an hour that began meanwhile would end with the step, so its write is refused. Adding
the two hours to it would be wrong after a mistake, because nothing could take them off again.

Locks and the keys of `keep_alive` always pass. A refusal would lose them even to a jump that is taken back, and their
holders learn of a step at once (R234).
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from kvclient.wire import codes
from kvclient.wire.values import STAMP_BYTES, stamp_unpack, version_timestamp_ms
from kvclient.wire.write_flags import KEEP_ALIVE
from kvnode.config import Limits
from kvnode.core.marks import mark
from kvnode.server import messages as m
from kvnode.server.cluster.cluster_time import ClusterClock
from kvnode.server.cluster.rpc import RpcTable
from kvnode.server.cluster.timings import TICK_S
from kvnode.server.coordinator.budget.lock_records import is_lock_internal, is_lock_record
from kvnode.server.coordinator.request import Request, is_only_attempt
from kvnode.server.coordinator.scheduling.window import AnyWrite, wait_ends_s
from kvnode.server.coordinator.validation import steps_of

_EARLY_MS: Final = 1000
"""How much earlier than this node another may follow the step, because it has noticed the jump first."""


class TtlGate:
    """Decides whether a write with a TTL may run while the clocks jump."""

    def __init__(self, rpcs: RpcTable, clock: ClusterClock, limits: Limits) -> None:
        self._rpcs = rpcs
        self._clock = clock
        self._limits = limits

    def admit(self, request: Request, write: AnyWrite, resume: Callable[[Request], None]) -> bool:
        """Return whether `write` may run now. If not, it was refused, or `resume` begins it again. Raises BadField."""
        clock = self._clock
        if not clock.is_near_step():
            return True
        ttl_ms = _longest_ttl_ms(write)
        if not ttl_ms or _keeps_alive(write):
            return True
        now_ms = clock.wall_ms()
        start_ms = _start_ms(write, now_ms)
        wait_ms = clock.until_step_ms()
        # After a step, a late strong write cannot run anyway, and its retry must still learn the outcome (R24).
        is_late = isinstance(write, m.Mutate) and write.deadline_ms < now_ms
        if wait_ms is not None and start_ms + ttl_ms > now_ms + wait_ms - _EARLY_MS:
            mark("ttl-outlasts-pending-step")
            cause = f"most clocks have jumped forward, and cluster time will follow within {1 + wait_ms // 1000} s"
            _refuse(request, write, f"{cause}, which would end this write's TTL early; retry after that")
        elif start_ms < clock.skipped_ms and not is_late:
            mark("ttl-began-before-step")
            _refuse(request, write, "cluster time has stepped forward since this write's TTL began; retry the write")
        elif clock.is_in_doubt() and clock.monotonic_s() + TICK_S < wait_ends_s(self._rpcs, self._limits, request):
            # One wrong clock must refuse nothing, so the write runs if the other clocks are not known in time.
            mark("ttl-waits-for-clocks")
            request.weigh(write.content)
            self._rpcs.pause(partial(resume, request), TICK_S)
        else:
            return True
        return False


def _keeps_alive(write: AnyWrite) -> bool:
    """Return whether `write` is a heartbeat of `keep_alive`."""
    if not isinstance(write, m.Mutate):
        return False
    return write.action == m.PUT and write.check == m.CHECK_NONE and write.etag == KEEP_ALIVE


def _longest_ttl_ms(write: AnyWrite) -> int:
    """Return the longest TTL that `write` gives to a key other than those of a lock, or 0 if it gives none."""
    ttls_ms = [
        step.ttl_ms
        for step in steps_of(write)
        if step.action != m.DELETE and not (is_lock_record(step.content) or is_lock_internal(step.name))
    ]
    ttl_ms = max(ttls_ms, default=0)
    is_atomic = isinstance(write, m.Mutate) and write.action == m.ATOMIC
    return ttl_ms + write.ttl_ms if is_atomic and ttl_ms else ttl_ms  # the age of its operation id (R217)


def _start_ms(write: AnyWrite, now_ms: int) -> int:
    """Return the cluster time from which the TTL of `write` counts (R63)."""
    if isinstance(write, m.Mutate):
        return write.issued_at_ms
    if isinstance(write, m.Write) and len(write.stamp) == STAMP_BYTES:
        version, _ = stamp_unpack(write.stamp)
        return version_timestamp_ms(version)
    return now_ms


def _refuse(request: Request, write: AnyWrite, text: str) -> None:
    # If it can, the refusal ends the call, which would otherwise go on to a node that has not noticed the jump.
    request.fail(codes.CLOCK_SKEW, text, is_final=is_only_attempt(write))
