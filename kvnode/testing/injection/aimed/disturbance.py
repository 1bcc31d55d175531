"""Carries out the faults that only a sweep injects. `injection.disturbance` carries out the others.

| Fault | What happens |
|---|---|
| stale read | A read returns the state before the key's last write |
| expiry | A key with a TTL is deleted just before the call |
| slow write | The write waits until the other callers are quiet |
| lost lock | If it is a Dapr lock, its key is deleted, and the write waits likewise |
| crash | The program is killed before the write |
"""

from __future__ import annotations

import os
import signal
from typing import TypeVar, cast

from kvclient import OutcomeUnknown
from kvclient.recording import Step
from kvnode.testing.injection.aimed.aimed_faults import AimedFaults, Details, details
from kvnode.testing.injection.disturbance import Disturbance

T = TypeVar("T")


class SweepDisturbance(Disturbance):
    """A sweep's fault that is due at a call."""

    faults: AimedFaults

    async def read(self, step: Step[T], timeout_s: float, *, needs_quorum: bool) -> T:
        """Disturb a read."""
        if self.kind == "expiry":
            return await self._after_expiry(step)
        if self.kind != "stale read":
            return await super().read(step, timeout_s, needs_quorum=needs_quorum)
        self.note()
        given = cast(Details, details.get())
        assert given.stale is not None
        if given.method == "count":
            return cast(T, max(0, cast(int, await step()) + given.stale.count_change))
        # Neither the cluster nor the history sees the call.
        return cast(T, given.stale.item is not None if given.method == "exists" else given.stale.item)

    async def write(self, step: Step[T], timeout_s: float, error: OutcomeUnknown, *, needs_quorum: bool) -> T:
        """Disturb a write. `error` is what the call raises if its outcome is hidden."""
        if self.kind == "expiry":
            return await self._after_expiry(step)
        # Without a holder, the lost lock is a Dapr lock.
        if self.kind == "slow write" or (self.kind == "lost lock" and self.holder is None):
            self.note()
            return await self.faults.hold(self.context, step, timeout_s)
        if self.kind == "crash":
            self.note()
            try:
                await self.faults.deliver(self.context)
            finally:
                os.kill(os.getpid(), signal.SIGKILL)
        aim = self.faults.trace.aim
        if self.holder is not None and aim is not None and aim.hides_loss:
            self.holder.loss._is_known = True
        return await super().write(step, timeout_s, error, needs_quorum=needs_quorum)

    async def _after_expiry(self, step: Step[T]) -> T:
        expire = cast(Details, details.get()).expire
        assert expire is not None
        if await expire():
            self.note()
        else:
            self.put_back()
        return await step()
