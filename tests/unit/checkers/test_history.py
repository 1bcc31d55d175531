"""Tests of the history file format: round trips, and errors for invalid lines."""

from __future__ import annotations

import io
import json
from itertools import count

import pytest
from unit.checkers.histories import dump, loads

from kvnode.testing.checker.history import HistoryError, Operation, Recorder, describe

INVOKE = {"i": 0, "process": 0, "type": "invoke", "f": "read", "key": "k", "time": 1}
OK = {"i": 0, "process": 0, "type": "ok", "f": "read", "key": "k", "time": 2, "value": "a"}


def recorded(out: io.StringIO | None = None) -> Recorder:
    ticks = count(1)
    recorder = Recorder(lambda: next(ticks), out)
    create = recorder.invoke("ada", "create", "k", "a1", node="n1", req="s/1")
    recorder.ok(create, etag="E1")
    cas = recorder.invoke("ada", "cas", "k", "a2", etag="E1")
    read = recorder.invoke("bob", "read", "k")
    recorder.ok(read, "a2", "E2", node="n2")
    recorder.refused(cas, "a3", "E3")
    recorder.info(recorder.invoke("ada", "write", "k", "a4", mode="eventual", ttl_ms=50), "timeout")
    recorder.fail(recorder.invoke("ada", "delete", "k", etag="E3"), "overloaded")
    recorder.ok(recorder.invoke("bob", "incr", "n", 2), 5, "E9")
    recorder.ok(recorder.invoke("bob", "read", "k", is_final=True))
    recorder.invoke("eve", "write", "k", "a5")
    return recorder


def test_recorded_history_round_trips() -> None:
    out = io.StringIO()
    recorder = recorded(out)
    assert loads(out.getvalue()) == recorder.operations


def test_zero_copies_and_no_expiry_round_trip() -> None:
    recorder = Recorder(lambda: 0, out := io.StringIO())
    recorder.ok(recorder.invoke("ada", "write", "k", 1, mode="eventual", copies=0))
    recorder.ok(recorder.invoke("ada", "read", "k", mode="quorum"), 1, expires_ns=0)
    assert loads(out.getvalue()) == recorder.operations


def test_consecutive_calls_do_not_overlap_while_the_clock_stands_still() -> None:
    recorder = Recorder(lambda: 0)
    first, second = (recorder.ok(recorder.invoke("ada", "read", "k")) for _ in range(2))
    assert first.return_ns < second.call_ns


def test_dumped_history_round_trips() -> None:
    out = io.StringIO()
    dump(recorded().operations, out)
    assert loads(out.getvalue()) == recorded().operations


def test_invocation_is_written_before_the_response() -> None:
    out = io.StringIO()
    recorder = Recorder(lambda: 7, out)
    index = recorder.invoke("ada", "write", "k", "a1")
    assert json.loads(out.getvalue())["type"] == "invoke"
    assert recorder.operations[index].status == "info"
    recorder.ok(index)
    assert [json.loads(line)["type"] for line in out.getvalue().splitlines()] == ["invoke", "ok"]


def test_overlapping_calls_of_one_client_get_different_processes() -> None:
    recorder = Recorder(lambda: 0)
    one, two = recorder.invoke("ada", "read", "k"), recorder.invoke("ada", "read", "k")
    recorder.ok(one)
    three = recorder.invoke("ada", "read", "k")
    processes = [recorder.operations[index].process for index in (one, two, three)]
    assert processes[0] != processes[1]
    assert processes[0] == processes[2]


def test_an_unknown_outcome_retires_its_process() -> None:
    recorder = Recorder(lambda: 0)
    lost = recorder.invoke("ada", "write", "k", "a1")
    recorder.info(lost)
    later = recorder.invoke("ada", "write", "k", "a2")
    assert recorder.operations[lost].process != recorder.operations[later].process


def test_truncated_last_line_is_ignored() -> None:
    text = json.dumps(INVOKE) + "\n" + json.dumps(OK)[:20]
    [operation] = loads(text)
    assert operation.status == "info"
    with pytest.raises(HistoryError, match="line 2 is not JSON"):
        loads(text + "\n")


@pytest.mark.parametrize(
    ("lines", "message"),
    [
        ([OK], "line 1 completes process 0, which has no operation in flight"),
        ([INVOKE, INVOKE], "line 2 invokes on process 0, which has an operation in flight"),
        ([INVOKE, {**OK, "type": "info"}, INVOKE], "line 3 uses process 0, retired by the info on line 2"),
        ([{**INVOKE, "f": "swap"}], "line 1 has \"f\" 'swap': expected one of cas, compute"),
        ([{**INVOKE, "mode": "weak"}], "line 1 has \"mode\" 'weak'"),
        ([{**INVOKE, "type": "done"}], "line 1 has \"type\" 'done'"),
        ([{**INVOKE, "key": 7}], 'line 1 has "key" 7: expected a string'),
        ([{**INVOKE, "process": "p"}], "line 1 has \"process\" 'p': expected an integer"),
        ([{**INVOKE, "time": 1.5}], 'line 1 has "time" 1.5: expected an integer'),
        ([{**INVOKE, "i": True}], 'line 1 has "i" True: expected an integer'),
        ([{**INVOKE, "etag": 5}], 'line 1 has "etag" 5: expected a string'),
        ([INVOKE, {**OK, "value": ["a"]}], 'line 2 has "value" '),
        ([INVOKE, {**OK, "time": 0}], "line 2 completes at 0, before its invoke at 1: use one monotonic clock"),
        ([[1, 2]], "line 1 is \\[1, 2\\]: expected a JSON object"),
    ],
)
def test_invalid_line_is_reported_with_the_expected_form(lines: list[object], message: str) -> None:
    with pytest.raises(HistoryError, match=message):
        loads("".join(json.dumps(line) + "\n" for line in lines))


@pytest.mark.parametrize(
    ("index", "text"),
    [
        (0, "create(a1) -> ok"),
        (1, "cas(a2) over E1 -> refused, saw a3"),
        (2, "read -> a2"),
        (3, "eventual write(a4) ttl=0.05 -> unknown"),
        (4, "delete over E3 -> not applied"),
        (5, "incr(2) -> 5"),
        (6, "read -> absent"),
        (7, "write(a5) -> unknown"),
    ],
)
def test_describe_summarizes_an_operation(index: int, text: str) -> None:
    assert describe(recorded().operations[index]) == text


@pytest.mark.parametrize(
    ("operation", "is_strong"),
    [
        (Operation(0, 0, "write", "k", mode="eventual"), False),
        (Operation(0, 0, "write", "k", etag="E", mode="eventual"), True),
        (Operation(0, 0, "create", "k", mode="eventual"), True),
        (Operation(0, 0, "read", "k", mode="eventual"), False),
        (Operation(0, 0, "read", "k"), True),
    ],
)
def test_condition_makes_an_operation_strong(operation: Operation, is_strong: bool) -> None:
    """A first-write operation takes the strong path regardless of the requested consistency."""
    assert operation.is_strong is is_strong
