"""`kvnode compact` succeeds only if every node has erased its deleted values (R95)."""

from __future__ import annotations

import json
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from kvclient.internal import Address
from kvclient.wire.client_messages import COMPACT_ALL
from kvnode.tools.admin import probe
from kvnode.tools.cli import compact as module

CLEAN = {"leftover": "", "leftover_in_rows": "", "engine": "rocksdb"}


@pytest.mark.parametrize(
    ("fields", "not_compared", "members", "problem"),
    [
        (CLEAN, [], ["n1", "n1"], None),
        (CLEAN, ["n2"], ["n1", "n1"], "the repair failed"),
        (CLEAN | {"leftover": "a backup runs"}, [], ["n1", "n1"], "may still hold deleted values: a backup runs"),
        (CLEAN | {"leftover_in_rows": "no majority"}, [], ["n1", "n1"], "may still hold deleted values: no majority"),
        (CLEAN, [], [None, "n1 n2"], "not every node may have been covered"),
        (CLEAN, [], ["n1", "n1 n2"], "not every node may have been covered"),
        (CLEAN, [], [None, None], "not every node may have been covered"),
    ],
)
def test_the_files_are_compacted_and_each_gap_gives_exit_code_1(monkeypatch, fields, not_compared, members, problem):
    """`members` has the cluster's nodes at the start and at the end, or None if no node lists them in time."""
    requests = []
    answers = iter(members)

    async def compact(host, port, cluster, begin):
        requests.append(begin)
        runs = len(requests) - requests.index(COMPACT_ALL) - 1 if COMPACT_ALL in requests else 0
        is_running = begin == COMPACT_ALL
        return {"running": is_running, "done": 0, "runs": runs, "problem": "", "bytes": 1, "live_bytes": 1, **fields}

    async def repair(*_):
        return {"running": False, "failed": not_compared}

    async def table(*_):
        if (answer := next(answers)) is None:
            raise probe.ProbeError("timed out")
        names = tuple(answer.split())
        return SimpleNamespace(names=names, addresses=[Address("127.0.0.1", 1)] * len(names))

    for replacement in (compact, repair, table):
        monkeypatch.setattr(probe, replacement.__name__, replacement)
    monkeypatch.setattr(module, "POLL_S", 0)
    done = CliRunner().invoke(module.compact, ["--address", "127.0.0.1:1", "--json"])
    report = json.loads(done.stdout)
    assert (done.exit_code, report["complete"], requests.count(COMPACT_ALL)) == (1 if problem else 0, not problem, 1)
    assert [problem in text for text in report["problems"]] == ([True] if problem else [])
