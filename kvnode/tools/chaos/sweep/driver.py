"""Lead through a sweep for `kvnode chaos --sweep`, and fill in its `Report`.

The program first runs without faults. That run, the *baseline*, shows its calls. Then each fault at each call site is
one *trial*. An *obstacle* is whatever keeps the whole sweep from a verdict, such as a program that always fails.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Sequence

from kvnode.testing.history.internal import recording_of
from kvnode.testing.history.report import HistoryReport
from kvnode.tools.admin import output
from kvnode.tools.chaos.run import why_no_calls
from kvnode.tools.chaos.sweep.report import Report, Section, condition
from kvnode.tools.chaos.sweep.runner import CutShortError, Runner
from kvnode.tools.chaos.sweep.trials import DEFAULT_KINDS, Sweep, Trial
from kvnode.tools.chaos.sweep.verdict import Run


def carry_out(runner: Runner, report: Report, *, only: str | None, keep_going: bool) -> None:
    """Sweep the program, and fill in `report`. Raises ConfigError or LocalError."""
    try:
        output.notice("running the program without faults, to find its calls")
        sweep = Sweep(runner, runner.plan.command)
        report.trials = sweep.trials
        report.first_findings = sweep.findings
        if sweep.failed_without_fault is None and not sweep.baseline.doubt:
            report.calls = sweep.baseline.calls()
            report.kinds = runner.plan.kinds or DEFAULT_KINDS
            _attempt_all(sweep, sweep.chosen(only, runner.plan.kinds), keep_going=keep_going)
        report.obstacle = _obstacle(sweep, runner, report.program)
        if report.obstacle is None:
            _warn_of_unrecorded_clients(runner)
    except CutShortError as error:
        report.obstacle = Section(str(error))
    report.runs = runner.runs
    report.is_interrupted = runner.interrupted.is_set()


def _attempt_all(sweep: Sweep, trials: Sequence[Trial], *, keep_going: bool) -> None:
    """Run the trials with a progress display. Without `keep_going`, stop at the first failure."""
    began_s = time.monotonic()
    with output.progress("sweeping", len(trials), estimates=False) as advance:
        for done, trial in enumerate(trials):
            each_s = (time.monotonic() - began_s) / done if done else sweep.baseline.took_s
            left = f"about {output.duration(each_s * (len(trials) - done))} left"
            advance(done, f"{left}: {trial.aim.kind}")
            if not output.is_terminal(sys.stderr):
                output.notice(f"{done + 1:,} of {len(trials):,}, {left}: {condition(trial.aim)}")
            sweep.attempt(trial)
            advance(done + 1, "")
            has_failed = trial.verdict.result == "failed" or trial.findings.violations
            if sweep.failed_without_fault or (has_failed and not keep_going):
                return


def _obstacle(sweep: Sweep, runner: Runner, program: str) -> Section | None:
    """Return why the sweep has proved nothing about `program`, or None if it has a verdict."""
    assert runner.first_report is not None
    if run := sweep.failed_without_fault:
        reason = _explain_failure(run, runner.runs, runner.first_report)
        return Section(f"`{program}` fails without any fault.", reason, run.output)
    if sweep.baseline.doubt:
        return Section(f"The sweep cannot test `{program}`.", sweep.baseline.doubt, sweep.baseline.output)
    injected = [trial for trial in sweep.trials if trial.hit]
    if not injected:
        if not sweep.trials:
            remedy = why_no_calls(runner.first_report)
        elif runner.plan.kinds and all(trial.is_skipped for trial in sweep.trials):
            remedy = "none of the program's calls can have the chosen faults, so name others in --faults"
        else:
            remedy = "let the program make the same calls in each run"
        return Section(f"The sweep proved nothing, because it injected no fault: {remedy}.")
    if all(trial.verdict.result == "not tested" for trial in injected):
        # The exit code of a whole sweep is promised to be 0 if it has injected an error, even one that stays untested.
        # That promise does not cover a choice with --faults, or with --only of a fault that is only a delay.
        has_only_delays = all(trial.verdict.may_be_delay for trial in injected)
        if runner.plan.kinds or has_only_delays:
            return Section(
                "The sweep proved nothing, because it could test none of the chosen faults: choose others too."
            )
    return None


def _explain_failure(run: Run, runs: int, first_report: HistoryReport) -> str:
    """Return why `run`, which is the last of `runs` and had no fault, may have failed."""
    ending = f"The program {run.ending}."
    if runs > 1:
        return f"{ending} Its first run passed, so it depends on chance, or on files or services that are not reset."
    if not run.calls():
        return (
            f"No call reached the temporary cluster: {why_no_calls(first_report)}. If the program has stores"
            f" of its own, pass their cluster file with --config. {ending}"
        )
    return ending


def _warn_of_unrecorded_clients(runner: Runner) -> None:
    assert runner.first_report is not None
    recording = recording_of(runner.first_report)
    if recording.has_unrecorded_client or recording.has_unrecorded_write:
        output.notice(f"one of the program's clients got no faults: {why_no_calls(runner.first_report)}")
