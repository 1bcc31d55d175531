"""R53-R55: in every schedule a transaction is atomic, and the check catches each mutant."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from property.transactions import Schedule, Violation

from kvnode.core.model import dedup
from scripts.harness.simulator.mutants import transactions

pytestmark = pytest.mark.slow


def run(seeds: range, *, reorders: bool = False) -> None:
    for seed in seeds:
        Schedule(seed, reorders=reorders).run()


@pytest.mark.parametrize("first", range(0, 4000, 400))
def test_transactions_are_atomic_and_their_outcomes_are_reported_correctly(first: int) -> None:
    run(range(first, first + 400))


@pytest.mark.patches
def test_transactions_are_atomic_when_dedup_tables_are_always_full(monkeypatch: pytest.MonkeyPatch) -> None:
    """R24: an operation whose outcome was evicted is not run again."""
    monkeypatch.setattr(dedup, "ENTRIES_MAX", 3)
    run(range(500))


@pytest.mark.patches
@pytest.mark.parametrize(
    "mutant",
    [
        transactions.intent_keeps_old_run_number,
        transactions.status_check_leaves_no_fence,
        transactions.abort_rolls_back_every_run,
        transactions.secondary_does_not_record_outcome,
        transactions.commit_record_expires_with_dedup_entry,
        transactions.commit_record_is_not_kept,
        transactions.commit_after_first_prewrite,
        transactions.abort_is_reported_without_fence,
        transactions.restarted_run_outranks_next_attempt,
        transactions.forgotten_outcome_is_reported_as_abort,
        transactions.writes_ignore_intents,
        transactions.overlay_is_folded_under_intent,
        transactions.check_only_key_is_not_locked,
    ],
)
def test_each_mutant_is_caught(mutant: Callable[[pytest.MonkeyPatch], None], monkeypatch: pytest.MonkeyPatch) -> None:
    mutant(monkeypatch)
    with pytest.raises(Violation):
        run(range(2000))


def test_a_transaction_is_atomic_in_whatever_order_its_retries_list_the_keys() -> None:
    run(range(500), reorders=True)


@pytest.mark.patches
@pytest.mark.parametrize(
    "mutant", [transactions.prewrite_takes_any_outcome_for_a_commit, transactions.secondary_decides_the_transaction]
)
def test_reordered_retries_catch_each_mutant(
    mutant: Callable[[pytest.MonkeyPatch], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    mutant(monkeypatch)
    with pytest.raises(Violation):
        run(range(2000), reorders=True)
