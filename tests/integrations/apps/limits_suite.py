"""Replaces the `conftest.py` of the tests of `limits`, and runs them on KVNODE_URL instead of their own storages."""

import sys
from types import SimpleNamespace

import pytest

from kvclient.integrations.limits import AsyncKvnodeStorage, KvnodeStorage

sys.modules["pytest_lazy_fixtures"] = SimpleNamespace(lf=lambda name: None)  # for the servers of other storages


@pytest.hookimpl(tryfirst=True)
def pytest_generate_tests(metafunc):
    """Replace the list of storages, in the test's own marks or in those of its class."""
    is_async = "aio" in metafunc.module.__name__ or "Async" in str(metafunc.cls)
    values = {
        "uri": "async+kvnode://" if is_async else "kvnode://",
        "args": {},
        "expected_instance": AsyncKvnodeStorage if is_async else KvnodeStorage,
        "fixture": None,
    }
    for node, mark in list(metafunc.definition.iter_markers_with_node("parametrize")):
        if "fixture" in mark.args[0] and metafunc.cls.__name__ != "TestBaseStorage":
            case = pytest.param(*(values[name.strip()] for name in mark.args[0].split(",")), id="kvnode")
            node.own_markers[node.own_markers.index(mark)] = pytest.mark.parametrize(mark.args[0], [case]).mark


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items):
    items[:] = [item for item in items if "kvnode" in item.name]


@pytest.fixture(autouse=True)
def empty_storage():
    KvnodeStorage().reset()


class SteppedClock:
    """Replaces the module `time` with a clock that advances only when a test sleeps."""

    def __init__(self):
        self.now_s = 1_800_000_000.25  # just after the start of an hour

    def time(self):
        return self.now_s

    def sleep(self, seconds):
        self.now_s += seconds

    async def async_sleep(self, seconds):
        self.sleep(seconds)


@pytest.fixture(autouse=True)
def simulated_time(request, monkeypatch):
    """Run the tests of moving and sliding windows on simulated time, because some allow only 10 ms for a call.

    These strategies decide by the client's clock. Their keys' TTLs are overridden here, and checked in test_limits.py.
    """
    if not (request.cls and request.cls.__name__.endswith(("MovingWindow", "SlidingWindow"))):
        return
    clock = SteppedClock()
    for module in (request.module.__name__, "tests.utils", "limits.strategies", "limits.aio.strategies"):
        monkeypatch.setattr(f"{module}.time", clock)
    monkeypatch.setattr("tests.utils.asyncio", SimpleNamespace(sleep=clock.async_sleep))
    monkeypatch.setattr("kvclient.runtime.unix_s", clock.time)
    monkeypatch.setattr("kvclient.integrations.limits.to_ttl", lambda seconds: 3600)  # the nodes keep real time
