"""`kvnode chaos --sweep` on real nodes. Most tests share a cluster, and try only one fault."""

import json
import re
import shlex
import sys
import threading
from dataclasses import replace
from math import inf
from pathlib import Path
from textwrap import dedent

import pytest
from support.real_clusters import ROOT, kvnode

import kvclient.sync
from kvnode import LocalCluster
from kvnode.testing.injection.aimed.trace import HOLD_S_MAX
from kvnode.tools.chaos.run import Plan
from kvnode.tools.chaos.sweep.report import Report
from kvnode.tools.chaos.sweep.runner import CutShortError, Findings, started
from kvnode.tools.chaos.sweep.trials import Sweep

pytestmark = [pytest.mark.slow, pytest.mark.long]

HEADER = "import os, sys, kvclient.sync; from kvclient import KvError; kv = kvclient.sync.connect(timeout=60)"
GATEWAY = """
from urllib.request import urlopen
STATE = os.environ["DAPR_HTTP_ENDPOINT"] + "/v1.0/state/statestore"
"""


@pytest.fixture(scope="module")
def runner():
    plan = Plan(
        (),
        seed=0,
        kinds=None,
        duration_s=inf,
        repeats=False,
        calls_max=1000,
        exempt=(),
        umask=-1,
        owns_stdout=True,
        needs_gateway=True,
        http_port=None,
        shows_faults=False,
    )
    with started(LocalCluster(2, r=1), plan, threading.Event(), print, allows_real_calls=False) as runner:
        yield runner


@pytest.fixture
def sweep_of(runner, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("PYTHONSAFEPATH", raising=False)  # unittest imports from the current directory

    def sweep_of(source, *arguments, **settings):
        (tmp_path / "shop.py").write_text(HEADER + dedent(source))
        plan = replace(runner.plan, command=[sys.executable, *arguments, "shop.py"], **settings)
        sweep = Sweep(replace(runner, plan=plan), plan.command)
        assert sweep.baseline.exit_code == 0, sweep.baseline.output
        return sweep

    return sweep_of


def attempt(sweep, kind, where=""):
    trial = next(each for each in sweep.trials if each.aim.kind == kind and where in str(each.aim.site))
    sweep.attempt(trial)
    return trial


def test_the_command_names_the_fault_and_repeats_its_run_with_the_same_stdin(tmp_path):
    source = """
        assert input() == "tea"
        try:
            count = kv.incr("charges").value
        except KvError:
            count = kv.incr("charges").value
        print("<b>charged", count)
        sys.exit(count != 1)
    """
    (tmp_path / "shop.py").write_text(HEADER + dedent(source))
    done = kvnode("chaos", "--sweep", "--nodes=1", "--", sys.executable, "shop.py", stdin=b"tea\n", cwd=tmp_path)
    assert done.returncode == 6, done.stdout + done.stderr
    assert "only the temporary cluster is reset" in done.stderr.splitlines()[0]
    headline, line, reason, last_line, remedy, repeat, *rest = done.stdout.splitlines()
    assert headline == "`shop.py` fails if the reply to `incr` at shop.py:4 is lost."
    assert line == '    shop.py:4: count = kv.incr("charges").value'
    assert reason.startswith("The write was applied, but the call raised `OutcomeUnknown`.")
    assert "`operation_id`" in remedy
    assert any(each.startswith("Not tried: stale read") for each in rest)
    assert last_line == "    <b>charged 2"
    assert "&lt;b&gt;charged 2" in (tmp_path / "kvnode-chaos.html").read_text()

    options = shlex.split(repeat.partition("kvnode chaos")[2])
    report = json.loads(kvnode("chaos", "--json", *options, stdin=b"tea\n", cwd=tmp_path).stdout)
    assert report["problem"] == headline
    assert {each["result"] for each in report["sites"][1]["faults"]} == {"not tested"}  # the `except` branch


def sweep_of_the_guide(runner, name, *arguments):
    """Write a program of the guide to the current directory, and begin its sweep."""
    guide = (ROOT / "docs/how-to/test-your-program.md").read_text()
    source = re.search(f"```python\n(# {name}\n.*?)```", guide, re.DOTALL)[1]
    # Only a write that succeeds can lose its reply, so the worker that gets the fault must not lose a race.
    Path(name).write_text(source.replace("ThreadPoolExecutor()", "ThreadPoolExecutor(1)"))
    plan = replace(runner.plan, command=[sys.executable, *arguments, name])
    return Sweep(replace(runner, plan=plan), plan.command)


def test_the_programs_of_the_guide_have_the_results_that_it_describes(runner, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    sweep = sweep_of_the_guide(runner, "charge.py")
    assert attempt(sweep, "refusal", "charge.py:10").verdict.result == "passed"
    assert attempt(sweep, "refusal", "charge.py:13").verdict.result == "stopped"
    assert attempt(sweep, "lost reply", "charge.py:10").verdict.result == "failed"
    assert attempt(sweep_of_the_guide(runner, "test_seats.py", "-m", "pytest"), "lost reply").verdict.result == "passed"


def test_a_program_that_only_cleans_up_has_stopped_and_runs_again_without_its_locks(sweep_of):
    sweep = sweep_of("""
        kv.put("own lock", 1, create=True, ttl=600)
        with kv.lock("job", ttl=600, wait=0):
            try:
                kv.update("runs", lambda runs: runs + 1, default=0)
            except KvError:
                kv.update("errors", lambda errors: errors + 1, default=0)
                sys.exit(3)
        kv.delete("own lock")
    """)
    assert attempt(sweep, "refusal", "update").verdict.result == "stopped"
    assert attempt(sweep, "crash", "update").verdict.result == "stopped"


@pytest.mark.parametrize(("guard", "result"), [("kv.exists('paid')", "failed"), ("False", "not tested")])
def test_a_crash_between_two_writes_fails_only_a_program_that_can_run_twice(sweep_of, guard, result):
    sweep = sweep_of(f"""
        if not {guard}:
            assert kv.incr("charges").value == 1
            kv.put("paid", True, w=2)
    """)
    assert attempt(sweep, "crash", "put").verdict.result == result


def test_only_a_weak_read_of_another_clients_weak_write_is_stale(sweep_of):
    sweep = sweep_of("""
        kv.put("token", "old", w=1); kv.put("token", "new", w=1); kv.put("everywhere", 1)  # with N = 2, W is 2
        kv.get("token")
        kvclient.sync.connect().get("everywhere")
        kv.put("checked", 1, w=1); kvclient.sync.connect().get("checked", consistency="strong")
        other = kvclient.sync.connect(); other.get("token", r=2); other.get("token")
        print(kvclient.sync.connect().get("token").value)
    """)
    assert [str(each.aim.site) for each in sweep.trials if each.aim.kind == "stale read"] == ["`get` at shop.py:7"]
    trial = attempt(sweep, "stale read")
    assert trial.output == ["old"]
    assert trial.findings == Findings()


def test_no_read_misses_what_a_strong_call_has_left_on_a_quorum(sweep_of):
    sweep = sweep_of("""
        other = kvclient.sync.connect(timeout=60)
        kv.put("a", 1, w=1); kv.touch("a", 600); other.get("a")
        kv.put("b", 1, w=1); kv.get("b", consistency="strong"); other.get("b")
        kv.put("c", 1, w=1); kv.update("c", str, operation_id=kv.new_operation_id()); other.get("c")
        kv.put("d", 1, w=1); kv.delete_prefix("d", consistency="strong"); other.get("d")
        kv.put("e", 1, w=1); kv.get("e"); other.get("e")
    """)
    assert [str(each.aim.site) for each in sweep.trials if each.aim.kind == "stale read"] == ["`get` at shop.py:7"]


def test_a_listing_of_one_replica_misses_the_last_write_in_its_range(sweep_of):
    sweep = sweep_of("""
        kv.put("a/1", 1); kv.put("a/2", 2); kv.delete("a/1", w=1); kv.put("b", 3, w=1)
        print([each.value for each in kvclient.sync.connect().scan("a/", limit=1)])
        kvclient.sync.connect().count("a/")
        list(kvclient.sync.connect().scan("a/", after="a/1"))
        list(kvclient.sync.connect().scan(complete=True))
    """)
    assert [each.aim.site.line[-2:] for each in sweep.trials if each.aim.kind == "stale read"] == [":3", ":4"]
    assert attempt(sweep, "stale read").output == ["[1]"]


def test_a_write_under_a_lost_lock_is_an_anomaly_and_a_fenced_one_stops(sweep_of):
    sweep = sweep_of("""
        with kv.lock("job", ttl=600) as lease:
            kv.put("unfenced", 1)
            kv.transact({"fenced": kvclient.Put(1)}, lease=lease)
    """)
    trial = attempt(sweep, "lost lock", "put")
    assert trial.verdict.result == "stopped"
    assert "'unfenced'" in trial.findings.anomalies[0]


def test_lock_lost_does_not_keep_a_program_from_finding_the_damage_of_a_lost_lock(sweep_of):
    # A real rival would have to overtake the put in time. The `repr` shows the loss, and does not count as noticing it.
    sweep = sweep_of("""
        with kv.lock("till", ttl=600) as lease:
            kv.put("sold", 1)
            is_damaged = "True" in repr(lease.lost)
        assert kv.get("sold") and not is_damaged
    """)
    trial = attempt(sweep, "lost lock", "put")
    assert trial.verdict.result == "failed"
    assert "without `LockLost`" in trial.verdict.reason
    assert trial.output[-1] == "AssertionError"


def test_an_error_of_the_gateway_excuses_a_failure_unless_it_is_an_items(sweep_of):
    calls = """urlopen(STATE + "/tea")\nsys.exit(b"error" in urlopen(STATE + "/bulk", b'{"keys": ["milk"]}').read())"""
    sweep = sweep_of(GATEWAY + calls)
    assert attempt(sweep, "refusal", "(tea)").verdict.result == "stopped"
    assert attempt(sweep, "refusal", "(milk)").verdict.result == "failed"


def test_the_gateway_has_own_sites_for_a_key_that_exists_and_for_a_condition(sweep_of):
    source = """
        import json
        def post(path, body):
            return urlopen(STATE + path, json.dumps(body).encode()).read()
        for item in ({"key": "optout-bob"}, {"key": "optout-eve", "options": {"concurrency": "first-write"}}):
            post("", [{"value": 1, **item}])
            request = {**item, "key": "log-" + item["key"], "value": 1}
            post("/transaction", {"operations": [{"operation": "upsert", "request": request}]})
        items = json.loads(post("/bulk?consistency=strong", {"keys": ["optout-ada", "optout-bob"]}))
        sys.exit(not items[1].get("data"))
    """
    sweep = sweep_of(GATEWAY + dedent(source))
    assert {(each.aim.site.method, each.aim.site.variant) for each in sweep.trials} == {
        ("put", ""),
        ("put", "with a condition"),
        ("transact", ""),
        ("transact", "with a condition"),
        ("get", ""),
        ("get", "of a key that exists"),
    }
    assert attempt(sweep, "refusal", "of a key that exists").verdict.result == "failed"


LIBRARY = """\
def accept(kv, code):
    kv.put("attempts", 1)
    try:
        kv.put(f"used/{code}", True)
    except Exception:
        pass
"""


def test_each_line_of_a_library_is_a_site_and_the_report_names_it_with_the_key(sweep_of, tmp_path):
    (tmp_path / "site-packages").mkdir()
    (tmp_path / "site-packages/codes.py").write_text(LIBRARY)
    sweep = sweep_of("""
        sys.path.append(os.path.abspath("site-packages")); import codes
        codes.accept(kv, 123)
        assert kv.exists("used/123", consistency="strong")
    """)
    attempt(sweep, "refusal", "codes.py:4")
    [failure] = Report("shop.py", str, sweep.trials).failures()
    assert failure.headline == "`shop.py` fails if `put` at shop.py:3 through codes.py:4 is refused."
    assert failure.source == [
        "shop.py:3: codes.accept(kv, 123)",
        'codes.py:4: kv.put(f"used/{code}", True)',
        "key: 'used/123'",
    ]


def test_only_a_key_that_has_a_ttl_can_expire_before_a_call(sweep_of):
    sweep = sweep_of("""
        counters = kv.store("counters")
        kv.put("a", 1, ttl=600); kv.put("b", 1); kv.touch("b", 600); counters.add("c", 1, ttl=600)
        kv.put("d", 1); kv.put("e", 1, ttl=600); kv.put("f", 1, ttl=600); kv.put("g", 1, ttl=600)
        kv.put("e", 2); kv.touch("f", "never"); kv.delete("g")
        assert kv.get("a")
        assert kv.incr("b").value == 2
        assert counters.get("c")
        kv.get("d"); kv.get("e"); kv.get("f"); kv.get("g"); kv.count("a")
    """)
    assert {each.aim.site.line[-2:] for each in sweep.trials if each.aim.kind == "expiry"} == {":5", ":6", ":7", ":8"}
    for line in ("shop.py:6", "shop.py:7", "shop.py:8"):
        trial = attempt(sweep, "expiry", line)
        assert (trial.verdict.result, trial.findings) == ("failed", Findings())


@pytest.mark.parametrize("module", ["pytest", "unittest"])
def test_a_function_that_returns_its_failure_fails_a_test_that_expects_success(sweep_of, module, monkeypatch):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    source = """
        import unittest
        def save():
            try:
                return kv.put("name", "ada")
            except KvError:
                return None
        class Shop(unittest.TestCase):
            def test_save(self):
                self.assertTrue(save())
    """
    assert attempt(sweep_of(source, "-m", module), "refusal").verdict.result == "failed"


# Bob's worker begins when Ada's write is held, or else when she is done, whatever the machine's speed.
TWO_WORKERS = """
import threading, time
from contextlib import suppress
from pathlib import Path
from kvnode.testing.injection.aimed.trace import Hit, Trace
TRACE = Trace(Path(os.environ["KVNODE_RECORDING"].split(os.pathsep)[0]))
def is_held():
    return any(isinstance(each, Hit) for each in TRACE.events()) and not TRACE.aim.reply_delay_s
def race(work):
    ada = threading.Thread(target=work, args=["ada"])
    ada.start()
    while ada.is_alive() and not is_held():
        time.sleep(0.01)
    work("bob")
    ada.join()
"""


@pytest.mark.parametrize(("create", "result"), [(False, "failed"), (True, "passed")])
def test_a_slow_write_lets_two_workers_take_one_seat(sweep_of, create, result):
    source = f"""
        winners = []
        def book(guest):
            if kv.get("seat", consistency="strong") is None:
                with suppress(KvError):
                    kv.put("seat", guest, create={create}, consistency="strong")
                    winners.append(guest)
        race(book)
        sys.exit(len(winners) != 1)
    """
    sweep = sweep_of(TWO_WORKERS + dedent(source))
    if not create:
        sweep._quiet_s = HOLD_S_MAX  # leaves Bob as much time as a sweep can
    assert attempt(sweep, "slow write").verdict.result == result


def test_a_clients_later_updates_do_not_overtake_its_slow_update(sweep_of):
    source = """
        import asyncio
        async def main():
            async with await kvclient.connect(timeout=60) as client:
                await asyncio.gather(*(client.update("log", lambda log, n=n: [*log, n], default=[]) for n in range(3)))
        asyncio.run(main())
        assert kv.get("log", consistency="strong").value == [0, 1, 2]
    """
    assert attempt(sweep_of(source), "slow write").verdict.result == "passed"


def test_a_dapr_lock_ends_while_its_holders_save_is_held_and_no_other_key_does(sweep_of):
    source = """
        import json
        def post(url, body):
            return json.loads(urlopen(url, json.dumps(body).encode()).read() or "null")
        def lock(verb, name, owner):
            url = f"{os.environ['DAPR_HTTP_ENDPOINT']}/v1.0-alpha1/{verb}/statestore"
            return post(url, {"resourceId": name, "lockOwner": owner, "expiryInSeconds": 600})
        lock("lock", "leader", "main")
        lock("lock", "account", "ada")
        post(STATE, [{"key": "deposits", "value": 1, "metadata": {"ttlInSeconds": "600"}}])
        print(lock("unlock", "account", "ada"), lock("unlock", "leader", "main"))
        print(urlopen(STATE + "/deposits?consistency=strong").read())
    """
    sweep = sweep_of(GATEWAY + dedent(source))
    assert [each.aim.site.line for each in sweep.trials if each.aim.kind == "lost lock"] == [
        "POST /v1.0/state (deposits)"
    ]
    assert attempt(sweep, "lost lock").output == ["{'status': 1} {'status': 0}", "b'1'"]


def test_a_subtest_of_pytest_that_dies_of_the_error_has_stopped(sweep_of, monkeypatch):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    source = """
        def test_prices(subtests):
            for product in ("tea", "milk"):
                with subtests.test(product):
                    kv.put(product, 3)
    """
    assert attempt(sweep_of(source, "-m", "pytest"), "refusal").verdict.result == "stopped"


def test_no_verdict_depends_on_the_programs_output(sweep_of):
    source = """
        import signal
        print("the result is unknown")
        kv.put("heartbeat", 1)
        signal.pause()
    """
    assert not sweep_of(source, duration_s=0.1).baseline.doubt


@pytest.mark.parametrize("module", ["pytest", "unittest"])
def test_each_test_has_its_own_sites_and_its_runner_is_never_killed(sweep_of, module, monkeypatch):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    source = """
        import unittest
        kv.put("imported", 1)
        class Shop(unittest.TestCase):
            def test_first(self):
                kv.incr("count")
            test_second = test_first
            def tearDown(self):
                kv.put("count", 0)
    """
    sweep = sweep_of(source, "-m", module)
    assert "crash" not in {each.aim.kind for each in sweep.trials}
    assert len({each.aim.site for each in sweep.trials if each.aim.site.method == "incr"}) == 2
    assert attempt(sweep, "refusal", "incr").verdict.result == "stopped"


@pytest.mark.parametrize(("ending", "result"), [("child.exitcode", "stopped"), ("not kv.get('done', r=2)", "failed")])
def test_a_parent_may_end_with_its_crashed_child_but_not_ignore_it(sweep_of, ending, result):
    sweep = sweep_of(f"""
        import multiprocessing
        child = multiprocessing.get_context("fork").Process(target=lambda: kv.put("done", True))
        child.start(); child.join()
        sys.exit({ending})
    """)
    assert attempt(sweep, "crash").verdict.result == result


def test_a_service_is_classified_by_its_exit_code_after_the_duration(sweep_of):
    source = """
        import signal, time
        signals = []
        signal.signal(signal.SIGTERM, lambda *_: signals.append(1))
        try:
            kv.put("order", 1)
        except KvError:
            pass
        while not signals:
            time.sleep(0.05)
        sys.exit(not kv.exists("order"))
    """
    sweep = sweep_of(source, duration_s=0.2)
    assert attempt(sweep, "refusal").verdict.result == "failed"
    assert "after SIGTERM" in sweep.trials[-1].verdict.reason


def test_the_last_lines_of_a_traceback_omit_the_frames_of_kvnode(sweep_of):
    sweep = sweep_of("""
        import traceback
        try:
            kv.put("order", 1)
        except KvError:
            traceback.print_exc()
            sys.exit(1)
    """)
    *frames, error = attempt(sweep, "lost reply").output
    assert "shop.py" in [line for line in frames if "File" in line][-1]
    assert "OutcomeUnknown" in error


def test_the_script_that_starts_a_test_runner_is_no_caller(sweep_of):
    sweep = sweep_of("""
        import unittest
        class Shop(unittest.TestCase):
            def test_order(self):
                kv.put("order", 1)
        unittest.main()
    """)
    assert {each.aim.site.called_from for each in sweep.trials} == {""}


def test_an_exit_handler_only_cleans_up(sweep_of):
    sweep = sweep_of("""
        import atexit
        atexit.register(lambda: kv.put("status", "offline"))
        try:
            kv.incr("orders")
        except KvError:
            sys.exit(1)
    """)
    assert attempt(sweep, "refusal", "incr").verdict.result == "stopped"


def test_a_job_that_the_duration_cuts_off_has_not_passed(sweep_of):
    sweep = sweep_of("""
        import signal
        try:
            kv.put("order", 1)
        except KvError:
            signal.pause()
    """)
    # Only this run has the short limit, so that the first one ends by itself on any machine.
    runner = replace(sweep._runner, plan=replace(sweep._runner.plan, duration_s=0.1))
    run = runner.run(sweep.trials[0].aim._replace(kind="refusal"), Findings())
    assert "longer --duration" in run.doubt


def test_a_failure_that_a_leftover_file_causes_is_not_blamed_on_the_fault(sweep_of):
    sweep = sweep_of("\nos.mkdir('output'); kv.put('order', 1)")
    assert attempt(sweep, "refusal").verdict.result == "not tested"
    assert "FileExistsError" in sweep.failed_without_fault.output[-1]


def test_a_call_to_another_cluster_ends_the_sweep(sweep_of):
    with LocalCluster() as url, pytest.raises(CutShortError, match=url.removeprefix("kvnode://")):
        sweep_of(f"\nkvclient.sync.connect({url!r}).put('real', 1)")


def command_result(directory, source, *options):
    (directory / "shop.py").write_text(HEADER + dedent(source))
    done = kvnode("chaos", "--sweep", "--json", *options, "--", sys.executable, "shop.py", cwd=directory)
    assert done.stdout, done.stderr
    return done.returncode, json.loads(done.stdout)["problem"]


def test_a_strong_read_of_a_replaced_value_gives_exit_code_7(tmp_path):
    source = """
        old = kv.put("k", 1, consistency="strong")
        kv.put("k", 2, consistency="strong")
        async def get(self, key, **options):
            return old
        kvclient.Store.get = get
        kvclient.sync.connect(timeout=60).get("k", consistency="strong")
    """
    code, problem = command_result(tmp_path, source, "--nodes=1")
    assert (code, problem) == (7, "The calls violate a guarantee of kvnode without any fault.")


def test_an_unfenced_write_gives_exit_code_8(tmp_path):
    source = """
        with kv.lock("job", ttl=5):
            kv.put("report", 1)
    """
    code, problem = command_result(tmp_path, source, "--nodes=1", "--fail-on-anomalies")
    assert (code, problem) == (8, "The history has anomalies if the lock is lost before `put` at shop.py:3.")


def test_a_dead_node_ends_the_sweep(runner):
    plan = replace(runner.plan, command=[sys.executable, "-c", HEADER + "; kv.put('k', 1)"], needs_gateway=False)
    with started(LocalCluster(3), plan, threading.Event(), print, allows_real_calls=True) as own:
        sweep = Sweep(own, plan.command)
        own.cluster.faults.kill("n3")
        with pytest.raises(CutShortError, match="its temporary cluster failed"):
            attempt(sweep, "refusal")


def test_a_sweep_leaves_the_earlier_clients_of_its_own_process_alone(runner):
    plan = replace(runner.plan, needs_gateway=False)
    with (
        kvclient.sync.connect(runner.cluster.url, timeout=60) as kv,
        started(LocalCluster(1), plan, threading.Event(), print, allows_real_calls=True),
    ):
        assert kv.put("tea", 3).value == 3
