"""A burst of deletes postpones the purge, but only for a limited time."""

from __future__ import annotations

from kvnode.server.repair.delete_bursts import DELETES_MIN, PAUSE_S_MAX, DeleteBursts


def postponed_seconds(rates: list[int]) -> list[int]:
    bursts, seconds = DeleteBursts(0), []
    for second, rate in enumerate(rates):
        bursts.deletes += rate
        if bursts.should_pause(second):
            seconds.append(second)
    return seconds


def test_only_a_high_rate_postpones_the_purge() -> None:
    assert postponed_seconds([DELETES_MIN - 1] * 3 + [DELETES_MIN] * 2 + [0, DELETES_MIN]) == [3, 4, 6]


def test_a_steady_rate_does_not_postpone_it_forever() -> None:
    assert postponed_seconds([DELETES_MIN] * 200) == list(range(int(PAUSE_S_MAX)))


def test_bursts_with_short_breaks_do_not_starve_it() -> None:
    rates = ([DELETES_MIN] * 50 + [0] * 4) * 40
    assert len(postponed_seconds(rates)) <= PAUSE_S_MAX + len(rates) / 5


def test_a_quiet_period_restores_the_allowance() -> None:
    assert len(postponed_seconds(([DELETES_MIN] * 100 + [0] * 300) * 2)) == 2 * PAUSE_S_MAX
