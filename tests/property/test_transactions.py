"""R53-R55: on any schedule a transaction is whole or not there; and each planted mistake is found."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from property.transactions import Walk, Wrong

from kvnode.core.model import dedup
from scripts.harness.simulator.mutants import transactions


def run(seeds: range) -> None:
    for seed in seeds:
        Walk(seed).run()


@pytest.mark.sampled(3)
@pytest.mark.parametrize("first", range(0, 4000, 400))
def test_a_transaction_is_whole_or_not_there_and_its_client_knows_which(first: int) -> None:
    run(range(first, first + 400))


@pytest.mark.patches
def test_so_it_is_where_windows_are_always_full(monkeypatch: pytest.MonkeyPatch) -> None:
    """R24: what makes room for others was forgotten, and is not run again."""
    monkeypatch.setattr(dedup, "ENTRIES_MAX", 3)
    run(range(500))


@pytest.mark.patches
@pytest.mark.parametrize(
    "plant",
    [
        transactions.runs_are_not_raised,
        transactions.asking_leaves_no_fence,
        transactions.a_refusal_ends_every_run,
        transactions.what_is_finished_leaves_no_trace,
        transactions.debts_end_with_their_windows,
        transactions.a_decision_owes_nothing,
        transactions.most_are_ready,
        transactions.refusals_are_told_at_once,
        transactions.restarts_count_like_attempts,
        transactions.what_is_forgotten_was_refused,
        transactions.writes_go_over_intents,
        transactions.entries_are_folded_under_intents,
        transactions.what_is_only_checked_is_not_held,
    ],
)
def test_a_planted_mistake_is_found(
    plant: Callable[[pytest.MonkeyPatch], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    plant(monkeypatch)
    with pytest.raises(Wrong):
        run(range(2000))
