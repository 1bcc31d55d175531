#!/usr/bin/env python3
"""Search many tiny scenarios on simulated nodes for a broken guarantee, and shrink each failure to a script.

\b
    scripts/search.py --scenarios 30000 --jobs 2   draw scenarios with a fresh seed
    scripts/search.py --enumerated all             also play every enumerated scenario
    scripts/search.py --seed 1                     repeat a search exactly
    scripts/search.py FILE... [--trace]            play scripts
    scripts/search.py --mutant NAME                inject a known bug, which must be caught

\b
Exit status: 0 if all checks passed (with --mutant: if every mutant was caught), otherwise 1.
"""

from __future__ import annotations

import multiprocessing
import os
import secrets
import sys
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from itertools import chain, zip_longest
from pathlib import Path
from typing import Final

import click

# Mutants patch classes, which compiled modules do not allow, so the source of this clone runs by default.
if os.environ.get("KVNODE_COMPILE") == "1":
    sys.path.append(str(Path(__file__).resolve().parents[1]))
else:
    sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
    sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "client"))

from kvnode import is_compiled
from scripts.harness.search.enumeration import FAMILIES, enumerate_scripts
from scripts.harness.search.runner import EXCEPTION, Runner
from scripts.harness.search.script import Script, parse
from scripts.harness.simulator.mutants import find_mutant

SCENARIOS_PER_SEED: Final = 2500
"""A longer search continues with the next seed. This bounds its memory, and lets it use several cores."""


@click.command(help=__doc__, context_settings={"help_option_names": ["-h", "--help"]})
@click.argument("files", nargs=-1, type=click.Path(exists=True, dir_okay=False, path_type=Path))
@click.option("--scenarios", type=click.IntRange(0), default=1000, show_default=True, help="How many to draw.")
@click.option("--enumerated", metavar="COUNT|all", help="How many to enumerate. By default none, or all with --family.")
@click.option("--family", "families", multiple=True, type=click.Choice(list(FAMILIES)), help="Enumerate only these.")
@click.option("--seed", type=int, help="The first seed. By default, a random one.")
@click.option("--jobs", type=click.IntRange(1), default=1, help="How many seeds or mutants to run at once.")
@click.option("--failures", type=click.IntRange(1), default=1, help="End a seed after this many failures.")
@click.option("--mutant", "mutants", multiple=True, metavar="NAME", help="Inject this bug. Can be repeated.")
@click.option("--shrink/--no-shrink", default=None, help="Shrink failures. By default, only those of a search.")
@click.option("--trace", is_flag=True, help="Print the messages and rows of the scripts in FILES.")
def main(
    *,
    files: tuple[Path, ...],
    scenarios: int,
    enumerated: str | None,
    families: tuple[str, ...],
    seed: int | None,
    jobs: int,
    failures: int,
    mutants: tuple[str, ...],
    shrink: bool | None,
    trace: bool,
) -> None:
    """Run the command."""
    if mutants and is_compiled():
        raise click.UsageError("a compiled build cannot have mutants: unset KVNODE_COMPILE")
    if trace and not files:
        raise click.UsageError("--trace needs a script: save one to a file, and name that file")
    names, first = mutants or ("",), secrets.randbelow(10**9) if seed is None else seed
    try:
        for name in mutants:
            find_mutant(name)
        for file in files:
            parse(file.read_text("utf-8"))
    except ValueError as error:
        raise click.UsageError(str(error)) from error
    if files:
        checks = [(name, check) for name in names for check in play(name, files, shrink=bool(shrink), trace=trace)]
    else:
        scripts = select(enumerated or ("all" if families else "0"), families)
        if not (scenarios or scripts):
            raise click.UsageError("there is nothing to play: raise --scenarios, or pass --enumerated")
        sizes = [min(SCENARIOS_PER_SEED, left) for left in range(scenarios, 0, -SCENARIOS_PER_SEED)]
        shares = [scripts[at : at + SCENARIOS_PER_SEED] for at in range(0, len(scripts), SCENARIOS_PER_SEED)]
        parts = list(enumerate(zip_longest(sizes, shares), first))
        tasks = [(name, number, size or 0, share or []) for name in names for number, (size, share) in parts]
        click.echo(f"Searching {scenarios:,} scenarios from seed {first}, and {len(scripts):,} enumerated", err=True)
        with multiprocessing.get_context("fork").Pool(jobs) as pool:
            found = pool.starmap(partial(search, failures=failures, shrink=shrink is not False), tasks, 1)
        checks = [(task[0], check) for task, each in zip(tasks, found, strict=True) for check in each]
    if survivors := sorted(set(mutants) - {name for name, check in checks if check != EXCEPTION}):
        sys.exit(f"not caught: {', '.join(survivors)}")
    sys.exit(bool(checks) and not mutants)


def select(count: str, families: tuple[str, ...]) -> list[Script]:
    """Return the first `count` enumerated scripts."""
    if count != "all" and not count.isdecimal():
        raise click.UsageError(f'--enumerated takes a number or "all", not {count!r}')
    return [] if count == "0" else enumerate_scripts(families or FAMILIES)[: None if count == "all" else int(count)]


def play(mutant: str, files: tuple[Path, ...], *, shrink: bool, trace: bool) -> Iterator[str]:
    """Play scripts, print them with their results, and yield the failed checks."""
    with closing(Runner(mutant)) as runner:
        for file in files:
            outcome = runner.run(parse(file.read_text("utf-8")), is_traced=trace)
            click.echo(f"# {file} {'fails' if outcome.failure else 'passes'}")
            click.echo(runner.shrink(outcome) if shrink and outcome.failure else outcome)
            if outcome.failure:
                yield outcome.check


def search(mutant: str, seed: int, scenarios: int, scripts: list[Script], *, failures: int, shrink: bool) -> list[str]:
    """Play `scripts` and the draws of one seed in turns. Print the failures, and return the failed checks."""
    label, began_s, checks, count = f"{mutant} seed {seed}".lstrip(), cpu_s(), [], 0
    with closing(Runner(mutant)) as runner:
        turns = zip_longest(map(runner.run, scripts), runner.search(seed, scenarios))
        for count, outcome in enumerate(filter(None, chain.from_iterable(turns)), 1):
            if outcome.failure:
                heading = f"# {label}: scenario {count:,} fails after {cpu_s() - began_s:.0f} CPU s"
                click.echo(f"{heading}\n{runner.shrink(outcome) if shrink else outcome}")
                checks.append(outcome.check)
                if len(checks) == failures:
                    break
    click.echo(f"{label}: {len(checks)} of {count:,} scenarios failed, in {cpu_s() - began_s:.0f} CPU s")
    return checks


def cpu_s() -> float:
    """Return the CPU time of this process and of the scenarios that it has forked."""
    return sum(os.times()[:4])


if __name__ == "__main__":
    main()
