"""R84-R87: in every schedule a CRDT's visible value matches its operations, and the check catches each mutant."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from property.onekey import Schedule, Violation

from scripts.harness.simulator.mutants import crdt


def run(seeds: range) -> None:
    for seed in seeds:
        Schedule(seed).run()


@pytest.mark.sampled(2)
@pytest.mark.parametrize("first", range(0, 2000, 200))
@pytest.mark.slow
def test_every_visible_value_matches_its_operations(first: int) -> None:
    run(range(first, first + 200))


@pytest.mark.patches
@pytest.mark.parametrize(
    "mutant",
    [
        crdt.actor_id_is_reused_after_crash,
        crdt.register_actor_id_is_constant,
        crdt.crdt_overlays_replace_instead_of_merge,
        crdt.commit_drops_crdt_overlay,
        crdt.only_latest_crdt_overlay_is_folded,
        crdt.merge_keeps_removed_elements,
        crdt.removal_does_not_advance_version_vector,
    ],
)
def test_each_mutant_is_caught(mutant: Callable[[pytest.MonkeyPatch], None], monkeypatch: pytest.MonkeyPatch) -> None:
    mutant(monkeypatch)
    with pytest.raises(Violation):
        run(range(1000))
