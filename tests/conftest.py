"""Which tests run: a sample of the long series and of the examples of property tests, unless all are asked for; none
that patches the product where it is compiled.  Property tests give the same verdict in every run."""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Generator

import pytest
from hypothesis import settings

from kvnode import is_compiled

settings.register_profile("ci", derandomize=True, deadline=None, database=None)
"""Examples are derived from the test, not from the time."""
settings.register_profile("sample", settings.get_profile("ci"), max_examples=25)
settings.register_profile("explore", deadline=None, max_examples=5000)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--all", action="store_true", help="run every case of the long series, not a sample of each")


def _is_sample(config: pytest.Config) -> bool:
    return not config.option.all and not any("::" in argument for argument in config.args)


def pytest_configure(config: pytest.Config) -> None:
    """Choose how many examples a property test has that does not say so itself."""
    settings.load_profile(os.environ.get("HYPOTHESIS_PROFILE", "sample" if _is_sample(config) else "ci"))


@pytest.hookimpl(wrapper=True)
def pytest_xdist_auto_num_workers() -> Generator[None, int, int]:
    """Take one worker more than there are cores: tests of real processes wait for a third of their time."""
    return (yield) + 1


@pytest.hookimpl(tryfirst=True)  # pytest-xdist reads the groups in this same hook
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Choose, and keep together the tests of a module that share a fixture, such as a cluster.  pytest-xdist begins
    with the largest groups, so what is small comes last and keeps all cores busy to the end."""
    if _is_sample(config):
        left_out = _beyond_samples(items)
        config.hook.pytest_deselected(items=left_out)
        items[:] = [item for item in items if item not in set(left_out)]
    for item in items:
        if _shares_with_its_module(item):
            item.add_marker(pytest.mark.xdist_group(item.nodeid.partition("::")[0]))
        if is_compiled() and item.get_closest_marker("patches"):
            item.add_marker(pytest.mark.skip(reason="replaces parts of the product, which is compiled here"))


def _shares_with_its_module(item: pytest.Item) -> bool:
    fixtures = item._fixtureinfo.name2fixturedefs.values() if isinstance(item, pytest.Function) else ()
    return any(definitions[-1].scope == "module" for definitions in fixtures)


def _beyond_samples(items: list[pytest.Item]) -> list[pytest.Item]:
    """Return what is left out of each series that is marked `sampled`: the sample is spread evenly over it."""
    series: dict[tuple[str, int], list[pytest.Item]] = defaultdict(list)
    for item in items:
        marker = item.get_closest_marker("sampled")
        if marker is not None:
            series[item.nodeid.partition("[")[0], marker.args[0]].append(item)
    return [
        item
        for (_, size), cases in series.items()
        for at, item in enumerate(cases)
        if at * size // len(cases) == (at - 1) * size // len(cases)
    ]
