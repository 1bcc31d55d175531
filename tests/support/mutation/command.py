"""Plant small mistakes (mutants) in one source file, one at a time, and print those that its nearest tests miss.

    scripts/mutate kvnode/core/write_quorum.py

A mutant exists only in the memory of a child process, so no source file changes. The first run installs mutmut in
build/mutation. Survivors are there to be read, and many are harmless, so they do not change the exit code. It is 1 if
the unmutated tests fail.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from support.mutation.nearest_tests import NEAREST_TESTS
from support.mutation.runner import Mutant, Runner

ROOT = Path(__file__).resolve().parents[3]
BUILD = ROOT / "build" / "mutation"
TOOLS = ("mutmut==3.8.1", "libcst==1.10.0")
"""The versions are exact, because mutmut's operators are no public API. They need none of its other dependencies."""


def install_tools() -> None:
    """Make `TOOLS` importable. They get a folder of their own, so the environment still matches the lock file."""
    folder = BUILD / "-".join([sys.implementation.cache_tag, *TOOLS])
    if not folder.exists():
        print(f"Installing {' and '.join(TOOLS)} in {BUILD} ...", file=sys.stderr)
        BUILD.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=BUILD) as temporary:  # an interrupted installation must not count
            target = Path(temporary, "packages")
            pip = [sys.executable, "-m", "pip", "--quiet", "--disable-pip-version-check"]
            if subprocess.run(
                [*pip, "install", "--no-deps", "--no-compile", "--target", target, *TOOLS], check=False
            ).returncode:
                sys.exit("pip could not install the mutation tool; see its message above.")
            target.rename(folder)
    sys.path.append(str(folder))


def parse_arguments() -> argparse.Namespace:
    """Return the arguments, with absolute paths, and with the file's path within the clone as `name`."""
    parser = argparse.ArgumentParser(
        "scripts/mutate", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("file", type=lambda text: Path(text).resolve(), help="a module of kvnode or kvclient")
    parser.add_argument(
        "tests",
        nargs="*",
        type=lambda text: Path(text).resolve(),
        help="test files (default: the file's nearest tests)",
    )
    parser.add_argument("--survivors", action="store_true", help="try only the survivors of the file's previous run")
    arguments = parser.parse_args()
    file = arguments.file
    if not (_is_module(file, "kvnode") or _is_module(file, "client/kvclient")):
        parser.error(
            f"{file} is not a Python file in kvnode/ or client/kvclient/: name one, such as {next(iter(NEAREST_TESTS))}"
        )
    arguments.name = file.relative_to(ROOT).as_posix()
    arguments.tests = arguments.tests or [ROOT / test for test in NEAREST_TESTS.get(arguments.name, ())]
    if not arguments.tests:
        parser.error(
            f"{arguments.name} is not in tests/support/mutation/nearest_tests.py: name its test files after it"
        )
    for test in arguments.tests:
        if not (_is_module(test, "tests") and test.match("test_*.py")):
            parser.error(f"{test} is not a test file: name files in tests/ that match test_*.py")
    return arguments


def _is_module(file: Path, folder: str) -> bool:
    return file.is_file() and file.suffix == ".py" and file.is_relative_to(ROOT / folder)


def previous_survivors(record: Path, source: str) -> list[int]:
    """Return the numbers of the mutants that survived the previous run, which must have had the same `source`."""
    previous = json.loads(record.read_text("utf-8")) if record.exists() else {}
    if previous.get("source") != source:
        sys.exit("There is no earlier run of this version of the file: omit --survivors.")
    return list(previous["survivors"])


def main() -> int:
    """Test the mutants of one file, and return the exit code."""
    arguments = parse_arguments()
    source = arguments.file.read_text("utf-8")
    record = BUILD / f"{arguments.name.replace('/', '.')}.json"
    selected = previous_survivors(record, source) if arguments.survivors else None
    install_tools()
    from support.mutation.operators import mutants_of

    mutants = [mutant for mutant in dict.fromkeys(mutants_of(source)) if mutant.source != source]
    survivors: list[int] = []

    def on_survivor(mutant: Mutant, is_reached: bool) -> None:
        survivors.append(mutants.index(mutant))
        print(f"{'Survived' if is_reached else 'Not reached'}: {arguments.name}:{mutant.describe(source)}", flush=True)

    os.chdir(ROOT)
    tried = mutants if selected is None else [mutants[number] for number in selected]
    if not Runner(arguments.file, tried, arguments.tests, on_survivor).run(ROOT / "tests"):
        print("No mutant was tried. The tests must first run the unmutated file and pass; see above.", file=sys.stderr)
        return 1
    record.write_text(json.dumps({"source": source, "survivors": survivors}), "utf-8")
    print(f"{arguments.name}: {len(survivors)} of {len(mutants)} mutants survived")
    return 0


if __name__ == "__main__":
    sys.exit(main())
