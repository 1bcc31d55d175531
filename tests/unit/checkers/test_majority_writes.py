"""How the harnesses record the puts and deletes of a store with `w = "majority"` (R256), and what then must hold."""

import pytest

from kvnode.testing.checker.guarantees import first_violation
from kvnode.testing.checker.operation import Operation
from kvnode.testing.checker.rules import Setup
from scripts.harness.majority_writes import in_majority_store


@pytest.mark.parametrize(
    ("mode", "w", "replicas", "recorded"),
    [
        ("eventual", None, 3, ("strong", 2)),
        ("eventual", 3, 3, ("strong", 3)),
        ("quorum", 1, 3, ("strong", 2)),
        ("eventual", None, 1, ("strong", None)),
        ("eventual", 1, 1, ("eventual", 1)),
        ("eventual", 0, 3, ("eventual", 0)),
        ("eventual", 2, 4, ("eventual", 2)),
        ("strong", None, 3, ("strong", None)),
    ],
)
def test_a_write_is_recorded_as_strong_if_it_waits_for_a_majority(mode, w, replicas, recorded) -> None:
    assert in_majority_store(mode, w, replicas) == recorded


@pytest.mark.parametrize(
    ("setup", "w", "broken"),
    [(Setup(), 2, None), (Setup(q1=1, q2=3), 2, None), (Setup(), 3, "overlap"), (Setup(replicas=2), 2, "overlap")],
)
def test_a_read_of_one_replica_must_follow_a_strong_put_only_if_its_w_is_n(setup, w, broken) -> None:
    put = Operation(0, 0, "write", "a", 1, call_ns=0, return_ns=1, status="ok", copies=w)
    get = Operation(1, 1, "read", "a", mode="eventual", call_ns=2, return_ns=3, status="ok", copies=1)
    finding = first_violation([put, get], setup)
    assert (finding and finding.checker) == broken
