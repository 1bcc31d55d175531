"""The definition of an outage while one of three nodes is isolated."""

from __future__ import annotations

import pytest

from scripts.harness.chaos.perseus import KINDS, OUTAGE_S, Measurement, Success

NODES = ["n1", "n2", "n3"]


def measured(silent: tuple[str, str] | None = None) -> Measurement:
    """Return a measurement with ten successes per second for every node and operation kind.

    The (node, kind) pair `silent` has no successes while n1 is isolated.
    """
    successes = [
        Success(tenth / 10, node, kind)
        for tenth in range(160)
        for node in NODES
        for kind in KINDS
        if (node, kind) != silent or not 40 <= tenth < 120
    ]
    return Measurement(NODES, "n1", 4.0, 12.0, 16.0, successes)


def test_no_outage_if_all_operations_continue() -> None:
    assert measured().longest_s() < OUTAGE_S


@pytest.mark.parametrize("kind", KINDS)
def test_one_stalled_operation_kind_on_one_node_is_an_outage(kind: str) -> None:
    assert measured(("n2", kind)).longest_s() == pytest.approx(8.0, abs=0.2)
    assert measured(("n2", kind)).outage_s(4.0, 12.0) < OUTAGE_S


def test_stall_on_the_isolated_node_is_not_an_outage() -> None:
    assert measured(("n1", "write")).longest_s() < OUTAGE_S
