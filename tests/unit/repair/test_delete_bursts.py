"""A burst of deletes postpones the purge, but only for a limited time."""

from __future__ import annotations

from kvnode.repair.delete_bursts import BURST_S_MAX, DELETES_MIN, DeleteBursts


def postponed_seconds(rates: list[int]) -> list[int]:
    bursts, seconds = DeleteBursts(), []
    for second, rate in enumerate(rates):
        bursts.deletes += rate
        if bursts.is_in_burst(second):
            seconds.append(second)
    return seconds


def test_only_a_high_rate_postpones_the_purge() -> None:
    assert postponed_seconds([DELETES_MIN - 1] * 3 + [DELETES_MIN] * 2 + [0, DELETES_MIN]) == [3, 4, 6]


def test_a_steady_rate_does_not_postpone_it_forever() -> None:
    assert postponed_seconds([DELETES_MIN] * 200) == list(range(int(BURST_S_MAX)))
