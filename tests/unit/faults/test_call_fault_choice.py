"""Which calls get random faults: enough to find a bug in a short run, but never a handler's third attempt.

The programs run against the table of faults alone, so each claim is tried with many seeds.
"""

from contextlib import suppress

import pytest

from kvnode.faults import call_faults
from kvnode.faults.fault_log import FaultLog
from kvnode.faults.retries import Attempt, Retries
from kvnode.faults.sites import Site, SiteCall
from kvnode.testing.history.reporting import injection_report

SEEDS = 20


class InjectedError(Exception):
    pass


class Program:
    """Makes calls at named lines. A line whose name begins with "get" reads, and any other writes."""

    def __init__(self, faults):
        self.faults = faults
        self.errors = []
        self.failed_attempts_max = 0

    def call(self, line, key):
        possible = (
            ["delay", "refusal"] if line.startswith("get") else ["delay", "lost request", "lost reply", "refusal"]
        )
        kind = self.faults.draw(SiteCall(Site(line, "call"), str(key), callers=(1,)), possible)
        if kind not in (None, "delay"):
            self.errors.append((line, kind))
            raise InjectedError

    def retry(self, *calls, in_new_process=False):
        """Start the calls over until all of them succeed."""
        failed_attempts = 0
        while True:
            if in_new_process:
                self.faults._retries = Retries()
            with suppress(InjectedError):
                for line, key in calls:
                    self.call(line, key)
                return
            failed_attempts += 1
            self.failed_attempts_max = max(self.failed_attempts_max, failed_attempts)


def runs(handler, orders):
    """Return a program for each seed, after `handler(program, order)` has run for each order."""
    programs = []
    for seed in range(SEEDS):
        with call_faults.injecting(FaultLog([]), seed) as faults:
            programs.append(program := Program(faults))
            for order in range(orders):
                handler(program, order)
    return programs


def seeds_with(error, programs):
    return sum(error in program.errors for program in programs)


def one_call(program, order):
    program.retry(("put", order))


def one_call_in_each_process(program, order):
    program.retry(("put", order), in_new_process=True)


def three_lines(program, order):
    program.retry(("get", "user"), ("put", order), ("index", order))


def two_single_calls(program, order):
    program.retry(("get", "stock"))
    program.retry(("index", order))


def four_single_calls(program, order):
    for line in ("get", "put", "mail", "index"):
        program.retry((line, order))


def no_retry(program, order):
    with suppress(InjectedError):
        program.call("get", "user")
        program.call("put", order)
        program.call("index", order)


def growing_cart(program, order):
    items = range(1 if order < 12 else 4)
    program.retry(*((line, (order, item)) for item in items for line in ("reserve", "put")))


def two_loops(program, order):
    program.retry(*((line, (order, item)) for line in ("reserve", "put") for item in range(3)))


def reads_before_a_loop(program, order):
    program.retry(("get", "user"), ("get", "prices"), *(("put", (order, item)) for item in range(3)))


def refund_of_two_lines(program, order):
    try:
        program.call("put", order)
    except InjectedError:
        program.retry(("refund", "balance"), ("mail", "outbox"))


@pytest.mark.parametrize("handler", [one_call, one_call_in_each_process, three_lines, four_single_calls])
def test_a_second_attempt_fails_for_some_seeds_and_a_third_for_none(handler):
    failed_attempts = [program.failed_attempts_max for program in runs(handler, orders=30)]
    assert max(failed_attempts) == 2
    assert failed_attempts.count(2) >= SEEDS / 5


@pytest.mark.parametrize("handler", [growing_cart, two_loops, reads_before_a_loop])
def test_a_third_attempt_gets_no_error_although_its_loop_looks_like_the_next_order(handler):
    assert max(program.failed_attempts_max for program in runs(handler, orders=20)) <= 2


@pytest.mark.parametrize(("handler", "orders"), [(one_call, 3), (one_call_in_each_process, 3), (three_lines, 8)])
def test_a_second_attempt_gets_no_error_while_a_line_lacks_a_fault(handler, orders):
    assert {program.failed_attempts_max for program in runs(handler, orders)} == {1}


def test_a_line_that_prepares_the_data_does_not_keep_second_attempts_from_failing():
    def handler(program, order):
        if order == 0:
            program.call("prepare", "stock")
        three_lines(program, order)

    assert max(program.failed_attempts_max for program in runs(handler, orders=30)) == 2


def test_errors_resume_after_a_failed_retry():
    def handler(program, order):
        if program.failed_attempts_max < 2:
            program.errors.clear()
        one_call(program, order)

    after_failed_retry = [each for each in runs(handler, orders=80) if each.failed_attempts_max == 2]
    assert max(len(program.errors) for program in after_failed_retry) > 2


def test_the_next_loop_gets_errors_right_after_a_failed_retry():
    def handler(program, order):
        if program.failed_attempts_max < 2:
            one_call(program, order)
        elif not any(line == "index" for line, _ in program.errors):
            for key in range(3):
                program.retry(("index", key))
            assert ("index", "lost reply") in program.errors

    assert seeds_with(("index", "lost reply"), runs(handler, orders=30)) > 0


def test_a_retry_in_an_except_branch_loses_its_request_but_the_next_retry_gets_no_error():
    def handler(program, order):
        for line in ("put", "second put", "third put"):
            with suppress(InjectedError):
                return program.call(line, order)
        pytest.fail(f"order {order} used up its attempts")

    assert seeds_with(("second put", "lost request"), runs(handler, orders=20)) == SEEDS


def test_a_refund_that_is_not_retried_loses_its_request_in_a_short_run():
    def handler(program, order):
        try:
            program.call("put", order)
        except InjectedError:
            with suppress(InjectedError):
                program.call("refund", "balance")

    assert seeds_with(("refund", "lost request"), runs(handler, orders=8)) == SEEDS


def test_the_retry_of_an_except_branch_gets_no_error():
    assert {program.failed_attempts_max for program in runs(refund_of_two_lines, orders=8)} == {1}


@pytest.mark.parametrize(
    ("handler", "orders"), [(three_lines, 8), (two_single_calls, 6), (four_single_calls, 9), (no_retry, 10)]
)
def test_the_last_line_of_a_handler_loses_a_request_in_a_short_run(handler, orders):
    assert seeds_with(("index", "lost request"), runs(handler, orders)) == SEEDS


def test_the_second_error_of_a_line_that_is_called_alone_may_be_a_refusal():
    assert {program.errors[1][1] for program in runs(one_call, orders=3)} == {"refusal", "lost request"}


def test_once_two_lines_are_retried_singly_each_later_line_gets_an_error_in_the_same_order():
    assert seeds_with(("index", "lost reply"), runs(four_single_calls, orders=3)) == SEEDS


def test_a_line_never_gets_three_errors_in_a_row_from_separate_processes():
    def handler(program, order):
        for line in "abcdef":
            program.retry((line, order), in_new_process=True)

    assert max(program.failed_attempts_max for program in runs(handler, orders=15)) == 2


def test_a_line_that_cannot_get_its_fault_does_not_keep_second_attempts_from_failing():
    def handler(program, order):
        pop = SiteCall(Site("pop", "call"), "job", callers=(1,))
        if kind := program.faults.draw(pop, ["lost request", "lost reply"]):
            program.faults.put_back(pop, kind)
        one_call(program, order)

    assert max(program.failed_attempts_max for program in runs(handler, orders=50)) == 2


@pytest.mark.parametrize(
    ("orders", "missing"),
    [
        (1, {"put": "error", "index": "error", "get": "error"}),
        (3, {"put": "lost request", "index": "error"}),
        (6, {"put": "refusal", "index": "lost request"}),
        (20, {}),
    ],
)
def test_a_run_names_the_errors_for_which_it_was_too_short(orders, missing):
    with call_faults.injecting(FaultLog([]), seed=1) as faults:
        for order in range(orders):
            three_lines(Program(faults), order)
        assert [(site.line, fault) for site, fault in faults.untested().items()] == list(missing.items())


def test_the_report_has_one_sentence_for_each_missing_fault():
    sites = {Site(f"shop.py:{line}", "put"): "lost request" if line else "error" for line in range(12)}
    text = injection_report.untested(sites)
    assert text.startswith("No error was injected into `put` at shop.py:0. No lost request was injected into `put` at")
    assert text.endswith("shop.py:10, and 1 more. To test the error handling of every call, use --sweep.")
    assert [each["line"] for each in injection_report.without_errors_as_json(sites)] == ["shop.py:0"]


def last_attempt(calls):
    """Return the attempt of the last call. "A1!" is a call at line A with key 1 that gets an error."""
    retries = Retries()
    for text in calls.split():
        call = SiteCall(Site(text[0], "call"), text[1], callers=(1,))
        attempt = retries.follow(call)
        if text.endswith("!"):
            retries.expect(call, attempt)
    return attempt


def test_the_retry_of_a_call_in_an_except_branch_is_the_last_attempt():
    assert last_attempt("A1 A2! X2! X2") is Attempt.LAST


def test_a_handler_that_starts_over_twice_with_the_same_call_is_in_its_last_attempt():
    assert last_attempt("A0 B0   A1! A1 A2 B1!   A1 A2 B1 B2 B3") is Attempt.LAST
