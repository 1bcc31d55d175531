"""How a sweep classifies a trace, and which options it refuses."""

from itertools import chain, count
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from kvnode.testing.injection.aimed.trace import Aim, Call, Delivery, Held, Hit, SweepSite, Uncaught
from kvnode.tools.chaos.sweep import driver, page, runner, terminal
from kvnode.tools.chaos.sweep.report import Report, Section
from kvnode.tools.chaos.sweep.trials import Sweep, Trial, aims_of
from kvnode.tools.chaos.sweep.verdict import Run, Verdict, classify
from kvnode.tools.cli.chaos import _sweep_exit_code, chaos

WRITE = ("lost reply", "slow write")


def call(method, *, thread=1, process=7, at_s=20, test="", name="key", **fields):
    return Call(at_s, SweepSite(f"shop.py:{method}", method, test=test), name, process, (thread,), **fields)


def verdict(*later, kind="refusal", exit_code=1, process=7, earlier=(), quiet_s=1, is_quiet=True, is_suite=False):
    """Classify a program that locks, increments twice and checks, and whose first increment has met the fault."""
    hit = call("incr", process=process, at_s=0)
    baseline = Run(None, [call("lock"), hit, hit, call("get")], exit_code=0)
    events = [hit, Hit(hit), *earlier, Delivery(10, is_quiet), *later]
    return classify(Run(Aim(hit.site, kind, quiet_s=quiet_s), events, exit_code), baseline, is_suite=is_suite)


def after_held_write(*later, kind="slow write", process=7):
    """Classify a program whose put was held, and which has exited with 1."""
    hit = call("put", process=process, at_s=0, possible=WRITE)
    baseline = Run(None, [hit, call("get", process=process)], exit_code=0)
    return classify(Run(Aim(hit.site, kind, quiet_s=1), [hit, Hit(hit), *later], exit_code=1), baseline)


def in_a_test(*later):
    """Classify a test whose put was refused."""
    hit = call("put", test="test_prices")
    events = [hit, Hit(hit), Delivery(20), *later]
    return classify(Run(Aim(hit.site, "refusal"), events, exit_code=1), Run(None, [hit], exit_code=0), is_suite=True)


RIVAL = call("put", thread=2, possible=WRITE)
CASES = {
    "a rival overtakes its write": (after_held_write(RIVAL, Held(1)), "failed"),
    "a rival overtakes it without the lock": (after_held_write(RIVAL, Held(1), kind="lost lock", process=0), "failed"),
    "a rival reads before its write": (after_held_write(call("get", thread=2), Held(1)), "failed"),
    "nobody overtakes its write": (after_held_write(Held(1), RIVAL), "not tested"),
    "it cancels its slow write": (after_held_write(RIVAL, Held(0, is_cancelled=True)), "not tested"),
    "it gives up after a conflict": (after_held_write(RIVAL, Delivery(21, True), Held(1)), "stopped"),
    "it ignores a conflict": (after_held_write(RIVAL, Delivery(21, True), Held(1), call("get")), "failed"),
    "the next subtest begins": (in_a_test(Uncaught("nothing"), call("put", test="test_prices")), "stopped"),
    "its test retries": (in_a_test(call("put", test="test_prices"), Uncaught("nothing")), "failed"),
    "it gives up": (verdict(), "stopped"),
    "it deletes": (verdict(call("delete", is_delete=True)), "stopped"),
    "its handler writes": (verdict(call("put", is_cleanup=True)), "stopped"),
    "its handler retries": (verdict(call("incr", is_cleanup=True)), "failed"),
    "it goes on": (verdict(call("get")), "failed"),
    "a pool raises the error later": (verdict(call("incr"), Uncaught("gave up")), "stopped"),
    "a daemon thread outlives it": (verdict(Uncaught("gave up"), call("get", thread=2)), "stopped"),
    "it swallows the error and asserts": (verdict(Uncaught("went on")), "failed"),
    "the parent of its dead child checks": (verdict(Uncaught("gave up"), call("get", process=8)), "failed"),
    "the child's replacement spins": (
        verdict(call("lock", process=8), call("lock", process=8, at_s=50), kind="crash", exit_code=None),
        "failed",
    ),
    "it hangs": (verdict(exit_code=None), "failed"),
    "it hangs with its child": (verdict(kind="crash", exit_code=None), "stopped"),
    "it gives up after a stale read": (verdict(kind="stale read"), "failed"),
    "it gives up after an expiry": (verdict(Uncaught("gave up"), kind="expiry"), "failed"),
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


def test_a_final_check_is_recognized_although_the_fault_has_left_its_key_missing():
    save, check = call("put", process=0, at_s=0), call("get", process=0)
    of_existing_key = Call(20, check.site._replace(variant="of a key that exists"))
    run = Run(Aim(save.site, "refusal", quiet_s=1), [save, Hit(save), Delivery(10, is_quiet=True), check], exit_code=1)
    assert classify(run, Run(None, [save, of_existing_key], exit_code=0)).result == "failed"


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
        call("scan", possible=("stale read",)),
        call("put", possible=("refusal", "lost reply"), process=0),
    ]
    seconds = [(aim.site.method, aim.kind) for aim in aims_of(calls * 3) if aim.is_second]
    assert seconds == [
        ("incr", "crash"),
        ("get", "refusal"),
        ("scan", "stale read"),
        ("put", "refusal"),
        ("put", "lost reply"),
    ]


@pytest.mark.parametrize(
    ("own", "other", "is_slow"),
    [
        ({}, {}, False),
        ({}, {"thread": 2}, True),
        ({}, {"process": 8}, True),
        ({"process": 0}, {"process": 0}, True),
        ({"test": "test_tea"}, {"test": "test_milk", "thread": 2}, False),
    ],
)
def test_a_write_is_slow_only_if_it_may_have_a_rival(own, other, is_slow):
    aims = aims_of([call("put", possible=WRITE, **own), call("get", **other)])
    assert any(aim.kind == "slow write" for aim in aims) == is_slow


RELEASE = Held(1.5)


class RacingProgram:
    """Stands for a `Runner` whose program fails if its put is held.

    `held` are the events during and after the hold, and `control` are the calls if only the put's reply is late.
    """

    def __init__(self, timeout_s, held=(RIVAL, RELEASE), control=(RIVAL,)):
        self._timeout_s = timeout_s
        self._held = held
        self._control = control

    def run(self, aim, findings):
        put = call("put", possible=WRITE)
        if aim is None:
            return Run(aim, [put, RIVAL], exit_code=0)
        if aim.reply_delay_s:
            return Run(aim, [put, Hit(put), *self._control], exit_code=int(aim.reply_delay_s > self._timeout_s))
        return Run(aim, [put, Hit(put), *self._held], exit_code=1, output=["the honey is missing"])


def with_slow_write(program):
    sweep = Sweep(program, ["shop"])
    [trial] = sweep.chosen(only=None, kinds=["slow write"])
    sweep.attempt(trial)
    return trial.verdict.result


@pytest.mark.parametrize(("timeout_s", "result"), [(5, "failed"), (1.5, "not tested")])
def test_a_slow_write_fails_only_a_program_that_tolerates_a_late_reply(timeout_s, result):
    assert with_slow_write(RacingProgram(timeout_s)) == result


@pytest.mark.parametrize(
    ("program", "seen"),
    [
        (RacingProgram(1.5), "also failed when the write was applied at once"),
        (RacingProgram(5, held=[RELEASE]), "No other call began"),
        (RacingProgram(5, held=[RIVAL, Held(0, is_cancelled=True)]), "stopped waiting"),
    ],
)
def test_a_failure_that_the_delay_may_explain_is_shown_with_its_last_lines_but_does_not_count(program, seen, capsys):
    sweep = Sweep(program, ["shop"])
    sweep.attempt(*sweep.chosen(only=None, kinds=["slow write"]))
    report = Report("shop", str, sweep.trials)
    code, sections = _sweep_exit_code(report, fail_on_anomalies=False)
    terminal.show(report, sections, err=False)
    printed = capsys.readouterr().out
    assert code == 0
    assert seen in printed
    assert "    the honey is missing" in printed
    assert "no race" not in printed
    assert "the honey is missing" in page.document(report, sections)
    assert report.as_json()["sites"][0]["faults"][1]["output"] == ["the honey is missing"]


READ = call("get", thread=3)
LISTING = call("scan", thread=3, name="")
OTHER_KEY = call("get", thread=3, name="other")
CREATE = call("create", thread=3, possible=WRITE)
LIBRARY_CALLS = [Call(20, READ.site._replace(library_line=f"seats.py:{line}"), "key", 7, (3,)) for line in (4, 5, 6)]
REPEATED_CALLS = {
    "a thread polls for the write": ([*[READ] * 3, RELEASE], [READ], "not tested"),
    "a thread polls a listing": ([*[LISTING] * 3, RELEASE], [LISTING], "not tested"),
    "a thread polls several keys": ([*[READ, OTHER_KEY] * 3, RELEASE], [READ, OTHER_KEY], "not tested"),
    "it polls while a worker writes": ([*[READ] * 9, RIVAL, RELEASE], [READ, RIVAL, READ], "not tested"),
    "it polls with a write": ([*[CREATE] * 9, RELEASE], [CREATE], "not tested"),
    "it polls again after the late reply": ([*[READ] * 9, RELEASE], [call("get", at_s=30)] * 9, "not tested"),
    "it polls until the write has ended": ([*[READ] * 9, RIVAL, RELEASE, READ], [RIVAL, READ], "failed"),
    "it polls for a rival that takes the seat": ([*[READ] * 9, RIVAL, RELEASE], [READ] * 9, "failed"),
    "a library polls": ([*LIBRARY_CALLS[:1] * 3, RELEASE], LIBRARY_CALLS[:1], "not tested"),
    "a library makes three different calls": ([*LIBRARY_CALLS, RELEASE], LIBRARY_CALLS[:1], "failed"),
    "an auditor keeps sampling": ([*[READ, OTHER_KEY] * 9, RELEASE], [READ, OTHER_KEY] * 8, "failed"),
}


@pytest.mark.parametrize("case", REPEATED_CALLS)
def test_repeated_calls_excuse_a_failure_only_if_their_caller_gave_up_waiting_for_the_write(case):
    held, control, result = REPEATED_CALLS[case]
    assert with_slow_write(RacingProgram(5, held, control)) == result


RUNS_ONCE = Verdict("not tested", "It cannot run twice.")
DELAYED = Verdict("not tested", "It minds the delay.", may_be_delay=True)


@pytest.mark.parametrize(
    ("kinds", "verdicts", "passes"),
    [
        (["slow write"], [DELAYED], False),
        (["slow write"], [DELAYED, Verdict("passed")], True),
        (["refusal"], [RUNS_ONCE], False),
        (None, [DELAYED], False),  # as with --only
        (None, [DELAYED, RUNS_ONCE], True),  # as in release 0.11
    ],
)
def test_a_choice_of_faults_of_which_none_was_tested_does_not_pass(kinds, verdicts, passes, monkeypatch):
    recording = SimpleNamespace(has_unrecorded_client=False, has_unrecorded_write=False)
    monkeypatch.setattr(driver, "recording_of", lambda report: recording)
    trials = [Trial(Aim(RIVAL.site, "slow write"), each, hit=RIVAL) for each in verdicts]
    sweep = SimpleNamespace(failed_without_fault=None, baseline=Run(None, [], exit_code=0), trials=trials)
    runner = SimpleNamespace(first_report=object(), plan=SimpleNamespace(kinds=kinds))
    assert (driver._obstacle(sweep, runner, "shop.py") is None) == passes


def test_a_fault_that_the_command_leaves_out_is_reported_as_not_tested():
    sweep = Sweep(RacingProgram(5), ["shop"])
    assert [each.aim.kind for each in sweep.chosen(only=None, kinds=["lost reply"])] == ["lost reply"]
    assert "Not tested (1): --faults leaves this fault out." in Report("shop", str, sweep.trials).notes()


class Program:
    """Stands for a `Runner` whose program makes these calls, and passes every run."""

    def __init__(self, *calls):
        self._calls = calls

    def run(self, aim, findings):
        hits = [] if aim is None else [Hit([each for each in self._calls if each.site == aim.site][aim.is_second])]
        return Run(aim, [*self._calls, *hits], exit_code=0)


def test_an_expiry_runs_only_if_it_is_named():
    def kinds(only=None, named=None):
        return [each.aim.kind for each in Sweep(program, ["shop"]).chosen(only, named)]

    program = Program(call("get", possible=("refusal", "expiry")))
    assert kinds() == ["refusal"]
    assert kinds(named=["expiry"]) == ["expiry"]
    assert kinds(only=Sweep(program, ["shop"]).trials[1].id) == ["expiry"]


def test_the_report_counts_the_calls_without_a_fault_and_names_the_faults_that_no_call_can_have():
    reads = [call("get", at_s=at_s, possible=("refusal",)) for at_s in range(5)]
    sweep = Sweep(Program(*reads, call("put", possible=("refusal", "lost reply"))), ["shop"])
    for trial in sweep.chosen(only=None):
        sweep.attempt(trial)
    report = Report("shop", str, sweep.trials, sweep.baseline.calls(), kinds=["refusal", "stale read"])
    assert report.notes() == [
        "Not tried: stale read, which needs an eventual read of a key that another client has written.",
        "The program's first run made 6 calls, of which 3 got no fault.",
    ]


@pytest.mark.parametrize(
    ("site", "process", "error", "remedy"),
    [
        (SweepSite("shop.py:2", "incr"), 7, "the call raised `OutcomeUnknown`", "`operation_id`"),
        (SweepSite("shop.py:2", "pop"), 7, "the call raised `OutcomeUnknown`", "`error.item`"),
        (SweepSite("shop.py:2", "get_or_compute"), 7, "the call raised `OutcomeUnknown`", "read the key"),
        (SweepSite("shop.py:2", "atomically"), 7, "the call raised `OutcomeUnknown`", "also write a key"),
        (SweepSite("shop.py:2", "incr", library_line="axes.py:9"), 7, "the call raised `OutcomeUnknown`", "library"),
        (SweepSite("POST /v1.0/state (tea)", "put"), 0, "the gateway answered 504", "read the key"),
        (SweepSite("gRPC SaveState (tea)", "put"), 0, "the gateway answered DEADLINE_EXCEEDED", "read the key"),
        (SweepSite("kvnode incr (tea)", "incr"), 0, "the command exited with code 5", "read the key"),
    ],
)
def test_a_lost_reply_is_explained_with_its_error_and_a_remedy_that_the_caller_can_use(site, process, error, remedy):
    trial = Trial(Aim(site, "lost reply"), Verdict("failed", "It went on."), hit=Call(0, site, process=process))
    [section] = Report("shop.py", str, [trial]).failures()
    assert section.reason == f"The write was applied, but {error}. It went on."
    assert remedy in section.remedy


def test_a_batchs_lost_reply_is_said_to_concern_one_key():
    site = SweepSite("shop.py:2", "put_many")
    trial = Trial(Aim(site, "lost reply"), Verdict("failed", "It went on."), hit=Call(0, site, process=7))
    [section] = Report("shop.py", str, [trial]).failures()
    assert section.reason == "The write of one key was applied, but its result was `OutcomeUnknown`. It went on."


def test_the_printed_report_shows_the_programs_line(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "shop.py").write_text("if new:\n    cache.add(key, 1)\n")
    failed = Trial(Aim(SweepSite(f"{tmp_path}/shop.py:2", "put"), "refusal"), Verdict("failed"))
    report = Report("shop.py", str, [failed])
    terminal.show(report, report.failures(), err=False)
    assert capsys.readouterr().out.splitlines()[1] == "    shop.py:2: cache.add(key, 1)"


@pytest.mark.parametrize("is_interrupted", [False, True])
def test_rows_without_a_result_are_omitted_only_after_ctrl_c(is_interrupted, capsys):
    passed = Trial(Aim(SweepSite("shop.py:2", "put"), "refusal"), Verdict("passed"))
    report = Report("shop.py", str, [passed, Trial(Aim(SweepSite("other.py:9", "get"), "refusal"))])
    report.is_interrupted = is_interrupted
    terminal.show(report, [Section("The sweep has ended.")], err=False)
    printed = capsys.readouterr().out
    assert "shop.py:2" in printed
    assert ("other.py:9" not in printed) == is_interrupted
    assert "Not tested (1)" in printed


def test_a_first_run_that_fails_without_any_call_is_told_where_the_cluster_is(monkeypatch):
    monkeypatch.setattr(driver, "why_no_calls", lambda report: "let the program connect to KVNODE_URL")
    sweep = SimpleNamespace(failed_without_fault=Run(None, [], exit_code=1))
    reason = driver._obstacle(sweep, SimpleNamespace(runs=1, first_report=object()), "shop.py").reason
    assert reason.startswith("No call reached the temporary cluster: let the program connect to KVNODE_URL.")
    assert "--config" in reason


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--sweep --seed 0 true", "does not take --seed"),
        ("--sweep --http-port 1 --faults all true", "choose from lost reply, refusal, stale read, slow write"),
        ("--faults 'slow write' true", "does not take 'slow write'"),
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
