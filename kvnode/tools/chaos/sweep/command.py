"""A sweep from beginning to end: it runs the trials with a progress display, and prints the report."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Sequence

import click

from kvnode.testing.history.internal import recording_of
from kvnode.tools.admin import output
from kvnode.tools.chaos.run import why_no_calls
from kvnode.tools.chaos.sweep.report import Report, Section, condition
from kvnode.tools.chaos.sweep.runner import CutShortError, Runner
from kvnode.tools.chaos.sweep.trials import DEFAULT_KINDS, Sweep, Trial
from kvnode.util.sanitize import sanitize_line

_COLOURS = {"passed": "green", "failed": "red", "unclear": "yellow", "not tested": "yellow"}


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
    except CutShortError as error:
        report.obstacle = Section(str(error))
    report.runs = runner.runs
    report.is_interrupted = runner.interrupted.is_set()


def _attempt_all(sweep: Sweep, trials: Sequence[Trial], *, keep_going: bool) -> None:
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
    assert runner.first_report is not None
    if run := sweep.failed_without_fault:
        reason = f"The program {run.ending}."
        if runner.runs > 1:
            reason += " Its first run passed, so it depends on chance, or on files or services that are not reset."
        elif not run.calls():
            reason = (
                f"No call reached the temporary cluster: {why_no_calls(runner.first_report)}. If the program has stores"
                f" of its own, pass their cluster file with --config. {reason}"
            )
        return Section(f"`{program}` fails without any fault.", reason, run.output)
    if sweep.baseline.doubt:
        return Section(f"The sweep cannot test `{program}`.", sweep.baseline.doubt, sweep.baseline.output)
    if not any(each.hit for each in sweep.trials):
        if not sweep.trials:
            remedy = why_no_calls(runner.first_report)
        elif runner.plan.kinds and all(each.is_skipped for each in sweep.trials):
            remedy = "none of the program's calls can have the chosen faults, so name others in --faults"
        else:
            remedy = "let the program make the same calls in each run"
        return Section(f"The sweep proved nothing, because it injected no fault: {remedy}.")
    results = {each.verdict for each in sweep.trials if each.hit}
    # The exit code of a whole sweep is promised to be 0 if it has injected an error, even one that stays untested.
    is_chosen = runner.plan.kinds or all(each.may_be_delay for each in results)  # the latter as with --only
    if is_chosen and all(each.result == "not tested" for each in results):
        return Section("The sweep proved nothing, because it could test none of the chosen faults: choose others too.")
    recording = recording_of(runner.first_report)
    if recording.has_unrecorded_client or recording.has_unrecorded_write:
        output.notice(f"one of the program's clients got no faults: {why_no_calls(runner.first_report)}")
    return None


def show(report: Report, sections: Sequence[Section], *, err: bool) -> None:
    """Print the report. The first of `sections` is its headline."""
    stream = sys.stderr if err else sys.stdout
    has_colour = output.is_terminal(stream) and not os.environ.get("NO_COLOR")

    def say(text: str = "", colour: str = "") -> None:
        text = output.wrapped(sanitize_line(text), stream)
        output.echo(
            output.SafeText(click.style(text, fg=colour, bold=True)) if colour and has_colour else text, err=err
        )

    for section in sections:
        say(section.headline, _COLOURS[section.result])
        for line in section.source:
            output.echo(f"    {line}", err=err)
        if section.reason:
            say(section.reason + (" Its last lines:" if section.output else ""))
        for line in section.output:
            output.echo(f"    {line}", err=err)
        if section.remedy:
            say(section.remedy)
        if section.command:
            output.echo(f"To repeat this run: {section.command}", err=err)
        say()
    if report.trials:
        if sections[0].result != "passed":  # that headline has the counts
            say(report.summary())
        # After Ctrl-C, hundreds of rows without a result would push the headline off the screen. The page has them.
        headings, rows = report.table(with_skipped=not report.is_interrupted)
        if rows:
            output.echo((output.plain_table if err else output.table)(headings, rows), err=err)
        for note in report.notes():
            say(note)
