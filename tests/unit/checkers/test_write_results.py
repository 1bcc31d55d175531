"""The counts that `simulate.py --json` prints as `write_results`."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvnode.testing.checker.operation import Operation
from scripts.harness.promise_workload import count_write_results

FIRST = Operation(0, 0, "write", "k", 1, call_ns=10, return_ns=20, status="ok")
SECOND = replace(FIRST, index=1, value=2, call_ns=30, return_ns=40)


@pytest.mark.parametrize(
    ("writes", "final", "results"),
    [
        ([FIRST, SECOND], 2, ["replaced by a later write", "survived"]),
        ([FIRST, SECOND.as_unknown()], 2, ["replaced by a later write"]),
        ([FIRST, replace(SECOND, call_ns=15)], 1, ["survived", "lost to an overlapping write"]),
        ([FIRST, SECOND], 1, ["survived", "lost or removed otherwise"]),
        ([replace(FIRST, ttl_ms=1)], None, ["expired"]),
    ],
)
def test_each_acknowledged_write_has_one_result(writes, final, results) -> None:
    read = Operation(2, 0, "read", "k", call_ns=50, return_ns=60, status="ok", saw=final, is_final=True)
    assert list(count_write_results([*writes, read]).elements()) == results
