"""The short example programs reach their result although their calls fail."""

import runpy

import pytest
from support.real_clusters import ROOT

from kvclient.testing import Simulator
from kvnode.config import local

RUNS = 8
"""A line meets an error only from its second call on, and has an undisturbed call after each of its three errors."""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "result"),
    [
        ("transfer.py", "ada has 70\nbob has 130"),
        ("web_sessions.py", "and is logged out"),
        ("rate_limiter.py", "of 8 requests may pass"),
        ("semaphore.py", "6 exports ran"),
    ],
)
def test_an_example_handles_each_fault_of_its_calls(command, result, monkeypatch, capsys):
    monkeypatch.setattr("sys.argv", command.split())
    main = runpy.run_path(str(ROOT / "docs/examples" / command.split()[0]))["main"]

    async def scenario(sim):
        async with sim.chaos(kinds=["calls"]):
            for _ in range(RUNS):
                await main()

    Simulator(local(1))(scenario, seeds=1)
    assert capsys.readouterr().out.count(result) == RUNS
