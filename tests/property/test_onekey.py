"""R84-R87: on any schedule, what is shown is what its operations mean; and each planted mistake is found."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from property.onekey import Schedule, Wrong

from scripts.harness.simulator.mutants import crdt


def run(seeds: range) -> None:
    for seed in seeds:
        Schedule(seed).run()


@pytest.mark.sampled(2)
@pytest.mark.parametrize("first", range(0, 2000, 200))
def test_whatever_is_shown_is_what_its_operations_mean(first: int) -> None:
    run(range(first, first + 200))


@pytest.mark.patches
@pytest.mark.parametrize(
    "plant",
    [
        crdt.actors_outlive_crashes,
        crdt.the_register_has_one_name,
        crdt.overlays_replace_each_other,
        crdt.commits_drop_what_merges,
        crdt.only_the_latest_is_folded,
        crdt.joins_keep_what_was_removed,
        crdt.a_removal_is_no_operation,
    ],
)
def test_a_planted_mistake_is_found(
    plant: Callable[[pytest.MonkeyPatch], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    plant(monkeypatch)
    with pytest.raises(Wrong):
        run(range(1000))
