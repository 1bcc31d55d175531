"""The checker of keys with one writer finds each planted violation, and accepts only the losses of R114."""

from __future__ import annotations

from dataclasses import replace

from scripts.harness.checkers import single_writer as s
from scripts.harness.checkers.single_writer import KeyCall, RunConditions

HEALTHY = RunConditions()
CUT = RunConditions(is_healthy=lambda *_: False)
DOWN = CUT._replace(is_reachable=lambda *_: False)


def call(f, value=None, level="default", outcome="applied", **more):
    return KeyCall("default", "k", f, level, 0.0, 0.0, outcome, value, **more)


def final(found):
    return call("get", level="strong", found=found, is_final=True)


def checks(*calls, conditions=HEALTHY):
    return [finding.check for finding in s.check_single_writer(calls, conditions)]


def test_the_last_write_must_survive_every_fault() -> None:
    """R111."""
    writes = call("put", 1), call("put", 2)
    assert not checks(*writes, final(2))
    assert checks(*writes, final(1), conditions=DOWN) == checks(*writes, final(None), conditions=DOWN) == [s.LOST]
    assert checks(*writes, call("delete"), final(2), conditions=DOWN) == [s.LOST]


def test_a_write_may_be_lost_for_a_listed_reason() -> None:
    """R114. An expiry or an eviction does not bring back an older value."""
    first, second = call("put", 1), call("put", 2)
    evicts = RunConditions(may_be_evicted=lambda write: True)
    assert not checks(replace(first, outcome="unknown"), second, final(1))
    assert not checks(first, second, final(1), conditions=RunConditions(may_be_lost=lambda write: write is second))
    assert not checks(replace(first, has_ttl=True), final(None))
    assert not checks(first, final(None), conditions=evicts)
    assert checks(first, second, final(1), conditions=evicts) == [s.LOST]
    assert checks(replace(first, has_ttl=True), second, final(None)) == [s.LOST]


def test_reads_and_watches_must_be_current_on_a_healthy_cluster() -> None:
    writes = call("put", 1), call("put", 2)
    for read, check in ((call("get"), s.ABSENT), (call("get", found=1), s.STALE), (call("watch"), s.LATE_WATCH)):
        assert checks(*writes, read) == [check]
        assert not checks(*writes, read, conditions=CUT)
    assert checks(call("put", 1, "strong"), call("get", level="strong"), conditions=DOWN) == [s.ABSENT]


def test_delete_prefix_must_delete_what_it_can_reach() -> None:
    put, default, strong = call("put", 1), call("delete_prefix"), call("delete_prefix", level="strong")
    assert checks(put, default, final(1)) == checks(put, strong, final(1), conditions=CUT) == [s.LEFT]
    assert not checks(put, default, final(1), conditions=CUT)
    assert not checks(put, strong, final(1), conditions=DOWN)


def test_a_call_may_fail_only_during_a_fault_and_never_as_invalid() -> None:
    failed = call("put", 1, outcome="not applied", error="no quorum")
    assert checks(failed) == [s.FAILED]
    assert not checks(failed, final(None), conditions=CUT)
    assert checks(replace(failed, is_invalid=True), conditions=DOWN) == [s.INVALID]
