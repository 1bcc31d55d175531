"""Classifies one run by its trace and its exit code, without I/O. The program's output plays no part.

A program may give up after an error, so a run that does not exit with 0 has not always failed:

    incr (reply lost), exit 1                    stopped: the operator would start it again
    incr (reply lost), delete the lock, exit 1   stopped: it has only cleaned up
    incr (reply lost), incr, get, exit 1         failed: it went on, and its own check has found the damage

With several callers, a later call may come from a worker that knows nothing of the error. Such a run is *ambiguous*.
It is repeated with the error held back until the other callers are quiet, so that what follows is a reaction to it.

A slow write is no error, so it excuses nothing, unless the write then fails with a conflict. But only a race is the
program's fault. If the delay alone may explain the failure, the write has not been tested.

A new doubtful case gets "unclear" and a remedy, and no further inference (decision 0021).
"""

from __future__ import annotations

import signal
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from math import inf
from typing import Final, Literal, NamedTuple, TypeVar

from kvnode.testing.injection.aimed.trace import ANONYMOUS, Aim, Call, Delivery, Event, Held, Hit, SweepSite, Uncaught

Result = Literal["passed", "stopped", "failed", "unclear", "not tested"]
E = TypeVar("E")
_KILLED: Final = 128 + signal.SIGKILL
_POLLS_MIN: Final = 3


@dataclass
class Run:
    """One execution of the program."""

    aim: Aim | None
    events: Sequence[Event]
    exit_code: int | None
    """None if it has hung. A service that our signal has ended has 0."""
    took_s: float = 0
    output: list[str] = field(default_factory=list)
    got_signal: bool = False
    """Whether it ran until the end of its duration."""
    doubt: str = ""
    """Why the exit code or the trace cannot be trusted."""

    def first(self, kind: type[E]) -> E | None:
        """Return the first event of a kind."""
        return next((each for each in self.events if isinstance(each, kind)), None)

    def calls(self, after: Event | None = None) -> list[Call]:
        """Return all calls, or those that began after an event."""
        first = 0 if after is None else self.events.index(after)
        return [each for each in self.events[first:] if isinstance(each, Call)]

    @property
    def ending(self) -> str:
        """How it has ended, as a predicate."""
        if self.exit_code is None:
            return f"still ran after {self.took_s:.0f} s"
        return f"exited with code {self.exit_code}{' after SIGTERM' if self.got_signal else ''}"


class Verdict(NamedTuple):
    """The result of a run, with its explanation."""

    result: Result
    reason: str = ""
    is_ambiguous: bool = False
    may_be_delay: bool = False
    """Whether the program has failed after a held write, but perhaps only because of the delay."""


_NOT_INJECTED: Final = Verdict(
    "not tested", "The fault was not injected, because the program did not repeat this call with the same result."
)


def lock_names(calls: Sequence[Call], baseline: Run) -> set[str]:
    """Return the keys that `calls` use like locks: without faults, a key that their site creates is deleted again."""
    creators: dict[str, SweepSite] = {}
    sites: set[SweepSite] = set()
    for call in baseline.calls():
        if call.is_create:
            creators[call.name] = call.site
        elif call.is_delete and call.name in creators:
            sites.add(creators[call.name])
    return {call.name for call in calls if call.is_create and call.site in sites}


def classify(run: Run, baseline: Run, *, is_suite: bool = False) -> Verdict:
    """Classify a run with a fault. `baseline` had none, and `is_suite` says that the program runs independent tests."""
    hit = run.first(Hit)
    if run.doubt:
        return Verdict("unclear", run.doubt)
    if run.exit_code == 0:
        return Verdict("passed") if hit else _NOT_INJECTED
    if hit is None or run.aim is None:
        return Verdict("unclear", f"The program {run.ending} before the fault was injected.")
    is_crash = run.aim.kind == "crash"
    if is_crash and run.exit_code in (None, _KILLED) and not _has_stuck_replacement(run, hit):
        return Verdict("stopped")
    is_held = hit.call.is_held_by(run.aim.kind)
    if is_held and (verdict := _unless_overtaken(run, hit)):
        return verdict
    if run.exit_code is None:
        return Verdict("failed", f"The program hangs: it {run.ending}.")
    if is_held and not run.first(Delivery):
        return Verdict("failed", f"Other calls overtook the write, and the program then {run.ending}.")
    if run.aim.kind == "stale read":
        return Verdict(
            "failed",
            f"The read missed another client's last write, as its consistency level allows. The program {run.ending}.",
        )
    if run.aim.kind == "expiry":
        return Verdict("failed", f"The key has a TTL, so it can be gone at any moment. The program {run.ending}.")
    return _after_error(run, baseline, hit, is_suite=is_suite)


def _unless_overtaken(run: Run, hit: Hit) -> Verdict | None:
    """Return a verdict, unless other callers made a call while the write was held, and its own caller waited for it."""
    held = run.first(Held)
    if held and held.is_cancelled:
        return _may_be_delay(run, "The caller stopped waiting for the write.")
    if len(run.calls(after=hit)) <= len(_after_release(run)):
        return _may_be_delay(run, "No other call began while the write was held.")
    return None


def _may_be_delay(run: Run, seen: str) -> Verdict:
    return Verdict("not tested", f"{seen} In the run with the held write, the program {run.ending}.", may_be_delay=True)


def _after_release(run: Run) -> list[Call]:
    """Return the calls that began after the held write had ended."""
    held = run.first(Held)
    return [] if held is None else run.calls(after=held)


def after_control(run: Run, control: Run) -> Verdict | None:
    """Return a verdict if the delay alone may explain a failure after a held write.

    In `control`, only the reply was late. That also delays the caller's next write, so a race can fail it too.
    """
    assert control.aim is not None
    if control.exit_code != 0:
        order = "before the lock ended" if control.aim.kind == "lost lock" else "at once"
        return _may_be_delay(
            run, f"The program also failed when the write was applied {order}, and its reply was late."
        )
    if _has_given_up_polling(run, control):
        return _may_be_delay(
            run, "A caller repeated a call while the write was held, and stopped before it was applied."
        )
    return None


def _has_given_up_polling(run: Run, control: Run) -> bool:
    """Return whether a caller has polled for the held write of `run`, and has given up.

    In the control, such a caller finds the write at once, and so makes fewer calls. A worker or an auditor repeats its
    calls equally often in both runs.
    """
    hit = run.first(Hit)
    control_hit = control.first(Hit)
    assert hit is not None
    assert control.aim is not None
    replied_s = inf if control_hit is None else control_hit.call.at_s + control.aim.reply_delay_s
    surplus = _repeats(run.calls()) - _repeats(call for call in control.calls() if call.at_s < replied_s)
    later = _repeats(_after_release(run))  # a caller that is still polling then has not given up
    return any(
        key not in later and count >= _POLLS_MIN and surplus[key] >= count / 2
        for key, count in _repeats(run.calls(after=hit)).items()
    )


def _repeats(calls: Iterable[Call]) -> Counter[tuple[str, str, str]]:
    """Count the calls by their line and key. A library's different calls for one line of the program are no repeats."""
    return Counter((call.site.line, call.site.library_line, call.name) for call in calls)


def _has_stuck_replacement(run: Run, crash: Hit) -> bool:
    """Return whether a process that began after the crash has kept calling for most of a run that hangs."""
    earlier = {call.process for call in run.calls() if call.at_s <= crash.call.at_s}
    times_s = [call.at_s for call in run.calls(after=crash) if call.process not in earlier]
    return run.exit_code is None and bool(times_s) and times_s[-1] - times_s[0] > run.took_s / 2


def _after_error(run: Run, baseline: Run, hit: Hit, *, is_suite: bool) -> Verdict:
    """Classify a run that has exited with an error, after a fault that may excuse it."""
    assert run.aim is not None
    uncaught = run.first(Uncaught)
    if uncaught is None or uncaught.meaning == "nothing":
        if run.got_signal and run.aim.kind != "crash":
            return _went_on(run)
    elif uncaught.meaning == "went on":
        return _went_on(run)
    else:
        # If only a child has died of the error, its parent may have gone on.
        work = _further_work(run, baseline, hit.call, after=uncaught)
        if all(call.process == hit.call.process or call.site.test != hit.call.site.test for call in work):
            return Verdict("stopped")
    if delivery := run.first(Delivery):
        return _after_delivery(run, baseline, hit.call, delivery, is_suite=is_suite)
    if run.aim.kind != "lost lock":
        return Verdict(
            "failed",
            "The bulk request succeeded, but one of its keys failed. Check the error of each item in the response."
            f" The program {run.ending}.",
        )
    if _further_work(run, baseline, hit.call, after=hit):
        return _went_on(run)
    return Verdict("unclear", f"The program {run.ending}, although none of its calls had failed.")


def _went_on(run: Run) -> Verdict:
    return Verdict("failed", f"The program went on after the fault, and then {run.ending}.")


def _further_work(run: Run, baseline: Run, hit: Call, after: Event) -> list[Call]:
    """Return the later calls that neither clean up nor belong to another test."""
    locks = lock_names(run.calls(), baseline)
    later = run.calls(after)
    uncaught = run.first(Uncaught)
    # Once a test has failed, its runner goes on with the teardown or the next subtest. The program does not.
    after_failure = run.calls(uncaught) if uncaught and hit.site.test else []
    by_runner = {id(call) for call in after_failure if call.process == hit.process}
    released = {call.name for call in later if call.is_delete and call.name in locks}

    def is_work(call: Call) -> bool:
        if id(call) in by_runner or (call.site.test and call.site.test != hit.site.test):
            return False
        if (call.site.method, call.name) == (hit.site.method, hit.name):
            # This is a retry, unless a handler puts another value, such as a job's status.
            return call.place == hit.place or not (call.is_cleanup and call.site.method in ("put", "get", "delete"))
        checks_its_lock = call.name in released and call.site.method == "get"
        return not (call.is_cleanup or call.is_delete or checks_its_lock)

    return list(filter(is_work, later))


def _after_delivery(run: Run, baseline: Run, hit: Call, delivery: Delivery, *, is_suite: bool) -> Verdict:
    """Classify a run whose caller has got an error or has crashed."""
    assert run.aim is not None
    work = _further_work(run, baseline, hit, after=delivery)
    if not work:
        return Verdict("stopped")
    is_identified = hit.process != ANONYMOUS  # the gateway and the command line cannot tell their callers apart
    has_one_caller = is_identified and {call.caller for call in run.calls()} == {hit.caller}
    if has_one_caller:
        return _went_on(run)
    if not run.aim.quiet_s:
        return _went_on(run)._replace(is_ambiguous=True)

    surplus = Counter(call.place for call in run.calls()) - Counter(call.place for call in baseline.calls())
    usual = {call.place for call in baseline.calls()}
    if is_suite and not hit.site.test:
        if any(surplus[call.place] and call.place in usual for call in work):
            return _went_on(run)
        return Verdict(
            "unclear",
            f"The program {run.ending}. The gateway cannot tell whether the calls after the fault came from the same"
            " test. Sweep one test at a time.",
        )

    later_sites = _sites_after(hit.place, baseline)
    bystanders = _bystanders(run, hit, delivery, run.aim.quiet_s)
    if any(call.place in later_sites and call.place != bystanders.get(call.caller) for call in work):
        return _went_on(run)
    work = [call for call in work if call.caller not in bystanders]
    if not work:
        return Verdict("stopped")
    if is_identified and any(call.caller == hit.caller for call in work):
        return _went_on(run)
    # A site that only an error leads to may undo the work. Other threads may have waited for the caller's mutex.
    usual_work = (call for call in work if call.place in usual)
    if delivery.is_quiet and any(surplus[call.place] or call.process == ANONYMOUS for call in usual_work):
        return _went_on(run)
    return Verdict(
        "unclear",
        f"The program {run.ending}. The calls after the fault may have gone on with the work, or may only have"
        " cleaned up or come from other workers.",
    )


def _sites_after(site: SweepSite, baseline: Run) -> set[SweepSite]:
    """Return the sites that the program only reaches once it is done with `site`, such as its final check."""
    sites = [call.place for call in baseline.calls()]
    end = len(sites) - sites[::-1].index(site)
    return set(sites[end:]) - set(sites[:end])


def _bystanders(run: Run, hit: Call, delivery: Delivery, quiet_s: float) -> dict[tuple[int, ...], SweepSite]:
    """Return the other callers that were still polling or waiting for a lock at the delivery, with their sites."""
    last = {call.caller: call for call in run.calls() if call.process != ANONYMOUS and call.at_s < delivery.at_s}
    last.pop(hit.caller, None)
    busy = (call for call in last.values() if call.site.method == "lock" or call.at_s > delivery.at_s - quiet_s)
    return {call.caller: call.place for call in busy}
