"""Carries out one fault at one call. The program sees only what a real cluster can do to that call, although sooner.

| Fault | The cluster | The program |
|---|---|---|
| delay | gets a write late, or answers a read late | waits |
| refusal | gets nothing | gets an error whose outcome is "not applied" |
| lost request | gets nothing | gets `OutcomeUnknown` |
| lost reply | applies the write | gets the same `OutcomeUnknown` |
| lost lock | can grant the lock to another client | writes on, as after a pause of its process |
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import Final, TypeVar

from kvclient import DeadlineExceeded, KvError, NotConnected, OperationId, OutcomeUnknown, QuorumUnreachable
from kvclient.errors import RETRY_WITH_ID
from kvclient.ops.locks.holder import Holder
from kvclient.ops.requests.context import ClientContext
from kvclient.recording import Step
from kvnode.faults.call_faults import CallFaults
from kvnode.faults.injections import Kind
from kvnode.faults.sites import SiteCall

DELAY_S: Final = 0.25
LOST_LOCK_S: Final = 1.0
"""The longest delay after the loss of a lock, in which the next holder must take the lock and finish its work."""
DELAY_SHARE_MAX: Final = 0.25
"""The part of a call's timeout that a delay may take."""
CAUSE: Final = "injected by kvnode chaos"
_REFUSALS: Final[dict[type[KvError], str]] = {
    NotConnected: "not connected to any node",
    DeadlineExceeded: "the request timed out",
    QuorumUnreachable: "too few replicas are reachable",
}

UNKNOWN_REASON = f"the write may or may not be applied ({CAUSE})"

T = TypeVar("T")


def unknown(operation_id: str | OperationId | None, *, retryable: bool = True) -> OutcomeUnknown:
    """Return the error for a lost request or reply."""
    remedy = RETRY_WITH_ID if operation_id else "read the key strongly with this client to check"
    error = OutcomeUnknown(f"{UNKNOWN_REASON}: {remedy}", str(operation_id or ""), retryable=retryable)
    error.reason = UNKNOWN_REASON if operation_id else ""
    error.__cause__ = DeadlineExceeded(f"no node replied in time; {CAUSE}")
    return error


@dataclass
class Disturbance:
    """A fault that is due at a call."""

    faults: CallFaults
    context: ClientContext
    kind: Kind
    call: SiteCall
    holder: Holder | None

    @property
    def hides_outcome(self) -> bool:
        """Whether the fault ends with `OutcomeUnknown`."""
        return self.kind in ("lost request", "lost reply")

    async def read(self, step: Step[T], timeout_s: float, *, needs_quorum: bool) -> T:
        """Refuse a read, or delay its reply."""
        if self.kind == "refusal":
            raise self.refusal(needs_quorum=needs_quorum)
        result = await step()
        await self._pause(timeout_s)
        return result

    async def write(self, step: Step[T], timeout_s: float, error: OutcomeUnknown, *, needs_quorum: bool) -> T:
        """Disturb a write. `error` is what the call raises if its outcome is hidden."""
        if self.kind == "refusal":
            raise self.refusal(needs_quorum=needs_quorum)
        if self.kind == "lost request":
            raise self.noted(error)
        if self.kind == "lost reply":
            try:
                await step()
            except KvError:
                self.put_back()
                raise
            raise self.noted(error)
        if self.kind == "lost lock" and self.holder is not None:
            _take_away(self.holder)
        await self._pause(timeout_s)
        return await step()

    def refusal(self, *, needs_quorum: bool) -> KvError:
        """Return one of the errors with which the call can fail before it has any effect."""
        kind = self.faults.rng.choice([each for each in _REFUSALS if needs_quorum or each is not QuorumUnreachable])
        return self.noted(kind(f"{_REFUSALS[kind]} ({CAUSE})"))

    def note(self, error: str = "") -> None:
        """Record that the fault happens now, with the class of the error that it causes."""
        self.faults.note(self.kind, self.call.site.method, self.call.site.line, error)

    def noted(self, error: KvError) -> KvError:
        """Record that the program gets `error`, and return it."""
        self.note(type(error).__name__)
        return error

    def put_back(self) -> None:
        """Leave the fault to the site's next call, because this one has written nothing."""
        self.faults.put_back(self.call, self.kind)

    async def _pause(self, timeout_s: float) -> None:
        self.note()
        await self.context.pool.enter_loop()
        longest_s = LOST_LOCK_S if self.kind == "lost lock" else DELAY_S
        await asyncio.sleep(min(longest_s, timeout_s * DELAY_SHARE_MAX) * self.faults.rng.uniform(0.5, 1))


def _take_away(holder: Holder) -> None:
    """End a lease as if it had expired. Its holder can know of that before another client gets the lock (R81)."""
    holder.loss._end()
    holder.observer()
    holder.give_back()
