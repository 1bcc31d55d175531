"""Formatting of rings, planned changes and progress."""

from __future__ import annotations

from typing import Any

import pytest

from kvnode.server import messages as m
from kvnode.tools.cli import change_runner, ring
from kvnode.tools.cli.change_runner import ChangeRequest
from kvnode.tools.cli.status_report import new_candidates, with_role


def node(name: str, state: str = "serving", *, stays: bool = True) -> dict[str, Any]:
    return {
        "name": name, "id": f"id of {name} {state}", "state": state, "address": f"{name}:7401", "zone": "a",
        "weight": 1.0, "stays": stays, "owns": [4, 2] if stays else [0, 0],
    }  # fmt: skip


def stats(*nodes: dict[str, Any], **more: Any) -> dict[str, Any]:
    made = {
        "epoch": 7, "is_joint": False, "what": "no change in progress", "partitions": 8, "nodes": list(nodes),
        "gets": {}, "progress": {}, "waits_for": [], "candidates": {},
    }  # fmt: skip
    return {**made, **more}


def test_a_ring_is_shown_as_a_heading_and_a_table() -> None:
    assert ring.format_ring(stats(node("n1"), node("n2"))).splitlines() == [
        "ring 7: 2 nodes, 8 partitions; no change in progress",
        "node  state    address  zone  weight  partitions  primary",
        "n1    serving  n1:7401  a          1           4        2",
        "n2    serving  n2:7401  a          1           4        2",
    ]


def test_a_ring_shows_what_blocks_a_change_and_which_nodes_wait_to_join() -> None:
    candidates = {"n2": {"address": "n2:7401"}, "n4": {"address": "n4:7401"}}
    joint = stats(
        node("n1"), node("n2", "dead", stays=False), node("n3", "joining"),
        is_joint=True, what="n3 replaces n2", waits_for=["n3 is not responding"], candidates=candidates,
    )  # fmt: skip
    head, *_, waits, empty, new = ring.format_ring(joint).splitlines()
    assert head == "ring 7: 2 nodes, 8 partitions; n3 replaces n2"
    assert waits == "waiting: n3 is not responding"
    assert empty == "n2 is running with a new data directory: rebuild it with `kvnode replace n2`"
    assert new == "n4 (n4:7401) is waiting to join: admit it with `kvnode join n4`"


def test_a_plan_shows_how_much_data_each_node_receives() -> None:
    held = {name: {"bytes": 4 << 20} for name in ("n1", "n2")}
    planned = stats(
        node("n1"), node("n2"), node("n3", "joining"), is_joint=True, what="n3 joins", gets={"n3": 4}, progress=held
    )
    before = stats(node("n1"), node("n2"))
    assert change_runner.plan_text(before, planned) == "ring 7: n3 joins; n3 receives 4 of 8 partitions, about 4.0 MiB"
    assert change_runner.plan_text(planned, before) == "ring 7: n1, n2 (reverts to the previous ring)"


def test_a_plan_does_not_count_a_node_that_is_down_as_empty() -> None:
    before = stats(node("n1"), node("n2"), node("n3", "down"))
    held = {name: {"bytes": 4 << 20} for name in ("n1", "n2")}
    nodes = node("n1"), node("n2"), node("n3", "dead", stays=False), node("n3", "joining")
    planned = stats(*nodes, is_joint=True, what="n3 is replaced", gets={"n3": 4}, progress=held)
    assert change_runner.plan_text(before, planned).endswith("n3 receives 4 of 8 partitions, about 4.0 MiB")


@pytest.mark.parametrize(
    ("change", "done"),
    [
        (ChangeRequest("join", "n4"), "n4 has joined"),
        (ChangeRequest("leave", "n4"), "n4 has left"),
        (ChangeRequest("replace", "n4"), "n4 has replaced the old n4"),
        (ChangeRequest("replace", "n4", "n5"), "n5 has replaced n4"),
        (ChangeRequest("abort"), "the change was aborted"),
    ],
)
def test_each_change_has_a_completion_message(change: ChangeRequest, done: str) -> None:
    assert change.done == done


def test_a_dry_run_adds_its_flag_to_the_options_of_the_change() -> None:
    assert (
        ChangeRequest("leave", "n1", options=m.CHANGE_DEAD).message(m.CHANGE_DRY_RUN).options
        == m.CHANGE_DEAD | m.CHANGE_DRY_RUN
    )


def test_a_serving_node_is_shown_as_joining_or_leaving() -> None:
    roles = {"n1": "leaving", "n2": "serving", "n3": "joining"}
    assert with_role({"node": "n1", "state": "serving"}, roles)["state"] == "leaving"
    assert with_role({"node": "n3", "state": "down"}, roles)["state"] == "down"
    assert with_role({"node": "n9", "state": "serving"}, roles)["state"] == "serving"


def test_a_new_node_is_distinguished_from_a_member_with_a_new_disk() -> None:
    assert new_candidates(stats(node("n1"), node("n2"), candidates={"n4": {}, "n2": {}, "n3": {}})) == ["n3", "n4"]


def test_progress_shows_the_overall_percentage_and_the_first_blocker() -> None:
    progress = {"n1": {"have": 3, "wanted": 4}, "n2": {"have": 0, "wanted": 2}}
    moving = stats(progress=progress, waits_for=["n1 is not responding", "n2 has 0 of 2 partitions"])
    assert (change_runner.percent_done(moving), change_runner.reasons(moving)) == (
        50,
        "n1 is not responding, and 1 more",
    )
    assert (change_runner.percent_done(stats()), change_runner.reasons(stats())) == (
        0,
        "the next ring is being decided",
    )


@pytest.mark.parametrize(
    ("change", "state", "warns"),
    [
        (ChangeRequest("replace", "n2"), "dead", True),
        (ChangeRequest("replace", "n2", "n3"), "dead", True),
        (ChangeRequest("leave", "n2", options=m.CHANGE_DEAD), "dead", True),
        (ChangeRequest("replace", "n2", "n3"), "leaving", False),
        (ChangeRequest("leave", "n2"), "leaving", False),
    ],
)
def test_giving_up_a_disk_warns_of_lost_writes(change: ChangeRequest, state: str, warns: bool) -> None:
    warning = change_runner.loss_warning(change, stats(node("n1"), node("n2", state, stays=False)))
    assert ("writes held only by the lost disk of n2 are gone" in warning) == warns
