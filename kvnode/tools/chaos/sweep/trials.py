"""Chooses the runs of a sweep, and takes each fault to its verdict.

A *trial* is one fault at one site, and usually takes one run. A program that has stopped runs again on the same data.
Before a failure is reported, a control run must pass without the fault, because files and other services are not reset.

A failure after a held write needs one more control, in which the write is applied at once and only its reply is late.
If the program fails this run too, the cause may be the delay, or the mere loss of its lock, so the failure is shown but
does not count. The same holds for a program that has polled for the held write, and has given up.

LockLost stops a program only after the damage, and before the program checks its data. A program that has stopped after
a lost lock therefore runs once more with the same fault, but without that error.
"""

from __future__ import annotations

import re
import time
from collections import defaultdict
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from hashlib import sha256
from itertools import pairwise
from pathlib import Path
from typing import Final

from kvclient import ConfigError
from kvnode.faults.injections import Kind
from kvnode.testing.injection.aimed.trace import ANONYMOUS, HOLD_S_MAX, Aim, Call, Delivery, Held, Hit
from kvnode.tools.chaos.sweep.runner import Findings, Runner
from kvnode.tools.chaos.sweep.verdict import Run, Verdict, after_control, classify

ORDER: Final[tuple[Kind, ...]] = (
    "lost reply",
    "refusal",
    "stale read",
    "slow write",
    "crash",
    "lost lock",
    "lost request",
    "expiry",
)
"""The faults that find the most bugs come first."""
DEFAULT_KINDS: Final = tuple(kind for kind in ORDER if kind != "expiry")
"""An expiry must be named, because many correct programs count on a key's TTL, as a lockout does."""
QUIET_S_MIN: Final = 1.0
DELAY_MARGIN_S: Final = 0.2
"""A control's reply is this much later than the held write's was, so that a timeout near that delay expires in both."""
_TEST_COMMAND: Final = re.compile(r"pytest|unittest|jest|vitest|mocha|rspec|(--)?test")
_NOT_RUN: Final = Verdict("not tested", "The sweep ended earlier. --keep-going continues after a failure.")
_NOT_IN_BASELINE: Final = Verdict("not tested", "The program makes this call only after another fault.")
_NOT_CHOSEN: Final = Verdict("not tested", "--only has chosen another run.")
_LEFT_OUT: Final = Verdict("not tested", "--faults leaves this fault out.")
_NOT_NAMED: Final = Verdict("not tested", "A key expires early only with --faults expiry.")
_LATE: Final = Verdict("not tested", "The call comes after SIGTERM, when the faults have ended.")
_RUNS_ONCE: Final = Verdict(
    "not tested",
    "The program gave up after the fault. Its recovery cannot be tested, because a second run on the same data fails"
    " even without faults.",
)


@dataclass
class Trial:
    """One fault at one site."""

    aim: Aim
    verdict: Verdict = _NOT_RUN
    hit: Call | None = None
    """The call that has got the fault."""
    call_number: int = 0
    """The position of that call among those of its site, from 0."""
    output: list[str] = field(default_factory=list)
    findings: Findings = field(default_factory=Findings)
    took_s: float = 0

    @property
    def id(self) -> str:
        """The name for `--only`. Unlike a number, it does not depend on the order of concurrent calls."""
        return sha256(f"{self.aim.site} {self.aim.kind} {self.aim.is_second}".encode()).hexdigest()[:8]

    @property
    def is_skipped(self) -> bool:
        """Whether the sweep has ended before this trial, or its options have left the trial out."""
        return self.verdict in (_NOT_RUN, _NOT_CHOSEN, _LEFT_OUT, _NOT_NAMED)


def aims_of(calls: Sequence[Call]) -> list[Aim]:
    """Return the faults that the calls of a run could have had, in the order of their first calls."""
    aims: dict[Aim, None] = {}
    callers: dict[str, set[tuple[int, ...]]] = defaultdict(set)
    for call in calls:
        callers[call.site.test].add(call.caller)
    for call in calls:
        # The gateway and the command line may have any number of callers. Each test has its own.
        has_rival = call.process == ANONYMOUS or len(callers[call.site.test] | callers[""]) > 1
        for kind in call.possible:
            if kind == "slow write" and not has_rival:
                continue
            is_second = Aim(call.site, kind) in aims and _deserves_second_run(call, kind)
            aims[Aim(call.site, kind, is_second)] = None
    return list(aims)


def _deserves_second_run(call: Call, kind: Kind) -> bool:
    """Return whether a fault is often harmless at a site's first call, which finds the stores empty."""
    if call.process == ANONYMOUS:  # the save that prepares a key shares its site with those that change it
        return True
    if kind == "refusal":  # a program that takes a failed read for a missing key is right the first time
        return "lost reply" not in call.possible
    # The first stale read often misses only the write that prepares the key.
    return kind in ("crash", "stale read", "expiry")


class Sweep:
    """The trials of one program. Whatever runs the program raises the errors of `Runner.run`."""

    def __init__(self, runner: Runner, command: Sequence[str]) -> None:
        """Run the program without faults, to find its calls."""
        self._runner = runner
        self.findings = Findings()
        """What the history of the first run shows."""
        self.baseline = runner.baseline = runner.run(None, self.findings)
        if self.baseline.exit_code == 0 and any(call.process == ANONYMOUS for call in self.baseline.calls()):
            # Only a second run shows which of the gateway's keys are random.
            self.baseline = runner.baseline = runner.run(None, self.findings)
        self.trials = list(map(Trial, aims_of([call for call in self.baseline.calls() if not call.is_late])))
        self._add_new_sites(self.baseline, _LATE)
        self.failed_without_fault = self.baseline if self.baseline.exit_code != 0 else None
        words = (Path(word).name for argument in command for word in argument.split()[:3])
        self._is_suite = any(map(_TEST_COMMAND.fullmatch, words)) or any(each.aim.site.test for each in self.trials)

    def chosen(self, only: str | None, kinds: Collection[str] | None = None) -> list[Trial]:
        """Return the trials to run, in order. `kinds` are the faults that the user has named. Raises ConfigError."""
        if only is not None and not any(each.id == only and each.verdict is _NOT_RUN for each in self.trials):
            raise ConfigError(
                f"the program has no run {only!r:.80}, perhaps because its lines have moved: sweep it without --only"
            )
        for each in self.trials:
            if only not in (None, each.id):
                each.verdict = _NOT_CHOSEN
            elif kinds and each.aim.kind not in kinds:
                each.verdict = _LEFT_OUT
            elif not kinds and only is None and each.aim.kind not in DEFAULT_KINDS:
                each.verdict = _NOT_NAMED
        trials = [each for each in self.trials if each.verdict is _NOT_RUN]
        return sorted(trials, key=lambda each: ORDER.index(each.aim.kind))

    def attempt(self, trial: Trial) -> None:
        """Give a trial its verdict."""
        began_s = time.monotonic()
        aim = trial.aim
        is_held = any(call.site == aim.site and call.is_held_by(aim.kind) for call in self.baseline.calls())
        if is_held:
            aim = aim._replace(quiet_s=self._quiet_s)
        run, verdict = self._run_and_classify(trial, aim)
        if is_held and verdict.result in ("failed", "unclear"):
            verdict = self._with_late_reply(run, aim) or verdict
        if verdict.is_ambiguous:
            run, verdict = self._resolved(trial, run, verdict)
        if verdict.result == "stopped":
            run, verdict = self._started_again(trial, run, verdict)
        if verdict.result == "stopped" and aim.kind == "lost lock" and not is_held:
            run, verdict = self._without_lock_lost(aim) or (run, verdict)
        if verdict.result in ("failed", "unclear") and self._control().exit_code != 0:
            verdict = Verdict("not tested", "The program then also failed without a fault.")
        trial.verdict = verdict
        trial.output = run.output
        trial.took_s = time.monotonic() - began_s

    def _started_again(self, trial: Trial, stopped: Run, verdict: Verdict) -> tuple[Run, Verdict]:
        """Run a program that has stopped on the same data, without a fault. Return the run to show, and the verdict."""
        again = self._runner.run(None, trial.findings, after=stopped)
        self._add_new_sites(again)
        if again.doubt:
            return stopped, Verdict("unclear", again.doubt)
        if again.exit_code == 0:
            return stopped, verdict
        reason = f"The program stopped at the fault. Started again on the same data, it {again.ending}."
        return again, Verdict("failed", reason) if self._can_run_twice else _RUNS_ONCE

    def _run_and_classify(self, trial: Trial, aim: Aim) -> tuple[Run, Verdict]:
        run = self._runner.run(aim, trial.findings)
        if hit := run.first(Hit):
            trial.hit = hit.call
            trial.call_number = sum(call.site == aim.site and call.at_s < hit.call.at_s for call in run.calls())
        self._add_new_sites(run)
        return run, classify(run, self.baseline, is_suite=self._is_suite)

    @cached_property
    def _quiet_s(self) -> float:
        """The silence after which the callers count as quiet. It is longer than the program's pauses between calls."""
        pauses_s = (later.at_s - earlier.at_s for earlier, later in pairwise(self.baseline.calls()))
        return min(QUIET_S_MIN + max(pauses_s, default=0), HOLD_S_MAX / 2)

    def _with_late_reply(self, run: Run, aim: Aim) -> Verdict | None:
        """Repeat a run whose write was held, and delay only the reply. Return any verdict that follows."""
        if run.doubt or not run.first(Hit):
            return None
        held = run.first(Held) or Held(HOLD_S_MAX)  # the program has ended without waiting for the write
        control = self._runner.run(aim._replace(reply_delay_s=held.held_s + DELAY_MARGIN_S), Findings())
        return after_control(run, control)

    def _without_lock_lost(self, aim: Aim) -> tuple[Run, Verdict] | None:
        """Repeat a run with a lost lock, and let the lock's block end normally. Return that run if it finds damage."""
        run = self._runner.run(aim._replace(hides_loss=True), Findings())
        verdict = classify(run, self.baseline, is_suite=self._is_suite)
        if verdict.result not in ("failed", "unclear") or verdict.is_ambiguous:
            return None
        repeated = "The program stopped before it could check its data, so the run was repeated without `LockLost`."
        return run, verdict._replace(reason=f"{repeated} {verdict.reason}")

    def _resolved(self, trial: Trial, run: Run, verdict: Verdict) -> tuple[Run, Verdict]:
        """Repeat an ambiguous run with its error held back until the other callers are quiet."""
        held, second = self._run_and_classify(trial, trial.aim._replace(quiet_s=self._quiet_s))
        if held.exit_code != 0:
            return held, second
        # A program that gives up after this error would have done so again.
        if held.first(Delivery):
            return run, verdict
        return run, Verdict(
            "unclear", f"The program {run.ending}, but did not make this call when the run was repeated."
        )

    def _control(self) -> Run:
        run = self._runner.run(None, Findings())
        if run.exit_code != 0:
            self.failed_without_fault = run
        return run

    @cached_property
    def _can_run_twice(self) -> bool:
        first = self._control()
        return first.exit_code == 0 and self._runner.run(None, Findings(), after=first).exit_code == 0

    def _add_new_sites(self, run: Run, verdict: Verdict = _NOT_IN_BASELINE) -> None:
        """List the sites that get no run. Most follow only a fault, so testing them would take two in one run."""
        known = {each.aim.site for each in self.trials}
        self.trials += [Trial(aim, verdict) for aim in aims_of(run.calls()) if aim.site not in known]
