"""When `kvnode chaos` begins its faults and stops its program, on a clock that the test moves."""

import pytest

from kvclient import recording
from kvnode.faults.fault_log import FaultLog
from kvnode.testing.history.recording.journal import Journal
from kvnode.testing.history.recording.records import Entry, Origin, OtherCluster, Settings
from kvnode.tools.chaos.timer import Timer

NODE = "n1.invalid:1"


class Run:
    """A command with a duration of 10 s."""

    def __init__(self, *, repeats):
        self.now_s, self.faults_began_s, self.notices = 0, [], []
        self.journal = Journal.create(100)
        self.faults = FaultLog([NODE], lambda: self.now_s * 1.001)  # a poll comes just after a deadline, never at it
        self._timer = Timer(
            self.journal,
            self.faults,
            10,
            repeats=repeats,
            begin_faults=lambda: self.faults_began_s.append(self.now_s),
            tell=self.notices.append,
        )

    def until(self, end_s=1000, *, is_first_run=True):
        """Poll once a second until `end_s`, or until the timer ends the run. Return that time."""
        while self._timer.has_time(is_first_run=is_first_run) and self.now_s < end_s:
            self.now_s += 1
        return self.now_s

    def call(self, status="ok"):
        settings, origin = Settings(1, 1, 1, 0, evicts=False, is_durable=True), Origin((1,), "")
        self.journal.append(Entry(1, "key", settings, origin, "", "get", "read", self.faults.now_ns(), status=status))

    def fault(self):
        self.faults.begin("down", "n1", "n1 down")


@pytest.mark.parametrize("start_s", [3, 40])
def test_the_faults_and_the_duration_begin_with_the_first_call(start_s):
    run = Run(repeats=False)
    run.until(start_s)
    run.call()
    assert run.until() == start_s + 10
    assert run.faults_began_s == [start_s]


def test_a_program_that_makes_no_call_gets_a_minute_more_and_one_notice():
    run = Run(repeats=False)
    assert run.until() == 70
    assert run.notices == ["the program has made no call yet, so the run goes on for up to 60 s"]


def test_a_program_that_has_ended_without_a_call_gets_no_overtime():
    assert Run(repeats=True).until(is_first_run=False) == 10


def test_a_program_that_cannot_be_recorded_gets_no_overtime():
    run = Run(repeats=True)
    recording.leave_note(run.journal.directory, ["127.0.0.1:1"])
    assert run.until() == 10


@pytest.mark.parametrize(("address", "began_s"), [(NODE, [3]), ("127.0.0.1:1", [])])
def test_a_client_that_cannot_be_recorded_begins_the_faults_of_its_own_cluster(address, began_s):
    run = Run(repeats=False)
    run.until(3)
    recording.leave_note(run.journal.directory, [address])
    run.until()
    assert run.faults_began_s == began_s


def test_a_program_that_uses_another_cluster_gets_no_overtime():
    run = Run(repeats=True)
    run.journal.append(OtherCluster("127.0.0.1:1"))
    assert run.until() == 10


@pytest.mark.parametrize(("call_s", "end_s"), [(5, 10), (25, 26)])
def test_a_repeated_program_goes_on_until_a_call_has_met_a_fault(call_s, end_s):
    run = Run(repeats=True)
    run.call()
    run.fault()
    run.until(call_s)
    run.call("info")
    assert run.until() == end_s


def test_a_repeated_program_whose_calls_all_fail_is_stopped_after_the_overtime():
    run = Run(repeats=True)
    run.fault()
    run.call("fail")
    assert run.until() == 70
