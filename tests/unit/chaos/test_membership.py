"""When a change of the set of nodes has happened, and when it is over."""

from __future__ import annotations

from typing import Any

import pytest

from scripts.harness.chaos import membership
from scripts.harness.chaos.membership import Change

STATES = {"n1": "serving", "n2": "leaving", "n3": "dead", "n4": "joining"}


def ring(epoch: int = 5, nodes: dict[str, str] | None = None, **more: Any) -> dict[str, Any]:
    """Return what `kvnode ring --json` shows: nodes by name, with their ids."""
    shown = {"n1": "a1", "n2": "a2"} if nodes is None else nodes
    return {
        "epoch": epoch,
        "is_joint": False,
        "what": "n4 joins",
        "nodes": [
            {"name": name, "id": node_id, "address": f"{name}:1", "state": STATES[name]}
            for name, node_id in shown.items()
        ],
        "progress": {name: {"epoch": epoch} for name in shown},
        "waits_for": [],
        **more,
    }


@pytest.mark.parametrize(
    ("change", "nodes", "has_happened"),
    [
        (Change("join", "n4", comes="a4"), {"n1": "a1", "n4": "a4"}, True),
        (Change("join", "n4", comes="a4"), {"n1": "a1"}, False),
        (Change("join", "n4", comes="a4"), {"n1": "a1", "n4": "b4"}, False),
        (Change("replace", "n2", comes="b2"), {"n1": "a1", "n2": "a2"}, False),
        (Change("replace", "n2", comes="b2"), {"n1": "a1", "n2": "b2"}, True),
        (Change("leave", "n2"), {"n1": "a1", "n2": "a2"}, False),
        (Change("leave", "n2"), {"n1": "a1"}, True),
    ],
)
def test_a_change_has_happened_when_the_ring_shows_who_came_and_not_who_left(
    change: Change, nodes: dict[str, str], has_happened: bool
) -> None:
    """A replaced node keeps its name: its id tells."""
    assert change.has_happened(ring(nodes=nodes)) == has_happened


def test_a_change_is_over_when_the_ring_is_not_joint_and_everybody_goes_by_it_and_has_let_go() -> None:
    assert membership.unsettled(ring()) == []
    assert membership.unsettled(None) == ["no node says which ring there is"]
    assert membership.unsettled(ring(is_joint=True)) == ["ring 5 is still joint: n4 joins"]
    assert membership.unsettled(ring(waits_for=["n2 lets go"])) == ["n2 lets go"]
    behind = ring(progress={"n1": {"epoch": 5}, "n2": {"epoch": 4}})
    assert membership.unsettled(behind) == ["n2 still goes by ring 4, not by 5"]


def test_who_has_the_latest_ring_is_believed() -> None:
    """Others may be cut off."""
    assert membership.latest([ring(4), None, ring(6), ring(5)]) == ring(6)
    assert membership.latest([None]) is None


def test_the_dead_are_no_nodes_any_more_and_whoever_comes_or_goes_is_one() -> None:
    shown = ring(nodes=dict.fromkeys(STATES, ""))
    assert membership.members(shown) == {"n1": "n1:1", "n2": "n2:1", "n4": "n4:1"}


def test_a_newcomer_gets_the_first_name_that_is_free() -> None:
    assert membership.free_name(["n1", "n2", "n4"]) == "n3"
    assert membership.free_name(["n2"]) == "n1"
