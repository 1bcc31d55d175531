"""The plan of a chaos run depends only on the seed, and never pairs conflicting nemeses."""

from __future__ import annotations

import pytest

from scripts.harness.chaos import schedule
from scripts.harness.chaos.nemeses.registry import NEMESES


def names(plan: schedule.Plan) -> list[tuple[str, ...]]:
    return [tuple(nemesis.name for nemesis in window) for window in plan.windows]


def test_plan_is_determined_by_the_seed() -> None:
    assert names(schedule.make(600, 1)) == names(schedule.make(600, 1))
    assert names(schedule.make(600, 1)) != names(schedule.make(600, 2))


@pytest.mark.parametrize("seconds", [28, 60, 600, 3600])
def test_plan_lasts_about_the_requested_time(seconds: float) -> None:
    plan = schedule.make(seconds, 1)
    assert seconds - plan.window_s - plan.recovery_s <= plan.seconds <= seconds


def test_long_run_has_every_short_fault_alone_and_then_pairs() -> None:
    windows = names(schedule.make(600, 3))
    alone = {(name,) for name, nemesis in NEMESES.items() if not nemesis.is_long}
    assert {"absence", "move-all", "replace-all"}.isdisjoint(name for (name,) in alone)
    assert set(windows[: len(alone)]) == alone
    assert all(len(window) == 2 for window in windows[len(alone) :])
    assert windows[len(alone) :]
    assert ("kill-one", "partition") in names(schedule.make(700, 3))
    assert all(set(window) in map(set, schedule.PRIORITY_PAIRS) for window in windows[len(alone) :])


def test_paired_nemeses_use_different_resources() -> None:
    for window in schedule.make(3600, 4).windows:
        resources = [resource for nemesis in window for resource in nemesis.resources]
        assert len(resources) == len(set(resources))


def test_only_the_requested_faults_are_used() -> None:
    used = {name for window in names(schedule.make(600, 5, ("pause", "partition"))) for name in window}
    assert used == {"pause", "partition"}


def test_long_fault_runs_when_requested() -> None:
    assert names(schedule.make(20, 5, ("absence",))) == [("absence",)]


def test_faults_joined_with_plus_run_together() -> None:
    assert set(names(schedule.make(60, 6, ("pause+partition",)))) == {("pause", "partition")}


@pytest.mark.parametrize(
    ("fault", "message"),
    [("plague", 'unknown fault "plague"; choose from: kill-one'), ("pause+restart", "both inject process faults")],
)
def test_unknown_and_conflicting_faults_are_rejected(fault: str, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        schedule.make(60, 7, (fault,))
