"""At debug level, a node logs each reached mark once, in at most one line for each period."""

from __future__ import annotations

import logging

import pytest
from unit.fakes import ManualClock, ManualTimers

from kvnode.core.marks import mark
from kvnode.server.process import fatal
from kvnode.server.process.mark_log import PERIOD_S, log_new_marks, log_periodically


@pytest.fixture
def log(caplog: pytest.LogCaptureFixture) -> pytest.LogCaptureFixture:
    """The debug log, without the marks of earlier tests."""
    log_new_marks()
    caplog.clear()
    caplog.set_level(logging.DEBUG, "kvnode")
    return caplog


def test_each_period_with_marks_gets_one_line_with_its_own_counts(log) -> None:
    timers = ManualTimers(ManualClock())
    log_periodically(timers)
    for names in (["rare", *["frequent"] * 1000], [], ["frequent"]):
        for name in names:
            mark(name)
        timers.advance(PERIOD_S)
    assert log.messages == ["marks: frequent=1000 rare=1", "marks: frequent=1"]


def test_at_info_level_there_is_no_line_and_no_timer(log) -> None:
    log.set_level(logging.INFO, "kvnode")
    timers = ManualTimers(ManualClock())
    mark("rare")
    log_periodically(timers)
    log_new_marks()
    assert log.messages == []
    assert timers.waiting == []


def test_the_last_marks_are_logged_before_a_fatal_error(log, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("os._exit", lambda code: None)
    mark("rare")
    fatal.die("broken")
    assert log.messages == ["marks: rare=1", "fatal error, stopping this node: broken"]
