"""`kvnode chaos`: test any program under faults, and report what each fault cost it."""

from __future__ import annotations

import os
import secrets
import shlex
import shutil
import signal
import sys
import threading
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from math import inf
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from kvnode import config as configuration
from kvnode.faults.schedule import ALL, CALLS
from kvnode.local.chaos import KINDS
from kvnode.local.replication import Replication
from kvnode.tools.admin import output
from kvnode.tools.cli.base import ARGUMENTS, command
from kvnode.tools.cli.init import replication_options
from kvnode.tools.cli.options import Duration, json_option
from kvnode.util import destination
from kvnode.util.sanitize import sanitize

if TYPE_CHECKING:
    from kvnode.local.embedded import LocalCluster
    from kvnode.testing.history.report import HistoryReport
    from kvnode.tools.chaos.run import Outcome, Plan
    from kvnode.tools.chaos.sweep.report import Report, Section

PROGRAM_FAILED, VIOLATED, ANOMALIES, INCONCLUSIVE = 6, 7, 8, 9
"""The exit codes. They follow those that all commands share."""
NODES = 3
WORKLOAD_S = 12.0
REPEAT_S = 30.0
_FULL_TABLE_COLUMNS = 100
"""On a narrower terminal, the whole table of faults would break the names of errors."""


class _NothingToReportError(Exception):
    """Abandons the draft of the page, so that the page of an earlier run remains."""


def _split(context: click.Context, parameter: click.Parameter, values: tuple[str, ...]) -> list[str]:
    return [name.strip() for value in values for name in value.split(",")]


@command(short_help="Test a program under faults.", context_settings={"allow_interspersed_args": False})
@click.argument("program", nargs=-1, metavar="[-- PROGRAM [ARGUMENT]...]")
@click.option(
    "--sweep",
    is_flag=True,
    help="Run the program once for each call site and fault, and name the one that breaks it.",
)
@click.option("--keep-going", is_flag=True, help="Continue a sweep after its first failure.")
@click.option("--only", metavar="RUN", help="Repeat one run of a sweep, by the name in its report.")
@click.option(
    "--allow-real-calls",
    is_flag=True,
    help="Sweep a program although each run repeats its calls to a real sidecar or another cluster.",
)
@click.option(
    "--nodes",
    type=click.IntRange(1, configuration.NODES_MAX),
    metavar="N",
    help="Number of nodes. Default: as in --config, or 3, but at least --replicas.",
)
@replication_options
@click.option(
    "--config",
    type=click.Path(path_type=Path),
    help="A cluster file with the stores and limits. Its addresses and directories are not used.",
)
@click.option("--seed", type=int, help="The same seed gives the same schedule of faults. Default: a random one.")
@click.option(
    "--faults",
    "kinds",
    metavar="KIND,...",
    multiple=True,
    callback=_split,
    help=f"The kinds of fault. `{CALLS}` delays and fails the program's own calls, which tests its error handling, and"
    f" `{ALL}` is every kind. Default: {', '.join(KINDS)}. A sweep takes the names in its report instead, such as"
    " 'lost reply,refusal', and by default tries all of them but `expiry`.",
)
@click.option(
    "--http-port",
    type=click.IntRange(1, 65535),
    metavar="PORT",
    help="The HTTP port of the Dapr gateway, such as 3500. Dapr's variables are then replaced even if they are set."
    " Default: a free port.",
)
@click.option(
    "--duration",
    type=Duration(),
    metavar="SECONDS",
    help="Heal the cluster this long after the program's first call, and send the program SIGTERM. Its exit code then"
    " counts, unless it is 130 or 143, or --repeat is given. A program that has made no call by then gets a minute"
    " more. In a sweep, this limits each run. Default: never, or 30 with --repeat, or 12 without a program.",
)
@click.option(
    "--repeat",
    is_flag=True,
    help="Start the program again whenever it ends, until the duration is over. If no call has met a fault by then, or"
    " none has succeeded, go on for up to a minute.",
)
@click.option("--fail-on-anomalies", is_flag=True, help="Also fail for stale reads, lost updates and unfenced writes.")
@click.option(
    "--exempt",
    metavar="STORE[/PREFIX]",
    multiple=True,
    help="List no anomalies for this store or prefix, such as a cache's; may be repeated.",
)
@click.option(
    "--allow-unchecked",
    metavar="REASON,...",
    multiple=True,
    callback=_split,
    help="Accept calls that are unchecked for these reasons, such as listings, watches or crdts.",
)
@click.option(
    "--calls-max",
    type=click.IntRange(1),
    default=200_000,
    show_default=True,
    metavar="N",
    help="The number of calls to record.",
)
@click.option(
    "--report",
    "page",
    type=click.Path(dir_okay=False, path_type=Path),
    default="kvnode-chaos.html",
    show_default=True,
    help="Where to write the report's page.",
)
@json_option
def chaos(
    program: tuple[str, ...],
    sweep: bool,
    keep_going: bool,
    only: str | None,
    allow_real_calls: bool,
    nodes: int | None,
    replication: Replication,
    config: Path | None,
    seed: int | None,
    kinds: list[str],
    http_port: int | None,
    duration: float | None,
    repeat: bool,
    fail_on_anomalies: bool,
    exempt: tuple[str, ...],
    allow_unchecked: list[str],
    calls_max: int,
    page: Path,
    as_json: bool,
) -> None:
    """Run PROGRAM on a temporary cluster whose nodes are killed, paused and partitioned, and check its calls.

    The program finds the cluster in KVNODE_URL, or a gateway in Dapr's variables, such as DAPR_HTTP_PORT. The calls of
    all its processes are recorded, and the faults begin with the first. The report shows what each fault cost, and any
    stale read, lost update or broken guarantee with its line. Without PROGRAM, a small built-in workload runs. Ctrl-C
    ends the run early, and still reports.

    With --sweep, the nodes stay healthy, and each run has empty stores and one fault at one call: an error, a slow
    write, a lost lock, a crash or a stale read. With --faults expiry, a key's TTL ends early. The verdict rests on the
    program's exit code, so let the program check its own data. Only the temporary cluster is reset, so the program's
    other effects are repeated.

    \b
    Example:
      kvnode chaos --sweep -- python shop.py
      kvnode chaos --faults all --seed 7 -- python shop.py

    The exit code is the first that applies: 7 if kvnode violated a guarantee; 6 if the program failed; 8 for anomalies
    with --fail-on-anomalies; 9 if the run proved nothing, because no call met a fault or not everything was checked.
    A sweep exits with 9 for an unclear run, a failure without any fault, or no tested fault.
    """
    from kvnode.local.embedded import LocalCluster
    from kvnode.testing.history.recording.records import REASON_NAMES
    from kvnode.tools.admin.watchdog import restore_locale
    from kvnode.tools.chaos import run

    _check_mode(click.get_current_context().params)
    if sweep:
        from kvnode.tools.chaos.sweep.trials import ORDER

        _require_known("--faults of a sweep", kinds, ORDER)
    else:
        _require_known("--faults", kinds, (*KINDS, CALLS, ALL))
    _require_known("--allow-unchecked", allow_unchecked, REASON_NAMES)
    if duration is not None and not duration > 0:
        raise click.UsageError(f"--duration must be more than 0 seconds, not {duration:g}")
    if program and shutil.which(program[0]) is None:
        raise click.UsageError(f"cannot run {program[0]}: it is not an executable file, nor a command in PATH")
    if as_json and destination.is_stdout(page):
        raise click.UsageError("--json needs stdout for itself; give --report a file")
    restore_locale()
    if nodes is None and config is None:
        nodes = max(NODES, replication.replicas or 0)
    cluster = LocalCluster(nodes, config=config, replicas=replication.replicas, w=replication.w, r=replication.r)
    umask = click.get_current_context().obj  # the one with which this process started
    plan = run.Plan(
        command=program or (sys.executable, "-P", "-m", "kvnode.tools.chaos.workload"),
        seed=secrets.randbelow(10_000) if seed is None else seed,
        kinds=kinds or None,
        duration_s=duration or (WORKLOAD_S if not program else REPEAT_S if repeat else inf),
        repeats=repeat,
        calls_max=calls_max,
        exempt=exempt,
        umask=-1 if umask is None else umask,
        owns_stdout=as_json or destination.is_stdout(page),
        needs_gateway=bool(program or http_port),
        http_port=http_port,
        shows_faults=output.is_terminal(sys.stderr),
    )
    if sweep:
        code = _sweep(
            cluster,
            plan,
            page,
            only=only,
            keep_going=keep_going,
            allow_real_calls=allow_real_calls,
            fail_on_anomalies=fail_on_anomalies,
            as_json=as_json,
        )
    else:
        code = _random_faults(
            cluster, plan, page, allow_unchecked, fail_on_anomalies=fail_on_anomalies, as_json=as_json
        )
    sys.exit(code)


def _random_faults(
    cluster: LocalCluster,
    plan: Plan,
    page: Path,
    allow_unchecked: Sequence[str],
    *,
    fail_on_anomalies: bool,
    as_json: bool,
) -> int:
    """Run the program under random faults, report the run, and return the exit code."""
    from kvnode.tools.chaos import run

    interrupted = threading.Event()
    with suppress(_NothingToReportError), ExitStack() as stack:
        file = stack.enter_context(destination.writing(page, "chaos"))  # a bad path fails before the run
        _catch_signals(interrupted, stack)
        outcome = run.run(cluster, plan, interrupted, output.notice)
        code, problem = _exit_code(outcome, allow_unchecked, fail_on_anomalies=fail_on_anomalies)
        outcome.report._add_run(problem if code in (PROGRAM_FAILED, INCONCLUSIVE) else "", outcome.untested)
        if not outcome.has_calls:
            raise _NothingToReportError
        file.write(outcome.report._page(seed=plan.seed, command=_command_with(plan.seed)).encode())
    _show_outcome(outcome, plan, page, code, problem, as_json=as_json)
    return code


def _show_outcome(outcome: Outcome, plan: Plan, page: Path, code: int, problem: str, *, as_json: bool) -> None:
    from kvnode.testing.history.reporting import injection_report

    if as_json:
        output.echo(output.as_json(_as_json(outcome, plan.seed, page, code, problem)))
    elif outcome.has_calls:
        _print_report(outcome.report, is_clean=not code, err=destination.is_stdout(page))
    if outcome.has_calls:
        output.notice(f"wrote the report to {page}; --seed {plan.seed} repeats these faults")
    if outcome.has_calls and not any(each.error for each in outcome.call_faults()):
        remedy = (
            "use --repeat, or a longer --duration" if {CALLS, ALL} & set(plan.kinds or ()) else f"use --faults {ALL}"
        )
        output.notice(f"no call failed, so the run did not test the program's error handling: {remedy}")
    if as_json and outcome.untested:  # the printed report has this message
        _notice_sentence(injection_report.untested(outcome.untested))
    if problem:
        _notice_sentence(problem)


def _notice_sentence(message: str) -> None:
    """Print a sentence of the report in the style of a notice, without its capital and its period."""
    output.notice(message[0].lower() + message[1:].removesuffix("."))


def _check_mode(given: dict[str, Any]) -> None:
    """Refuse the options that belong only to a sweep, or only to random faults."""
    from kvnode.tools.chaos import gateway

    if not given["sweep"]:
        for name in ("keep_going", "only", "allow_real_calls"):
            if given[name] not in (None, False):
                raise click.UsageError(f"--{name.replace('_', '-')} belongs to a sweep: add --sweep")
        return
    for option, is_given, reason in (
        ("--seed", given["seed"] is not None, "it has no random faults"),
        ("--repeat", given["repeat"], "it runs the program once for each fault"),
        ("--allow-unchecked", given["allow_unchecked"], "unchecked calls never fail it"),
    ):
        if is_given:
            raise click.UsageError(f"a sweep does not take {option}, because {reason}: omit {option} or --sweep")
    if not given["program"]:
        raise click.UsageError("a sweep needs a program, as in `kvnode chaos --sweep -- python shop.py`")
    if (names := gateway.variables_in_use()) and given["http_port"] is None and not given["allow_real_calls"]:
        raise click.UsageError(
            f"the program would keep {', '.join(names)}, so each run would repeat its calls to a real sidecar: unset"
            " that, replace it with --http-port, or pass --allow-real-calls"
        )


def _sweep(
    cluster: LocalCluster,
    plan: Plan,
    page: Path,
    *,
    only: str | None,
    keep_going: bool,
    allow_real_calls: bool,
    fail_on_anomalies: bool,
    as_json: bool,
) -> int:
    """Run a sweep, report it, and return the exit code."""
    from kvnode.tools.chaos.sweep.driver import carry_out
    from kvnode.tools.chaos.sweep.page import document
    from kvnode.tools.chaos.sweep.report import Report, program_name
    from kvnode.tools.chaos.sweep.runner import started
    from kvnode.tools.chaos.sweep.terminal import show

    output.notice("a sweep runs the program many times, and only the temporary cluster is reset; other effects repeat")
    report = Report(program_name(plan.command), _command_for_run)
    interrupted = threading.Event()
    with suppress(_NothingToReportError), ExitStack() as stack:
        file = stack.enter_context(destination.writing(page, "chaos"))
        _catch_signals(interrupted, stack)
        with started(cluster, plan, interrupted, output.notice, allows_real_calls=allow_real_calls) as runner:
            carry_out(runner, report, only=only, keep_going=keep_going)
        code, sections = _sweep_exit_code(report, fail_on_anomalies=fail_on_anomalies)
        if not report.trials:
            raise _NothingToReportError
        file.write(document(report, sections).encode())
    if as_json:
        problem = sections[0].headline if code else None
        written = str(page) if report.trials else None
        output.echo(output.as_json({"exit_code": code, "problem": problem, "page": written} | report.as_json()))
    else:
        show(report, sections, err=destination.is_stdout(page))
    if report.trials:
        output.notice(f"wrote the report to {page}")
    return code


def _sweep_exit_code(report: Report, *, fail_on_anomalies: bool) -> tuple[int, list[Section]]:
    """Return the exit code, and all findings with its cause first."""
    from kvnode.tools.chaos.sweep.report import PASSED, Section

    problems = {
        VIOLATED: report.violations(),
        PROGRAM_FAILED: report.failures(),
        ANOMALIES: report.anomalies() if fail_on_anomalies else [],
        INCONCLUSIVE: report.doubts(),
    }
    code = next((code for code, found in problems.items() if found), 0)
    sections = [each for found in problems.values() for each in found]
    passed = Section(f"`{report.program}` passed the sweep. {report.summary()}", PASSED, result="passed")
    return code, [*(sections or [passed]), *report.possible_races(), *([] if fail_on_anomalies else report.anomalies())]


def _command_for_run(name: str) -> str:
    """Return this command as it was typed, but for only one run of the sweep."""
    context = click.get_current_context()
    typed = context.meta[ARGUMENTS]
    program = context.params["program"]
    options = []
    words = iter(typed[: -len(program)])
    for word in words:
        if word == "--only":
            next(words, None)
        elif word not in ("--", "--keep-going") and not word.startswith("--only="):
            options.append(word)
    return sanitize(shlex.join(["kvnode", "chaos", *options, "--only", name, "--", *program]))


def _command_with(seed: int) -> str:
    """Return this command as it was typed, and with its seed."""
    context = click.get_current_context()
    added = ["--seed", str(seed)] if context.params["seed"] is None else []
    return shlex.join(["kvnode", "chaos", *added, *context.meta[ARGUMENTS]])


def _require_known(option: str, names: Sequence[str], known: Sequence[str]) -> None:
    for name in names:
        if name not in known:
            raise click.UsageError(f"{option} does not take {name!r:.80}; choose from {', '.join(known)}")


def _catch_signals(interrupted: threading.Event, stack: ExitStack) -> None:
    """Let the first signal end the run with a report. A second Ctrl-C ends it without one."""
    is_first = True

    def interrupt(number: int, frame: object) -> None:
        nonlocal is_first
        if is_first:
            # A second signal, as from `timeout`, can arrive inside `set`, whose lock is not reentrant.
            is_first = False
            interrupted.set()
        elif number == signal.SIGINT:
            raise KeyboardInterrupt

    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) != signal.SIG_IGN:  # as under `nohup`
            stack.callback(signal.signal, number, signal.signal(number, interrupt))


def _exit_code(outcome: Outcome, allow_unchecked: Sequence[str], *, fail_on_anomalies: bool) -> tuple[int, str]:
    """Return the exit code, and a message with its cause."""
    from kvnode.tools.chaos.run import why_no_calls

    report = outcome.report
    runs = outcome.exit_codes
    if report.violations:
        return VIOLATED, "The calls violate a guarantee of kvnode; please report that with the page."
    if codes := [code for code in runs if code]:
        share = f" in {runs.total() - runs[0]:,} of {runs.total():,} runs" if runs.total() > 1 else ""
        when = "" if outcome.has_calls or outcome.has_unrecorded_calls else " before its first call"
        stopped = " got SIGTERM at the end of --duration, and then" if outcome.ended_after_signal else ""
        failure = f"The program{stopped} failed{when}{share}, with exit code {', '.join(map(str, codes))}."
        if outcome.ended_after_signal:
            failure += " If that is how it normally stops, let it exit with 0."
        return PROGRAM_FAILED, f"{failure} {outcome.last_faults()}".rstrip()
    if fail_on_anomalies and report._has_anomalies:
        return ANOMALIES, f"The history has {report._anomalies()}."
    reasons = report._refused_reasons(allow_unchecked)
    if not outcome.has_calls:
        return INCONCLUSIVE, f"The run proved nothing, because no call was recorded: {why_no_calls(report)}."
    has_injected_error = any(each.error for each in report._results.recording.injections)
    if not has_injected_error and not any(fault.calls for fault in report._results.faults):
        but = " that can make it fail" if report._results.recording.injections else ""
        return (
            INCONCLUSIVE,
            f"The run proved nothing, because no call met a fault{but}: use --repeat, or a longer --duration.",
        )
    if report.unknown:
        return (
            INCONCLUSIVE,
            "The check ran out of budget: spread the calls over more keys, or use a shorter --duration.",
        )
    if reasons:
        return INCONCLUSIVE, f"Not everything was checked: to accept that, pass --allow-unchecked {','.join(reasons)}."
    return 0, ""


def _as_json(outcome: Outcome, seed: int, page: Path, code: int, problem: str) -> dict[str, Any]:
    runs = [{"exit_code": exit_code, "runs": count} for exit_code, count in outcome.exit_codes.items()]
    written = str(page) if outcome.has_calls else None
    run = {"exit_code": code, "problem": problem or None, "seed": seed, "page": written, "program": runs}
    return run | outcome.report._as_json()


def _print_report(report: HistoryReport, *, is_clean: bool, err: bool) -> None:
    from kvnode.testing.history.checking.costs import HEADINGS

    if err or not output.is_terminal(sys.stdout):
        output.echo(str(report), err=err)
        return
    headline, *summary = report._summary()
    if not os.environ.get("NO_COLOR"):
        colour = (
            "red" if report.violations else "green" if is_clean and report and not report._has_anomalies else "yellow"
        )
        headline = output.SafeText(click.style(output.wrapped(headline, sys.stdout), fg=colour, bold=True))
    headings, *rows = map(list, [HEADINGS, *report._fault_rows()])
    if shutil.get_terminal_size().columns < _FULL_TABLE_COLUMNS:
        for row in (headings, *rows):
            del row[HEADINGS.index("unknown outcomes")]  # most of them are among the errors too
    output.echo(output.paragraphs([headline, *summary, "", output.table(headings, rows)]))
    for line in report._sections():
        output.line(line)
