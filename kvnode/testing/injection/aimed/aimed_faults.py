"""Gives the one fault of a sweep's run to its call, in place of the random choice of `CallFaults`."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Collection
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass
from math import inf
from pathlib import Path
from typing import Final, NamedTuple, TypeVar

from kvclient.internal import CALLS, Quorum, runtime
from kvclient.ops.requests.context import ClientContext
from kvclient.recording import Step
from kvclient.tasks import carried
from kvnode.faults import sites
from kvnode.faults.call_faults import CallFaults
from kvnode.faults.injections import Kind
from kvnode.testing.history.recording import callers
from kvnode.testing.injection.aimed import handling, runners
from kvnode.testing.injection.aimed.dapr_locks import LOCKS, UNLOCKS, DaprLocks
from kvnode.testing.injection.aimed.key_states import KeyStates, Stale
from kvnode.testing.injection.aimed.trace import (
    ANONYMOUS,
    CURRENT,
    HOLD_S_MAX,
    Aim,
    Call,
    Delivery,
    Held,
    Hit,
    SweepSite,
    Trace,
)
from kvnode.util import current_request

_POLL_S: Final = 0.02
HOLD_SHARE_MAX: Final = 0.5
"""The part of its timeout, and of the time left to any Dapr lock, for which a write may be held."""
T = TypeVar("T")


@dataclass
class Details:
    """What the trace needs to know about a call besides its site."""

    method: str = ""
    name: str = ""
    """The store's name, a NUL, and the key. It is empty unless the call has one key."""
    is_delete: bool = False
    is_create: bool = False
    w: int = 0
    variant: str = ""
    stale: Stale | None = None
    """The earlier state that a read may find, if any."""
    expire: Step[bool] | None = None
    """Ends the key's life, and returns whether it still had a TTL. This is None unless the key was given one."""
    id_lifetime_s: float = inf
    """For how long the call's operation id is valid."""


class HeldUpdate(NamedTuple):
    """An `update` that is held back. A client applies its updates of one key in order, so its later ones must wait."""

    context: ClientContext
    name: str
    released: asyncio.Event


details: Final[ContextVar[Details | None]] = carried(ContextVar("the details of the program's call", default=None))


class AimedFaults(CallFaults):
    """The faults of a sweep, as one process sees them."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.trace = Trace((directory / CURRENT).readlink())
        self._begin_run()

    def _begin_run(self) -> None:
        self.keys = KeyStates(self.trace)
        self.dapr_locks = DaprLocks()
        self.undelivered: Call | None = None
        """The call that has met the fault, until its caller gets an error."""
        self.held_update: HeldUpdate | None = None
        self._drawn: Call | None = None
        self.rng.seed(0)

    def follow(self) -> None:
        """Switch to the trace of the run in progress. Only the gateway needs this, because it outlives each run."""
        with suppress(OSError):  # between two runs
            if (current := (self.directory / CURRENT).readlink()) != self.trace.directory:
                self.trace = Trace(current)
                self._begin_run()

    def family(self, line: str, key: str) -> str:
        """Return the family of a key, or `ANY` if the sweep's first run did not have that family at this line.

        Such a key probably begins with a random token that looks like a word, and would be a new site in each run.
        """
        family = super().family(line, key)
        known = self.trace.known_lines
        return family if not known or f"{line} ({family})" in known else sites.ANY

    def draw(self, call: sites.SiteCall, possible: Collection[Kind]) -> Kind | None:
        """Trace a call, and return the run's fault if it is for this call."""
        is_anonymous = (callers.inherited.get() or callers.origin()).is_anonymous
        # The gateway serves its requests in a process of its own, which cannot know the caller's test.
        test = runners.CurrentTest() if current_request.served.get() else runners.current_test()
        given = details.get() or Details()
        kinds: list[Kind] = [kind for kind in possible if kind != "delay"]  # only random faults include delays
        if "lost reply" in possible:  # only writes can lose their reply
            kinds += self._faults_before_write(call.site.line, given, is_anonymous=is_anonymous)
        if given.expire is not None and not call.site.line.startswith(LOCKS + UNLOCKS):
            kinds.append("expiry")  # that of a Dapr lock is a lost lock
        traced = Call(
            at_s=runtime.monotonic_s(),
            site=SweepSite(*call.site, test=test.name, library_line=call.library_line, variant=call.variant),
            name=given.name,
            process=ANONYMOUS if is_anonymous else os.getpid(),
            callers=call.callers,
            possible=tuple(kinds),
            is_cleanup=test.is_teardown or handling.stack().is_handling or call.site.line.startswith(UNLOCKS),
            is_delete=given.is_delete,
            is_create=given.is_create,
            is_late=not self.trace.is_armed,  # the sweep disarms the trace when it stops the program
        )
        kind = self.trace.draw(traced)
        if kind is not None:
            self._drawn = traced
            self.rng.seed(str(traced.site))  # the class of an error varies with the site, but not between runs
        return kind

    def _faults_before_write(self, line: str, given: Details, *, is_anonymous: bool) -> list[Kind]:
        if line.startswith(LOCKS + UNLOCKS):  # only the first step of taking a lock lets another caller get ahead
            return ["slow write"] if given.is_create else []
        # A crash kills the calling process, which must be the program's own: neither the gateway or the command line,
        # nor a test runner such as pytest.
        if not is_anonymous and not runners.is_runner():
            return ["slow write", "crash"]
        return ["slow write", "lost lock"] if self.dapr_locks.are_held() else ["slow write"]

    def put_back(self, call: sites.SiteCall, kind: Kind) -> None:
        """Keep the fault for the site's next call, because this one has written nothing."""
        self.trace.put_back()

    def note(self, kind: Kind, method: str, site: str, error: str = "") -> None:
        """Record that the fault happens now."""
        if self._drawn is None:  # the request belongs to a run that has ended
            return
        self.trace.add(Hit(self._drawn))
        if self._drawn.process != ANONYMOUS:  # an exception in the gateway or the command line is not the program's
            handling.report_uncaught(self.trace)
        if method in CALLS and CALLS[method].quorum is Quorum.LISTING:  # it fails later, when it is iterated
            self.trace.add(Delivery(runtime.monotonic_s()))
        else:
            self.undelivered = self._drawn

    async def deliver(self, context: ClientContext) -> None:
        """Record that the fault reaches the caller. If the run asks for that, first let all other callers finish."""
        self.undelivered = None
        trace = self.trace
        is_quiet = False
        try:
            if trace.aim is not None and trace.aim.quiet_s:
                await context.pool.enter_loop()
                is_quiet = await _becomes_quiet(trace, trace.aim.quiet_s, HOLD_S_MAX)
        finally:  # the caller's own timeout may end the wait
            trace.add(Delivery(runtime.monotonic_s(), is_quiet))

    async def hold(self, context: ClientContext, write: Step[T], timeout_s: float) -> T:
        """Let the other callers overtake a write. If the run's fault is a lost lock, end that lock first."""
        self.undelivered = None  # the fault itself causes no error
        trace = self.trace
        aim = trace.aim
        assert aim is not None
        await context.pool.enter_loop()
        if aim.reply_delay_s:
            return await self._delay_reply(trace, aim, write)
        held = Held(held_s=0, is_cancelled=True)
        is_quiet = False
        given = details.get() or Details()
        released = asyncio.Event()
        if given.method == "update":
            self.held_update = HeldUpdate(context, given.name, released)
        try:
            if aim.kind == "lost lock":
                await self.dapr_locks.end_newest()
            began_s = runtime.monotonic_s()
            # The write must still succeed, and no lock may expire by itself, which would be another fault.
            left_s = min(timeout_s, given.id_lifetime_s, self.dapr_locks.left_s())
            is_quiet = await _becomes_quiet(trace, aim.quiet_s, min(HOLD_S_MAX, left_s * HOLD_SHARE_MAX))
            held = Held(runtime.monotonic_s() - began_s)
            released.set()  # the write enters the client's queue before any waiter wakes
            return await write()
        except Exception as error:  # such as a conflict with an overtaking write, after which the program may give up
            handling.mark(error)
            trace.add(Delivery(runtime.monotonic_s(), is_quiet))
            raise
        finally:
            released.set()
            trace.add(held)

    async def _delay_reply(self, trace: Trace, aim: Aim, write: Step[T]) -> T:
        """Do all that `hold` does, but apply the write first, so that no other write overtakes it."""
        try:
            return await write()
        finally:
            if aim.kind == "lost lock":
                await self.dapr_locks.end_newest()
            trace.add(Held(aim.reply_delay_s))
            await _becomes_quiet(trace, quiet_s=inf, limit_s=aim.reply_delay_s)


async def _becomes_quiet(trace: Trace, quiet_s: float, limit_s: float) -> bool:
    """Wait until no client has made a call for `quiet_s`. Return False if `limit_s` or the run's faults end first."""
    events_read = 0
    active_s = runtime.monotonic_s()
    until_s = active_s + limit_s
    while (now_s := runtime.monotonic_s()) < until_s and trace.is_armed:
        if events := trace.events(events_read):
            events_read += len(events)
            active_s = now_s
        if now_s - active_s >= quiet_s:
            return True
        await asyncio.sleep(_POLL_S)
    return False
