"""How a sweep classifies a trace, and which options it refuses."""

from itertools import chain, count
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from kvnode.testing.injection.aimed.trace import Aim, Call, Delivery, Hit, SweepSite, Uncaught
from kvnode.tools.chaos.sweep import runner
from kvnode.tools.chaos.sweep.trials import aims_of
from kvnode.tools.chaos.sweep.verdict import Run, classify
from kvnode.tools.cli.chaos import chaos


def call(method, *, thread=1, process=7, at_s=20, **fields):
    return Call(at_s, SweepSite(f"shop.py:{method}", method), "key", process, (thread,), **fields)


def verdict(*later, kind="refusal", exit_code=1, process=7, earlier=(), quiet_s=1, is_quiet=True, is_suite=False):
    """Classify a program that locks, increments twice and checks, and whose first increment has met the fault."""
    hit = call("incr", process=process, at_s=0)
    baseline = Run(None, [call("lock"), hit, hit, call("get")], exit_code=0)
    events = [hit, Hit(hit), *earlier, Delivery(10, is_quiet), *later]
    return classify(Run(Aim(hit.site, kind, quiet_s=quiet_s), events, exit_code), baseline, is_suite=is_suite)


CASES = {
    "it gives up": (verdict(), "stopped"),
    "it deletes": (verdict(call("delete", is_delete=True)), "stopped"),
    "its handler writes": (verdict(call("put", is_cleanup=True)), "stopped"),
    "its handler retries": (verdict(call("incr", is_cleanup=True)), "failed"),
    "it goes on": (verdict(call("get")), "failed"),
    "a pool raises the error later": (verdict(call("incr"), Uncaught(is_injected=True)), "stopped"),
    "a daemon thread outlives it": (verdict(Uncaught(is_injected=True), call("get", thread=2)), "stopped"),
    "it swallows the error and asserts": (verdict(Uncaught(is_injected=False)), "failed"),
    "the parent of its dead child checks": (verdict(Uncaught(is_injected=True), call("get", process=8)), "failed"),
    "the child's replacement spins": (
        verdict(call("lock", process=8), call("lock", process=8, at_s=50), kind="crash", exit_code=None),
        "failed",
    ),
    "it hangs": (verdict(exit_code=None), "failed"),
    "it hangs with its child": (verdict(kind="crash", exit_code=None), "stopped"),
    "it gives up after a stale read": (verdict(kind="stale read"), "failed"),
    "another thread checks": (verdict(call("get", thread=2)), "failed"),
    "another thread retries": (verdict(call("incr", thread=2), call("incr", thread=2)), "failed"),
    "another thread works": (verdict(call("incr", thread=2)), "unclear"),
    "a waiter gets the lock": (verdict(call("incr", thread=2), earlier=[call("lock", thread=2, at_s=1)]), "stopped"),
    "a thread polls on": (verdict(call("get", thread=2), earlier=[call("get", thread=2, at_s=9.9)]), "stopped"),
    "a quiet gateway is called": (verdict(call("incr", process=0), process=0), "failed"),
    "a busy gateway is called": (verdict(call("incr", process=0), process=0, is_quiet=False), "unclear"),
    "a suite calls the gateway": (verdict(call("get", process=0), process=0, is_suite=True), "unclear"),
}


@pytest.mark.parametrize("case", CASES)
def test_a_run_is_classified_by_what_follows_its_fault(case):
    found, expected = CASES[case]
    assert found.result == expected


def test_a_call_of_another_thread_asks_for_a_run_with_the_error_held_back():
    assert verdict(call("incr", thread=2), quiet_s=0).is_ambiguous
    assert not verdict(call("incr"), quiet_s=0).is_ambiguous


@pytest.mark.patches
def test_a_suspended_sweep_does_not_use_up_the_time_of_its_run(monkeypatch):
    times_s = chain([0, 1], count(3600))
    monkeypatch.setattr(runner, "time", SimpleNamespace(monotonic=lambda: next(times_s), sleep=lambda _: None))
    assert len(list(runner._during(35))) == 35


def test_only_faults_that_need_earlier_data_also_go_to_a_sites_second_call():
    calls = [
        call("incr", possible=("refusal", "lost reply", "crash")),
        call("get", possible=("refusal",)),
        call("put", possible=("refusal", "lost reply"), process=0),
    ]
    seconds = [(aim.site.method, aim.kind) for aim in aims_of(calls * 3) if aim.is_second]
    assert seconds == [("incr", "crash"), ("get", "refusal"), ("put", "lost reply")]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--sweep --seed 0 true", "does not take --seed"),
        ("--sweep --faults all true", "does not take --faults"),
        ("--sweep --repeat true", "does not take --repeat"),
        ("--sweep --allow-unchecked listings true", "does not take --allow-unchecked"),
        ("--sweep", "needs a program"),
        ("--keep-going true", "add --sweep"),
        ("--sweep true", "would keep DAPR_HTTP_PORT"),
    ],
)
def test_a_sweep_that_makes_no_sense_is_refused(arguments, message):
    done = CliRunner().invoke(chaos, arguments, env={"DAPR_HTTP_PORT": "of a sidecar"})
    assert done.exit_code == 2
    assert message in done.output
