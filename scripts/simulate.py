#!/usr/bin/env python3
"""Run deterministic simulations of a whole cluster under injected faults, one per seed, and check the results.

\b
    scripts/simulate.py --seeds 1000                 run 1,000 seeds on all cores but one
    scripts/simulate.py --seeds 5000:6000 --jobs 1   run this range, in order, in one process
    scripts/simulate.py --seconds 600                run seeds for ten minutes
    scripts/simulate.py --seeds 1000 --marks         also list how often each coverage mark was reached
    scripts/simulate.py --seeds 9000 --results FILE  also append each seed's result to FILE as soon as it is known
    scripts/simulate.py --seed 17                    replay one seed; print its scenario and result
    scripts/simulate.py --seed 17 --shrink           find a smaller scenario that fails the same check
    scripts/simulate.py --seed 17 --explain auto     print the timeline of the failing key (or name a key)
    scripts/simulate.py --scenario FILE              run a saved scenario, such as a shrunk one
    scripts/simulate.py --mutant NAME                inject a known bug, which must be caught; see `--mutant list`
    scripts/simulate.py --mutant all --out FILE      run every mutant; FILE remembers the seeds that caught them

\b
Exit status: 0 if all checks passed (with --mutant: if the mutant was caught), otherwise 1.
"""

from __future__ import annotations

import json
import os
import sys
import time
from collections import Counter
from dataclasses import asdict
from pathlib import Path
from typing import TextIO

import click
from rich.console import Console
from rich.progress import BarColumn, Progress, TextColumn, TimeElapsedColumn
from rich.table import Table
from rich.text import Text

# The oracle patches classes, which compiled modules do not allow, so the source of this clone runs by default.
if os.environ.get("KVNODE_COMPILE") == "1":
    sys.path.append(str(Path(__file__).resolve().parents[1]))
else:
    sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
    sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "client"))

from kvnode import is_compiled
from kvnode.util.sanitize import sanitize
from scripts.harness.promise_workload import describe_write_results
from scripts.harness.simulator import catches
from scripts.harness.simulator.aimed import describe_hits
from scripts.harness.simulator.batch_counts import describe_batches
from scripts.harness.simulator.campaign import Outcome, apply_mutant, campaign, get_bias, run_with_mutant
from scripts.harness.simulator.compiled import ORACLE_IS_OPTIONAL
from scripts.harness.simulator.explain import Line, explain, find_key
from scripts.harness.simulator.marks import MarkTotals
from scripts.harness.simulator.mutants.registry import BY_NAME, MUTANTS
from scripts.harness.simulator.rare_states import describe_states
from scripts.harness.simulator.run import Verdict
from scripts.harness.simulator.scenario import Action, Scenario
from scripts.harness.simulator.shrink import shrink
from scripts.harness.simulator.swarm import draw
from scripts.harness.simulator.transfer_check import describe_cuts

SEEDS_MAX = 10_000_000
COMPILED = "compiled build: client histories and convergence were checked, but not the oracle's invariants"
ONLY_RAISED = "the mutant only raised an exception; its patch may be out of date"
FAILURES_PRINTED = 10
STYLES = {"fault": "yellow", "client": "bold cyan", "message": "", "disk": "green", "verdict": "bold red"}

console = Console(highlight=False)


@click.command(help=__doc__, context_settings={"help_option_names": ["-h", "--help"]})
@click.option("--seeds", default="200", show_default=True, metavar="N|A:B", help="Run seeds 0 to N-1, or A to B-1.")
@click.option("--seconds", type=float, help="Run for this many seconds instead of a fixed number of seeds.")
@click.option(
    "--jobs",
    type=click.IntRange(1),
    default=max(1, (os.cpu_count() or 2) - 1),
    show_default=True,
    help="Number of worker processes.",
)
@click.option("--seed", type=int, help="Replay one seed.")
@click.option("--scenario", type=click.Path(exists=True, dir_okay=False, path_type=Path), help="Run a scenario file.")
@click.option("--shrink", "is_shrunk", is_flag=True, help="Shrink a failing scenario and write it to --out.")
@click.option("--explain", "key", metavar="KEY|auto", help="Print the timeline of one key.")
@click.option("--mutant", default="", metavar="NAME|all|list", help="Inject a known bug, try all, or list them.")
@click.option(
    "--out",
    type=click.Path(dir_okay=False, path_type=Path),
    help="File for the shrunk scenario (default: seed-N.json), or for the seeds of `--mutant all`.",
)
@click.option("--marks", "lists_marks", is_flag=True, help="List how often the seeds reached each coverage mark.")
@click.option(
    "--results",
    type=click.File("a", encoding="utf-8", lazy=False),
    help="Append each seed's result to this file as a JSON line, so that an interrupted campaign loses nothing.",
)
@click.option("--json", "is_json", is_flag=True, help="Print results as JSON lines.")
def main(
    seeds: str,
    seconds: float | None,
    jobs: int,
    seed: int | None,
    scenario: Path | None,
    is_shrunk: bool,
    key: str | None,
    mutant: str,
    out: Path | None,
    lists_marks: bool,
    results: TextIO | None,
    is_json: bool,
) -> None:
    """Run a range of seeds or a single scenario."""
    if mutant == "list":
        list_mutants()
        return
    if is_compiled() and (mutant or key is not None):
        raise click.UsageError("--mutant and --explain patch the product, so run them without KVNODE_COMPILE=1")
    if lists_marks and (mutant == "all" or seed is not None or scenario is not None):
        raise click.UsageError("--marks needs a range of seeds, such as --seeds 17:18")
    if mutant == "all":
        sys.exit(run_all_mutants(out, jobs, is_json=is_json))
    if mutant and mutant not in BY_NAME:
        raise click.BadParameter(f"unknown mutant {mutant!r}; see --mutant list", param_hint="--mutant")
    if seed is not None or scenario is not None:
        chosen = draw(seed or 0, get_bias(mutant)) if scenario is None else load_scenario(scenario)
        source = f"--seed {seed}" if scenario is None else f"--scenario {scenario}"
        sys.exit(run_one(chosen, source, mutant, out, key=key, is_shrunk=is_shrunk, is_json=is_json))
    if mutant and seconds is None and seeds == "200":
        seeds = str(BY_NAME[mutant].seeds)
    run = Run(parse_seeds(seeds, endless=seconds is not None), jobs, mutant, seconds, is_json=is_json)
    status = run.execute(results)
    if lists_marks and not is_json:  # every JSON line has the marks of its seed
        list_marks(run.marks)
    sys.exit(status)


def load_scenario(path: Path) -> Scenario:
    """Load a scenario from a JSON file."""
    try:
        return Scenario.from_json(path.read_text("utf-8"))
    except (ValueError, TypeError, KeyError, AttributeError) as error:
        why = f"{type(error).__name__}: {error}"
        raise click.BadParameter(
            f"{path} is not a valid scenario file ({why}); use --shrink to create one", param_hint="--scenario"
        ) from error


def parse_seeds(text: str, *, endless: bool) -> range:
    """Parse `--seeds`, which is `N` or `A:B`. With `endless`, only the start is used."""
    first, colon, end = text.partition(":")
    try:
        start, stop = (int(first), int(end)) if colon else (0, int(first))
    except ValueError:
        raise click.BadParameter(f"{text!r} is neither a number nor A:B", param_hint="--seeds") from None
    if not endless and start >= stop:
        raise click.BadParameter(f"{text!r} is an empty range; specify at least one seed", param_hint="--seeds")
    return range(start, start + SEEDS_MAX) if endless else range(start, stop)


def list_mutants() -> None:
    """Print a table of all mutants."""
    table = Table("mutant", "rule", "symptom", "seeds", box=None, header_style="bold")
    for mutant in MUTANTS:
        table.add_row(mutant.name, mutant.rule, mutant.breaks, str(mutant.seeds))
    console.print(table)


def list_marks(totals: MarkTotals) -> None:
    """Print a table of all coverage marks, the rarest first."""
    table = Table("seeds", "times", "mark", box=None, header_style="bold")
    for mark in totals.rarest_first():
        table.add_row(str(totals.seeds[mark.name]), str(totals.times[mark.name]), mark.name)
    console.print(table)


def run_all_mutants(path: Path | None, jobs: int, *, is_json: bool) -> int:
    """Search for a failing seed of every mutant, starting with those in `path`, and return the exit status."""
    try:
        known = {} if path is None else catches.load(path)
    except ValueError as error:
        raise click.BadParameter(f"cannot read {path} ({error}); delete it to start anew", param_hint="--out") from None
    caught: dict[str, int] = {}
    for name, outcome in catches.find_all(known, jobs):
        raised = None
        if outcome is not None and outcome.is_mutant_caught:
            caught[name] = outcome.seed
        elif outcome is not None and outcome.problem is not None:
            raised = f"seed {outcome.seed}: {outcome.problem.text}"
        if is_json:
            click.echo(json.dumps({"mutant": name, "caught_by": caught.get(name), "error": raised}))
        elif raised is not None:
            console.print(_text(f"{name}: {ONLY_RAISED} ({raised})", "bold red"), soft_wrap=True)
        else:
            console.print(f"{name}: seed {caught[name]}" if name in caught else f"[bold red]{name}: not caught[/]")
    if path is not None:
        catches.save(path, caught)
    if not is_json:
        console.print(f"{len(caught)} of {len(MUTANTS)} mutants were caught")
    return int(len(caught) < len(MUTANTS))


# -- many seeds


class Run:
    """A run over many seeds, with its totals and failures."""

    def __init__(self, seeds: range, jobs: int, mutant: str, seconds: float | None, *, is_json: bool) -> None:
        self.seeds, self.jobs, self.mutant, self.seconds, self.is_json = seeds, jobs, mutant, seconds, is_json
        self.failures: list[Outcome] = []
        self.totals: Counter[str] = Counter()
        self.batches: Counter[str] = Counter()
        self.write_results: Counter[str] = Counter()
        self.marks = MarkTotals()
        self.aimed: Counter[str] = Counter()
        self.transfer_cuts: Counter[str] = Counter()
        self.states: Counter[str] = Counter()
        self.seeds_by_state: Counter[str] = Counter()
        self.slowest: Outcome | None = None

    def execute(self, results: TextIO | None = None) -> int:
        """Run the seeds, write each outcome to `results`, and return the exit status."""
        started_s = time.monotonic()
        total = None if self.seconds is not None else len(self.seeds)
        columns = (
            TextColumn("{task.completed} seeds"),
            BarColumn(),
            TextColumn("{task.fields[text]}"),
            TimeElapsedColumn(),
        )
        bar = Progress(*columns, console=console, transient=True, disable=self.is_json or not console.is_terminal)
        with bar:
            task = bar.add_task("", total=total, text="")
            for outcome in campaign(self.seeds, self.jobs, self.mutant):
                if results is not None:
                    print(json.dumps(asdict(outcome)), file=results, flush=True)
                self.record(outcome)
                elapsed_s = time.monotonic() - started_s
                rate = self.totals["seeds"] / elapsed_s
                bar.update(task, advance=1, text=f"{rate:.0f} seeds/s, {len(self.failures)} failed")
                if (self.mutant and self.failures) or (self.seconds is not None and elapsed_s >= self.seconds):
                    break
        return self.summarize(time.monotonic() - started_s)

    def record(self, outcome: Outcome) -> None:
        """Add one seed's outcome to the totals, and print it immediately if it failed."""
        self.totals["seeds"] += 1
        self.totals["operations"] += outcome.operations
        self.totals["steps"] += outcome.steps
        self.totals["purged"] += outcome.purged
        self.totals["unjudged"] += outcome.unjudged
        self.totals["purging"] += outcome.has_write_after_purge
        self.aimed.update(outcome.aimed)
        self.transfer_cuts.update(outcome.transfer_cuts)
        self.states.update(outcome.states)
        self.seeds_by_state.update(outcome.states.keys())
        self.batches.update(outcome.batches)
        self.write_results.update(outcome.write_results)
        self.marks.add(outcome.marks)
        if self.slowest is None or outcome.elapsed_s > self.slowest.elapsed_s:
            self.slowest = outcome
        if self.is_json:
            click.echo(json.dumps(asdict(outcome)))
        if outcome.problem is not None:
            self.failures.append(outcome)
            if not self.is_json and len(self.failures) <= FAILURES_PRINTED:
                console.print(f"[bold red]seed {outcome.seed}[/] ", _text(outcome.problem.text[:600]))
                console.print(f"  replay: {replay_command(f'--seed {outcome.seed}', self.mutant)}\n", soft_wrap=True)

    def summarize(self, elapsed_s: float) -> int:
        """Print the summary and return the exit status."""
        if not self.is_json:
            seeds, rate = self.totals["seeds"], self.totals["seeds"] / elapsed_s
            console.print(
                f"{seeds} seeds in {elapsed_s:.1f} s ({rate:.1f} seeds/s, {rate / self.jobs:.1f} per process): "
                f"{self.totals['operations']} operations, {self.totals['steps']} steps, "
                f"{self.totals['purged']} tombstones purged, "
                f"{self.totals['unjudged']} keys unchecked (search budget exhausted)",
                soft_wrap=True,
            )
            purging = self.totals["purging"]
            console.print(f"{purging} seeds ({purging / seeds:.0%}) purged while clients wrote", soft_wrap=True)
            console.print(f"calls aimed at steps: {describe_hits(self.aimed)}", soft_wrap=True)
            console.print(describe_cuts(self.transfer_cuts), soft_wrap=True)
            console.print(f"mixed levels: {describe_write_results(self.write_results)}", soft_wrap=True)
            console.print(COMPILED if is_compiled() else describe_batches(self.batches), soft_wrap=True)
            if not is_compiled():
                console.print(describe_states(self.states, self.seeds_by_state), soft_wrap=True)
            console.print(self.marks.describe(), soft_wrap=True)
            for check, count in Counter(each.problem.check for each in self.failures if each.problem).most_common():
                console.print(f"  [red]{count:5d}[/] ", _text(check))
            if not self.failures:
                console.print(
                    "[bold red]the mutant was not caught[/]" if self.mutant else "[bold green]all checks passed[/]"
                )
            elif self.mutant and not any(each.is_mutant_caught for each in self.failures):
                console.print(f"[bold red]{ONLY_RAISED}[/]")
        return int(not any(each.is_mutant_caught for each in self.failures) if self.mutant else bool(self.failures))


def replay_command(source: str, mutant: str) -> str:
    """Return the command line that replays a failure."""
    if is_compiled():
        return f"KVNODE_COMPILE=1 {sys.executable} scripts/simulate.py {source}"
    mutant_flag = f" --mutant {mutant}" if mutant else ""
    return f"scripts/simulate.py {source}{mutant_flag} --explain auto"


# -- one scenario


def run_one(
    scenario: Scenario, source: str, mutant: str, out: Path | None, *, key: str | None, is_shrunk: bool, is_json: bool
) -> int:
    """Run one scenario, optionally shrink and explain it, and return the exit status."""
    verdict = run_with_mutant(scenario, mutant)
    if is_shrunk and verdict.problem is not None:
        verdict = shrink_and_save(verdict, source, mutant, out)
    if is_json:
        click.echo(json.dumps(verdict_to_json(verdict)))
    else:
        print_verdict(verdict)
    if key is not None:
        key = find_key(verdict.scenario, verdict.problem.text if verdict.problem else "") if key == "auto" else key
        with apply_mutant(mutant):
            print_timeline(key, explain(verdict.scenario, key))
    return int((verdict.problem is not None) != bool(mutant))


def shrink_and_save(verdict: Verdict, source: str, mutant: str, out: Path | None) -> Verdict:
    """Shrink a failing scenario, save it to a file, and return its verdict."""
    with console.status("shrinking") as status, apply_mutant(mutant):

        def on_progress(smaller: Scenario, runs: int) -> None:
            status.update(f"after {runs} runs: {smaller.operations} operations, {len(smaller.faults)} faults")

        verdict = shrink(verdict, on_progress=on_progress)
    path = out or Path(f"seed-{verdict.scenario.seed}.json")
    path.write_text(verdict.scenario.to_json())
    console.print(_text(f"{source} was shrunk; replay: {replay_command(f'--scenario {path}', mutant)}"))
    return verdict


def verdict_to_json(verdict: Verdict) -> dict[str, object]:
    """Return a verdict as the dictionary that `--json` prints."""
    problem = asdict(verdict.problem) if verdict.problem else None
    counts = {status: verdict.count(status) for status in ("ok", "fail", "info")}
    known = {"digest": verdict.digest, "steps": verdict.steps, "virtual_s": verdict.virtual_s}
    return {"scenario": asdict(verdict.scenario), "problem": problem, "operations": counts, **known}


def print_verdict(verdict: Verdict) -> None:
    """Print a scenario and its result."""
    scenario, cluster = verdict.scenario, verdict.scenario.cluster
    table = Table(box=None, show_header=False)
    quorums = f"N={cluster.replicas} Q1={cluster.q1} Q2={cluster.q2}"
    table.add_row("cluster", f"{cluster.nodes} nodes, {quorums}, {cluster.durability}, mix {cluster.mix}")
    table.add_row("limits", ", ".join(f"{name} {value:g}" for name, value in cluster.limits.items()))
    if any(cluster.offsets_ms):
        table.add_row("clocks", " ".join(f"{offset:+d} ms" for offset in cluster.offsets_ms))
    for store in cluster.side_stores:
        w = "majority" if store.w_is_majority else "1"
        table.add_row("store", f"{store.name}: gc_grace {store.gc_grace_s} s, bytes_max {store.bytes_max}, w {w}")
    if cluster.restored_keys:
        table.add_row("restored", _text(" ".join(cluster.restored_keys)))
    if cluster.transfer_cuts:
        table.add_row("transfers", f"up to {cluster.transfer_cuts} power cuts")
    for number, acts in enumerate(scenario.clients):
        if acts:
            table.add_row(f"client {number}", _text(", ".join(_call(act) for act in acts)))
    for fault in scenario.faults:
        span = f"{fault.at_ms:.0f} ms for {fault.for_ms:.0f} ms"
        table.add_row("fault", f"{fault.kind} {' '.join(map(str, fault.nodes))} ({fault.amount:g}), at {span}")
    counts = ", ".join(f"{verdict.count(status)} {status}" for status in ("ok", "fail", "info"))
    table.add_row("run", f"{verdict.steps} steps, {verdict.virtual_s:.2f} s, {counts}, digest {verdict.digest}")
    console.print(table)
    if verdict.problem is None:
        console.print("[bold green]all checks passed[/]")
    else:
        console.print(_text(verdict.problem.text, "bold red"))
        for line in verdict.problem.evidence:
            console.print(_text(f"  {line}"), soft_wrap=True)


def _call(act: Action) -> str:
    if act.f in ("promise", "outage", "aimed", "budgets", "sessions"):
        return f"{act.f} ({act.option})"
    return f"{'' if act.strong else 'eventual '}{act.f} {' '.join(act.keys)}"


def print_timeline(key: str, lines: list[Line]) -> None:
    """Print the timeline of one key."""
    console.rule(_text(f"timeline of {key}"))
    for line in lines:
        text = f"{line.at_ms:10.3f}  {line.source:12s} {line.what}"
        console.print(_text(text, STYLES[line.category]), soft_wrap=True)


def _text(text: str, style: str = "") -> Text:
    """Return text that `rich` prints as it is: without markup or emoji codes, and with control characters escaped."""
    return Text(sanitize(text), style)


if __name__ == "__main__":
    os.environ.update(ORACLE_IS_OPTIONAL)  # only KVNODE_COMPILE=1 selects the compiled build
    main()
