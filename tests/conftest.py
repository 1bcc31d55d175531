"""Selects the tests to run. The quick suite leaves out slow tests and samples long series and property tests.

`--all` runs everything, and `--rest` everything that the quick suite does not run in full. `--fast` runs
the part of the quick suite that `fast_tier` selects. A file or test that is named runs in full. CI adds
`--sample-long` to `--all`, in order to end within an hour.
"""

from __future__ import annotations

import gc
import os
import re
import sys
import tempfile
from collections import defaultdict
from collections.abc import Generator, Iterator
from pathlib import Path

import pytest
from hypothesis import is_hypothesis_test, settings
from support import fast_tier, leftover_clients, skips

from kvnode import is_compiled
from scripts.harness.simulator import marks
from scripts.harness.simulator.compiled import ORACLE_IS_OPTIONAL

SLOW_MARKERS = ("slow", "extras")
LONG_STEP = 4
SLOW_MODULE = re.compile(rf"^pytestmark = .*\bmark\.({'|'.join(SLOW_MARKERS)})\b", re.MULTILINE)

settings.register_profile("ci", derandomize=True, deadline=None, database=None)
"""Examples are derived from the test, so every run gives the same result."""
settings.register_profile("sample", settings.get_profile("ci"), max_examples=25)
settings.register_profile("fast", settings.get_profile("ci"), max_examples=fast_tier.EXAMPLES_MAX)
settings.register_profile("explore", deadline=None, max_examples=5000)

# A forked child must not finalize the garbage of earlier tests. That of `grpc.aio` would wait forever for a thread that
# only the parent has.
os.register_at_fork(after_in_child=gc.freeze)


@pytest.fixture(scope="session")
def short_paths() -> Iterator[Path]:
    """A directory for Unix sockets, whose paths are limited to about 100 bytes. A Mac's TMPDIR alone takes 56."""
    with tempfile.TemporaryDirectory(prefix="kvnode-", dir="/tmp") as directory:
        yield Path(directory)


@pytest.fixture
def short_path(short_paths: Path) -> Path:
    """Like `tmp_path`, but short enough for a Unix socket."""
    return Path(tempfile.mkdtemp(dir=short_paths))


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--all", action="store_true", help="also run the slow tests and every case of the long series")
    parser.addoption("--rest", action="store_true", help="run only what the quick suite leaves out or samples")
    parser.addoption("--sample-long", action="store_true", help=f"run one in {LONG_STEP} of the tests marked `long`")
    parser.addoption("--fast", action="store_true", help="run only the tests of the database that start no process")
    parser.addoption("--rewrite-transcripts", action="store_true", help="update the message flows in the guided tour")


def _is_quick(config: pytest.Config) -> bool:
    names_a_file = any(argument.partition("::")[0].endswith(".py") for argument in config.args)
    return config.option.fast or not (config.option.all or config.option.rest or names_a_file)


def pytest_configure(config: pytest.Config) -> None:
    """Register the plugins of `support`, and set the number of examples for property tests that do not set their own.

    In CI, also record the outcomes and list the slowest tests.
    """
    config.pluginmanager.register(leftover_clients)
    if (outcomes := os.environ.pop(skips.VARIABLE, "")) and not hasattr(config, "workerinput"):
        config.pluginmanager.register(skips.Recorder(Path(outcomes)))
        config.option.durations = config.option.durations or 25
    if config.option.fast:
        if config.option.all or config.option.rest:
            raise pytest.UsageError("--fast selects a part of the quick suite: omit it, or omit --all and --rest")
        config.pluginmanager.register(fast_tier)
    profile = "fast" if config.option.fast else "sample" if _is_quick(config) else "ci"
    settings.load_profile(os.environ.get("HYPOTHESIS_PROFILE", profile))


@pytest.hookimpl(wrapper=True)
def pytest_xdist_auto_num_workers(config: pytest.Config) -> Generator[None, int, int]:
    """Use more workers than there are cores, because tests of real processes wait for a third of their time.

    Most of those tests are outside the quick suite.
    """
    return (yield) + (1 if _is_quick(config) else 2)


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Save each worker of the quick suite the time to import the modules in which every test is slow."""
    if _is_quick(config) and collection_path.match("test_*.py"):
        return True if SLOW_MODULE.search(collection_path.read_text(encoding="utf-8")) else None
    return None


@pytest.hookimpl(tryfirst=True)  # pytest-xdist reads the groups in this same hook
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Deselect tests, and group those that share a module's fixture, such as a cluster, on one worker.

    pytest-xdist starts with the largest groups, so the small ones keep all cores busy until the end.
    """
    cases_max = fast_tier.CASES_MAX if config.option.fast else None
    deferred = _outside_samples(items, cases_max) | set(filter(_is_slow, items))
    if config.option.rest:
        deselected = {item for item in items if item not in deferred and not _is_property_test(item)}
    else:
        deselected = deferred if _is_quick(config) else set()
    if config.option.fast:
        deselected |= {item for item in items if not fast_tier.includes(item)}
    if config.option.sample_long:
        long = [item for item in items if item.get_closest_marker("long")]
        deselected |= set(long) - set(long[::LONG_STEP])
    config.hook.pytest_deselected(items=list(deselected))
    items[:] = [item for item in items if item not in deselected]
    compiled = is_compiled()
    for item in items:
        if _uses_module_fixture(item):
            item.add_marker(pytest.mark.xdist_group(item.nodeid.partition("::")[0]))
        if compiled and item.get_closest_marker("patches"):
            item.add_marker(pytest.mark.skip(reason="patches the product, which is compiled here"))
        if not compiled and item.get_closest_marker("both_builds"):
            item.add_marker(pytest.mark.patches)  # CI selects the tests for pure Python by this marker


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """Let a test and its fixtures simulate without the oracle, if CI also runs the test with it.

    The variable is set for every test, because a script that an earlier test ran in this process may have changed it.
    """
    with pytest.MonkeyPatch.context() as patch:
        for name, value in ORACLE_IS_OPTIONAL.items():
            patch.setenv(name, value if item.get_closest_marker("both_builds") else "required")
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Suspend garbage collection, which would take more than a quarter of the time to import the tests."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.enable()


def pytest_collection_finish() -> None:
    """Exempt the modules and test items from garbage collection, which would otherwise cause long pauses in tests."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(20_000)  # as in a node


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None]:
    """Fail a test that passed without running its schedule: a `catch` matched no message, or a mark was not reached."""
    try:
        with marks.counting() as reached:
            yield
    finally:
        schedules = sys.modules.get("support.fixed_schedules")
        unmatched = schedules.unmatched_catches() if schedules else []
    if unmatched:
        pytest.fail(f"no message matched the catch at {', '.join(unmatched)}", pytrace=False)
    missed = [name for marker in item.iter_markers("reaches") for name in marker.args if name not in reached]
    if missed:
        pytest.fail(f"the test did not reach the coverage marks {', '.join(missed)}", pytrace=False)


def _is_slow(item: pytest.Item) -> bool:
    return any(map(item.get_closest_marker, SLOW_MARKERS))


def _is_property_test(item: pytest.Item) -> bool:
    """Return whether Hypothesis runs the test, in which case `--rest` repeats it with more examples."""
    function = getattr(item, "obj", None)
    is_state_machine = hasattr(getattr(item, "cls", None), "settings")
    return is_hypothesis_test(function) or is_state_machine


def _uses_module_fixture(item: pytest.Item) -> bool:
    fixtures = item._fixtureinfo.name2fixturedefs.values() if isinstance(item, pytest.Function) else ()
    return any(definitions[-1].scope == "module" for definitions in fixtures)


def _outside_samples(items: list[pytest.Item], cases_max: int | None) -> set[pytest.Item]:
    """Return the cases of each `sampled` series that are not in its evenly spread sample of at most `cases_max`."""
    series: dict[tuple[str, int], list[pytest.Item]] = defaultdict(list)
    for item in items:
        marker = item.get_closest_marker("sampled")
        if marker is not None:
            size = min(marker.args[0], cases_max or marker.args[0])
            series[item.nodeid.partition("[")[0], size].append(item)
    return {
        item
        for (_, size), cases in series.items()
        for at, item in enumerate(cases)
        if at * size // len(cases) == (at - 1) * size // len(cases)
    }
