"""Detecting when a membership change has taken effect and when it is complete."""

from __future__ import annotations

from typing import Any

import pytest

from scripts.harness.chaos import membership
from scripts.harness.chaos.membership import Change

STATES = {"n1": "serving", "n2": "leaving", "n3": "dead", "n4": "joining"}


def ring(epoch: int = 5, nodes: dict[str, str] | None = None, **more: Any) -> dict[str, Any]:
    """Return a ring status like that of `kvnode ring --json`. `nodes` maps node names to ids."""
    entries = {"n1": "a1", "n2": "a2"} if nodes is None else nodes
    return {
        "epoch": epoch,
        "is_joint": False,
        "what": "n4 joins",
        "nodes": [
            {"name": name, "id": node_id, "address": f"{name}:1", "state": STATES[name]}
            for name, node_id in entries.items()
        ],
        "progress": {name: {"epoch": epoch} for name in entries},
        "waits_for": [],
        **more,
    }


@pytest.mark.parametrize(
    ("change", "nodes", "has_happened"),
    [
        (Change("join", "n4", new_id="a4"), {"n1": "a1", "n4": "a4"}, True),
        (Change("join", "n4", new_id="a4"), {"n1": "a1"}, False),
        (Change("join", "n4", new_id="a4"), {"n1": "a1", "n4": "b4"}, False),
        (Change("replace", "n2", new_id="b2"), {"n1": "a1", "n2": "a2"}, False),
        (Change("replace", "n2", new_id="b2"), {"n1": "a1", "n2": "b2"}, True),
        (Change("leave", "n2"), {"n1": "a1", "n2": "a2"}, False),
        (Change("leave", "n2"), {"n1": "a1"}, True),
    ],
)
def test_change_has_happened_when_the_ring_has_the_new_id_or_lacks_the_old_node(
    change: Change, nodes: dict[str, str], has_happened: bool
) -> None:
    """A replacement node can keep the old name, so it is identified by its id."""
    assert change.has_happened(ring(nodes=nodes)) == has_happened


def test_change_is_complete_when_all_nodes_use_the_new_ring_and_have_cleaned_up() -> None:
    assert membership.unsettled(ring()) == []
    assert membership.unsettled(None) == ["no node reported its ring"]
    assert membership.unsettled(ring(is_joint=True)) == ["ring 5 is still joint: n4 joins"]
    assert membership.unsettled(ring(waits_for=["n2 is dropping moved data"])) == ["n2 is dropping moved data"]
    behind = ring(progress={"n1": {"epoch": 5}, "n2": {"epoch": 4}})
    assert membership.unsettled(behind) == ["n2 still uses ring 4 instead of 5"]


def test_ring_with_the_highest_epoch_is_used() -> None:
    """Nodes with an older ring may be partitioned."""
    assert membership.latest([ring(4), None, ring(6), ring(5)]) == ring(6)
    assert membership.latest([None]) is None


def test_members_include_joining_and_leaving_nodes_but_not_dead_ones() -> None:
    entries = ring(nodes=dict.fromkeys(STATES, ""))
    assert membership.members(entries) == {"n1": "n1:1", "n2": "n2:1", "n4": "n4:1"}


def test_joining_node_gets_the_first_free_name() -> None:
    assert membership.free_name(["n1", "n2", "n4"]) == "n3"
    assert membership.free_name(["n2"]) == "n1"
