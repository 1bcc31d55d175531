"""The hedging delay and budget (R104), and outlier ejection (R105)."""

from __future__ import annotations

from kvclient.net.connections import hedging
from kvclient.net.connections.hedging import READ, WRITE, Hedging, Latency, Outlier


def latencies(*seconds: float) -> list[Latency]:
    made = [Latency() for _ in seconds]
    for latency, each in zip(made, seconds, strict=True):
        for _ in range(hedging.SAMPLES_MIN):
            latency.note(each)
    return made


def ejected() -> Outlier:
    outlier = Outlier()
    for second in range(hedging.STRIKES_MAX):
        assert not outlier.is_ejected
        outlier.strike(second, may_eject=True)
    return outlier


def test_one_slow_node_does_not_raise_the_delay_but_a_slow_majority_does() -> None:
    policy = Hedging()
    policy.adapt(latencies(0.001, 0.001, 2.0), latencies(0.001, 0.25, 0.25), latencies(0.001, 0.001, 0.001))
    assert (policy.delays_s[READ], policy.delays_s[WRITE]) == (hedging.DELAY_S_MIN, 0.5)


def test_the_budget_allows_a_burst_and_then_a_few_percent() -> None:
    policy = Hedging()
    assert sum(policy.spend() for _ in range(1000)) == hedging.BUDGET_MAX
    policy.requests += 1001
    assert sum(policy.spend() for _ in range(1000)) == 30


def test_one_pause_or_occasional_strikes_do_not_eject_a_node() -> None:
    outlier = Outlier()
    for _ in range(100):
        outlier.strike(0.0, may_eject=True)
    for second in range(1, 100):
        outlier.requests += hedging.FORGIVE_REQUESTS
        outlier.tick()
        outlier.strike(second, may_eject=True)
    assert not outlier.is_ejected


def test_an_ejected_node_returns_only_after_timely_probes_and_stays_away_longer_the_next_time() -> None:
    def ticks_until_readmitted() -> int:
        ticks = 0
        while outlier.is_ejected:
            outlier.note_probe(is_timely=True)
            outlier.tick()
            ticks += 1
        return ticks

    outlier = ejected()
    for tick in range(100):
        outlier.note_probe(is_timely=tick % hedging.PROBES_MIN != 3)
        outlier.tick()
    assert outlier.is_ejected
    assert ticks_until_readmitted() == hedging.PROBES_MIN
    for second in range(hedging.STRIKES_MAX):
        outlier.strike(100 + second, may_eject=True)
    assert ticks_until_readmitted() == 2 * hedging.EJECTION_TICKS_MIN
