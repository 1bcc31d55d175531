"""`kvnode compact` succeeds only if every node has erased its deleted values (R95)."""

from __future__ import annotations

import json

import pytest
from click.testing import CliRunner

from kvnode.tools.admin import probe
from kvnode.tools.cli import compact as module


@pytest.mark.parametrize(
    ("fields", "not_compared", "problem"),
    [
        ({"leftover": ""}, [], None),
        ({"leftover": ""}, ["n2"], "the repair failed"),
        ({"leftover": "a backup is running"}, [], "may still hold deleted values: a backup is running"),
        ({}, [], "it runs release 0.12"),
    ],
)
def test_the_files_are_compacted_and_each_gap_gives_exit_code_1(monkeypatch, fields, not_compared, problem):
    requests = []

    async def compact(host, port, cluster, begin):
        requests.append(begin)
        runs = max(0, len(requests) - requests.index(1) - 1) if 1 in requests else 0
        return {"running": begin == 1, "done": 0, "runs": runs, "problem": "", "bytes": 1, "live_bytes": 1, **fields}

    async def repair(*_):
        return {"running": False, "failed": not_compared}

    async def table(*_):
        raise probe.ProbeError("the given node stands for the cluster")

    for replacement in (compact, repair, table):
        monkeypatch.setattr(probe, replacement.__name__, replacement)
    monkeypatch.setattr(module, "POLL_S", 0)
    done = CliRunner().invoke(module.compact, ["--address", "127.0.0.1:1", "--json"])
    report = json.loads(done.stdout)
    assert (done.exit_code, report["complete"], requests.count(1)) == (1 if problem else 0, not problem, 1)
    assert [problem in text for text in report["problems"]] == ([True] if problem else [])
