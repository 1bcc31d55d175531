"""The plan of a chaos run: the seed alone decides it, and no two nemeses undo each other's work."""

from __future__ import annotations

import pytest

from scripts.harness.chaos import schedule
from scripts.harness.chaos.nemeses.registry import NEMESES


def names(plan: schedule.Plan) -> list[tuple[str, ...]]:
    return [tuple(nemesis.name for nemesis in window) for window in plan.windows]


def test_the_same_seed_makes_the_same_plan_and_another_one_another() -> None:
    assert names(schedule.make(600, 1)) == names(schedule.make(600, 1))
    assert names(schedule.make(600, 1)) != names(schedule.make(600, 2))


@pytest.mark.parametrize("seconds", [28, 60, 600, 3600])
def test_a_run_takes_about_as_long_as_was_asked_for(seconds: float) -> None:
    plan = schedule.make(seconds, 1)
    assert seconds - plan.window_s - plan.mend_s <= plan.seconds <= seconds


def test_a_long_run_has_every_fault_alone_and_then_pairs_but_for_those_that_outlast_a_window() -> None:
    windows = names(schedule.make(600, 3))
    alone = {(name,) for name, nemesis in NEMESES.items() if not nemesis.is_long}
    assert {"absence", "move-all", "replace-all"}.isdisjoint(name for (name,) in alone)
    assert set(windows[: len(alone)]) == alone
    assert all(len(window) == 2 for window in windows[len(alone) :])
    assert windows[len(alone) :]
    assert ("kill-one", "partition") in names(schedule.make(700, 3))
    assert all(set(window) in map(set, schedule.FAMOUS_PAIRS) for window in windows[len(alone) :])


def test_nemeses_of_a_pair_use_different_means() -> None:
    for window in schedule.make(3600, 4).windows:
        means = [mean for nemesis in window for mean in nemesis.means]
        assert len(means) == len(set(means))


def test_only_the_faults_that_were_asked_for_are_used() -> None:
    used = {name for window in names(schedule.make(600, 5, ("pause", "partition"))) for name in window}
    assert used == {"pause", "partition"}


def test_a_fault_that_outlasts_a_window_runs_if_it_is_asked_for() -> None:
    assert names(schedule.make(20, 5, ("absence",))) == [("absence",)]


def test_faults_that_are_joined_run_together() -> None:
    assert set(names(schedule.make(60, 6, ("pause+partition",)))) == {("pause", "partition")}


@pytest.mark.parametrize(
    ("fault", "said"), [("plague", 'no fault "plague"; there are kill-one'), ("pause+restart", "both need the process")]
)
def test_faults_that_cannot_be_are_refused(fault: str, said: str) -> None:
    with pytest.raises(ValueError, match=said):
        schedule.make(60, 7, (fault,))
