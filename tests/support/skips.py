"""Lists the tests that were skipped in a series of pytest runs, and exits with 1 if a skip is not expected.

CI runs pytest several times: before and after it installs its tools, and with the compiled build. Each run appends its
outcomes to the file that `KVNODE_TEST_OUTCOMES` names. A test counts as skipped only if it passed in none of them.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import sys
from collections import defaultdict
from importlib.util import find_spec
from pathlib import Path

import pytest

VARIABLE = "KVNODE_TEST_OUTCOMES"
EXPECTED = {
    "too slow for CI; .ci/run-slow runs them": [
        r"needs Dapr's .* on the PATH",
        r"needs Helm on the PATH",
        r"needs Pyright on the PATH",
        r"needs KVNODE_BENCHMARKS=all",
    ],
    "they do not apply": [r"the operation has no input that could be invalid", r"only SQLite resumes its log"],
    "they need another user, system or file system": [
        r"only root can give files away",
        r"only root can act as another account",
        r"needs the IPv6 loopback address",
        r"root may write anywhere",
        r"cannot run on ext4: .*",
        r"read errors are left out, because they need Linux, root and FUSE",
        r"the disk is larger than any reserve",
        r"no /dev/full here",
        r"(reads|needs) /proc",
        r"needs abstract sockets",
        r"needs PID namespaces",
        r"needs 127\.0\.0\.2, .*",
        r"only Linux can .*",
        r"other systems have only one loopback address",
    ],
    "they need another version of Python": [
        r"needs RocksDB.*",
        r"needs lz4, which has no wheel for this Python",
    ],
    "they need something that CI does not install": [
        r"needs systemd-analyze",
        r"(curl|node|npm) is not installed on this machine",
        r"the installed (curl|Node\.js) is older than .*",
        r"npm (did|could) not install Dapr's JavaScript SDK.*",
        r"version \S+ is (read|installed) from the history, which this checkout lacks",
    ],
}
"""The reasons for which CI may skip a test, as patterns, by their explanation."""

HAS_ROCKSDB = find_spec("rocksdict") is not None
needs_rocksdb = pytest.mark.skipif(not HAS_ROCKSDB, reason="needs RocksDB, and rocksdict is not installed")
needs_root = pytest.mark.skipif(
    sys.platform == "win32" or os.geteuid() != 0, reason="only root can act as another account"
)
ENGINES = [
    pytest.param("rocksdb", marks=needs_rocksdb),
    pytest.param("sqlite", marks=[pytest.mark.slow] if HAS_ROCKSDB else []),
]
"""The parameters of a test that runs with each storage engine. The quick suite takes the default one."""


class Recorder:
    """A pytest plugin that appends one line to a file for each test that passes or is skipped."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.when == "call" or report.skipped:
            self._append(report)

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if report.skipped:  # a whole module has skipped itself
            self._append(report)

    def _append(self, report: pytest.TestReport | pytest.CollectReport) -> None:
        test = re.sub(r"@[^\]]*$", "", report.nodeid)  # pytest-xdist appends the name of the test's group
        is_skip = report.skipped and not hasattr(report, "wasxfail")
        reason = report.longrepr[2].removeprefix("Skipped: ") if is_skip else None
        with self._path.open("a") as file:
            print(json.dumps([test, reason]), file=file)


def never_run(path: Path) -> dict[str, list[str]]:
    """Return the tests that no run has executed, by the reason of their last skip."""
    outcomes = [json.loads(line) for line in path.read_text().splitlines()] if path.exists() else []
    executed = {test for test, reason in outcomes if reason is None}
    executed |= {test.partition("::")[0] for test in executed}
    skipped = defaultdict(list)
    for test, reason in dict(outcomes).items():
        if test not in executed:
            skipped[reason].append(test)
    return skipped


def explain(reason: str) -> str | None:
    """Return why a skip for `reason` is expected, or None if it is not."""
    matches = (why for why, patterns in EXPECTED.items() if re.fullmatch("|".join(patterns), reason, re.DOTALL))
    return next(matches, None)


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("outcomes", type=Path)
    parser.add_argument("--expect-none", action="store_true", help="fail on any skip")
    options = parser.parse_args(arguments)
    skipped, unexpected = never_run(options.outcomes), 0
    for reason, tests in sorted(skipped.items()):
        why = None if options.expect_none else explain(reason)
        unexpected += 0 if why else len(tests)
        print(f"{reason} ({why or 'NOT EXPECTED'})", *sorted(tests), sep="\n    ")
    print(f"Skipped tests: {sum(map(len, skipped.values()))}, of which not expected: {unexpected}")
    if unexpected and not options.expect_none:
        print("Install what they need in .ci/_steps and mark them `extras`.")
        print("If CI cannot run them, add their reason to tests/support/skips.py.")
    return 1 if unexpected else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
