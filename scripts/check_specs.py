#!/usr/bin/env python3
"""Model-check the TLA+ specifications with TLC, and compare each result with docs/development/specs/tla/runs.toml."""

from __future__ import annotations

import argparse
import os
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
from fnmatch import fnmatch
from pathlib import Path

SPECS = Path(__file__).resolve().parents[1] / "docs/development/specs/tla"
SECTIONS = ("SPECIFICATION", "SYMMETRY", "INVARIANTS", "PROPERTY")
EXPECTATIONS = ("expect", "violates")


def runs() -> dict[str, dict[str, str]]:
    """Return the settings of each run, by a name such as "Register-chain"."""
    modules = tomllib.loads((SPECS / "runs.toml").read_text("utf-8"))
    return {
        f"{module}-{name}": table["defaults"] | overrides
        for module, table in modules.items()
        for name, overrides in table["runs"].items()
    }


def configuration(run: dict[str, str]) -> str:
    """Return the TLC configuration file of a run."""
    sections = [f"{name} {run[name]}" for name in SECTIONS if run[name]]
    constants = [f"  {name} = {value}" for name, value in run.items() if name not in (*SECTIONS, *EXPECTATIONS)]
    return "\n".join([*sections, "CONSTANTS", *constants, ""])


def check(jar: Path, module: str, run: dict[str, str], seconds: float) -> str:
    """Run TLC, and return "ok", "unfinished", or a text that starts with "FAILED"."""
    with tempfile.TemporaryDirectory() as directory:
        shutil.copy(SPECS / f"{module}.tla", directory)
        Path(directory, f"{module}.cfg").write_text(configuration(run))
        command = ["java", "-cp", str(jar.resolve()), "tlc2.TLC", "-deadlock", "-workers", str(os.cpu_count()), module]
        try:
            done = subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=seconds, check=False)
        except subprocess.TimeoutExpired:
            return "ok" if run["expect"] == "large" else "unfinished"
    if violated := re.search(r"(?:Invariant|property) (\w+) is violated", done.stdout):
        is_expected = run["expect"] == "violation" and run.get("violates", violated[1]) == violated[1]
        return "ok" if is_expected else f"FAILED: {violated[1]} is violated"
    if "No error has been found" in done.stdout:
        return "FAILED: no violation was found" if run["expect"] == "violation" else "ok"
    return f"FAILED: TLC stopped with an error\n{done.stdout[-2000:]}{done.stderr}"


def main() -> int:
    """Check the selected runs, and return 0 if all of them gave the expected result."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("jar", type=Path, help="the path of tla2tools.jar")
    parser.add_argument("pattern", nargs="?", default="*", help="the runs to check, such as 'Retries-*'")
    parser.add_argument("--seconds", type=float, default=300, help="time limit for each run (default: 300)")
    arguments = parser.parse_args()
    selected = {name: run for name, run in runs().items() if fnmatch(name, arguments.pattern)}
    if not selected:
        parser.error(f"no run matches {arguments.pattern!r}; the runs are in {SPECS / 'runs.toml'}")
    if not shutil.which("java") or not arguments.jar.is_file():
        parser.error(f"TLC needs java on the PATH and the file {arguments.jar}; see {SPECS.parent / 'README.md'}")
    results = []
    for name, run in selected.items():
        results.append(check(arguments.jar, name.partition("-")[0], run, arguments.seconds))
        print(f"{name}: {results[-1]}", flush=True)
    return any(result != "ok" for result in results)


if __name__ == "__main__":
    sys.exit(main())
