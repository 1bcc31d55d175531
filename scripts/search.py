#!/usr/bin/env python3
"""Search many tiny scenarios on simulated nodes for a broken guarantee, and shrink each failure to a script.

\b
    scripts/search.py --scenarios 30000 --jobs 2   draw scenarios with a fresh seed
    scripts/search.py --enumerated 5000            also play enumerated scenarios
    scripts/search.py --seed 1                     repeat a search exactly
    scripts/search.py --seed 1 --parts 12-         resume it with the same options
    scripts/search.py FILE... [--trace]            play scripts
    scripts/search.py --mutant NAME                inject a known bug, which must be caught

\b
Exit status: 0 if all checks passed (with --mutant: if every mutant was caught), otherwise 1.
"""

from __future__ import annotations

import gc
import multiprocessing
import os
import re
import secrets
import sys
import textwrap
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from itertools import chain, islice, zip_longest
from pathlib import Path
from typing import NamedTuple

import click

# Mutants patch classes, which compiled modules do not allow, so the source of this clone runs by default.
if os.environ.get("KVNODE_COMPILE") == "1":
    sys.path.append(str(Path(__file__).resolve().parents[1]))
else:
    sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
    sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "client"))

from kvnode import is_compiled
from scripts.harness.search.enumeration import NAMES, enumerate_scripts
from scripts.harness.search.parts import Part, by_start, in_order
from scripts.harness.search.runner import EXCEPTION, Runner
from scripts.harness.search.script import Script, parse
from scripts.harness.simulator.compiled import ORACLE_IS_OPTIONAL
from scripts.harness.simulator.marks import product_marks
from scripts.harness.simulator.mutants import find_mutant


class Found(NamedTuple):
    """What a search has found."""

    checks: list[str]
    """The failed checks."""
    marks: set[str]


@click.command(help=__doc__, context_settings={"help_option_names": ["-h", "--help"]})
@click.argument("files", nargs=-1, type=click.Path(exists=True, dir_okay=False, path_type=Path))
@click.option("--scenarios", type=click.IntRange(0), default=1000, show_default=True, help="How many to draw.")
@click.option("--enumerated", metavar="COUNT|all", help="How many to enumerate. By default none, or all with --family.")
@click.option("--family", "families", multiple=True, type=click.Choice(NAMES), help="Enumerate only these.")
@click.option("--seed", type=int, help="The first seed. By default, a random one.")
@click.option("--parts", "span", default="1-", metavar="FIRST-[LAST]", help="Play only these parts of the search.")
@click.option("--jobs", type=click.IntRange(1), default=1, help="How many parts or mutants to run at once.")
@click.option("--failures", type=click.IntRange(1), default=1, help="End a part after this many failures.")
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
    span: str,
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
        scripts = select(enumerated or ("all" if families else "0"), families, first)
        if not (scenarios or scripts):
            raise click.UsageError("there is nothing to play: raise --scenarios, or pass --enumerated")
        parts = numbered((in_order if mutants else by_start)(scripts, first, scenarios), span)
        click.echo(f"Searching {scenarios:,} scenarios from seed {first}, and {len(scripts):,} enumerated", err=True)
        # A mutant's parts share a task, so that it ends with the first catch.
        tasks = [(name, parts) for name in mutants] or [("", [part]) for part in parts]
        # A fresh process for each task stays small, which keeps its forks cheap.
        gc.freeze()
        with multiprocessing.get_context("fork").Pool(jobs, maxtasksperchild=1) as pool:
            found = pool.starmap(partial(search, failures=failures, shrink=shrink is not False), tasks, 1)
        checks = [(task[0], check) for task, each in zip(tasks, found, strict=True) for check in each.checks]
        click.echo(f"In all, {len(checks)} scenarios failed, in {cpu_s():.0f} CPU s")
        if not mutants:
            list_unreached({mark for each in found for mark in each.marks})
    if survivors := sorted(set(mutants) - {name for name, check in checks if check != EXCEPTION}):
        sys.exit(f"not caught: {', '.join(survivors)}")
    sys.exit(bool(checks) and not mutants)


def select(count: str, families: tuple[str, ...], seed: int) -> list[Script]:
    """Return the first `count` enumerated scripts."""
    if count != "all" and not count.isdecimal():
        raise click.UsageError(f'--enumerated takes a number or "all", not {count!r}')
    return list(islice(enumerate_scripts(seed, families or NAMES), None if count == "all" else int(count)))


def list_unreached(reached: set[str]) -> None:
    """Print the marks that no scenario has reached. A mistake in those branches cannot have been found."""
    unreached = sorted(product_marks().keys() - reached)
    text = f"{len(unreached)} of {len(product_marks())} marks were never reached: {', '.join(unreached)}"
    click.echo(textwrap.fill(text, 120, break_on_hyphens=False))


def numbered(parts: list[Part], span: str) -> list[Part]:
    """Return the parts that `span` selects, each with its number in its title."""
    bounds, total = re.fullmatch(r"(\d+)-(\d*)", span), len(parts)
    first, last = (int(bounds[1]), int(bounds[2] or total)) if bounds else (0, 0)
    if not 1 <= first <= last <= total:
        raise click.UsageError(f"--parts takes FIRST-LAST or FIRST-, within 1-{total} for this search, not {span!r}")
    titled = [part._replace(title=f"part {at} of {total} ({part.title})") for at, part in enumerate(parts, 1)]
    return titled[first - 1 : last]


def play(mutant: str, files: tuple[Path, ...], *, shrink: bool, trace: bool) -> Iterator[str]:
    """Play scripts, print them with their results, and yield the failed checks."""
    with closing(Runner(mutant)) as runner:
        for file in files:
            outcome = runner.run(parse(file.read_text("utf-8")), is_traced=trace)
            click.echo(f"# {file} {'fails' if outcome.failure else 'passes'}")
            click.echo(runner.shrink(outcome) if shrink and outcome.failure else outcome)
            if outcome.failure:
                yield outcome.check


def search(mutant: str, parts: list[Part], *, failures: int, shrink: bool) -> Found:
    """Play `parts` until one has a wrong result."""
    found = Found([], set())
    for part in parts:
        search_part(mutant, part, found, failures=failures, shrink=shrink)
        if set(found.checks) - {EXCEPTION}:
            break
    return found


def search_part(mutant: str, part: Part, found: Found, *, failures: int, shrink: bool) -> None:
    """Play one part. Print its failures, and add them to `found`."""
    label, began_s, checks, count = f"{mutant} {part.title}".lstrip(), cpu_s(), list[str](), 0
    with closing(Runner(mutant)) as runner:
        turns = zip_longest(runner.run_all(part.scripts), runner.search(part.seed, part.draws, part.openings))
        for count, outcome in enumerate(filter(None, chain.from_iterable(turns)), 1):
            found.marks.update(outcome.marks)
            # An exception does not catch a mutant, so the search shows the first one and goes on.
            is_side_effect = mutant and outcome.check == EXCEPTION
            if not outcome.failure or (is_side_effect and EXCEPTION in checks):
                continue
            heading = f"# {label}: scenario {count:,} fails after {cpu_s() - began_s:.0f} CPU s"
            click.echo(f"{heading}\n{runner.shrink(outcome) if shrink else outcome}")
            checks.append(outcome.check)
            failures -= not is_side_effect
            if not failures:
                break
    left = len(part.scripts) + part.draws - count
    unplayed = f"; {left:,} were not played" if left else ""
    click.echo(f"{label}: {len(checks)} of {count:,} scenarios failed, in {cpu_s() - began_s:.0f} CPU s{unplayed}")
    found.checks.extend(checks)


def cpu_s() -> float:
    """Return the CPU time of this process and of the scenarios that it has forked."""
    return sum(os.times()[:4])


if __name__ == "__main__":
    os.environ.update(ORACLE_IS_OPTIONAL)  # only KVNODE_COMPILE=1 selects the compiled build
    main()
