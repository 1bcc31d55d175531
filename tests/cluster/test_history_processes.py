"""`kvnode.History` records forked workers, subprocesses and a framework's backend, on real nodes."""

import asyncio
import multiprocessing
import os
import pickle
import subprocess
import sys
import time
import warnings
from contextlib import closing
from dataclasses import asdict
from pathlib import Path

import pytest

import kvclient.sync
import kvnode
from kvclient.integrations._workers import to_thread
from kvnode.config import local
from kvnode.testing.real import Processes

pytestmark = pytest.mark.slow
FORK = multiprocessing.get_context("fork")


@pytest.fixture
def url(shared_cluster):
    return f"kvnode://{','.join(shared_cluster.addresses)}?consistency=strong"


def in_two_forks(work):
    workers = [FORK.Process(target=work, args=(number,)) for number in range(2)]
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):  # the client has a thread
        for worker in workers:
            worker.start()
    for worker in workers:
        worker.join(60)
    assert [worker.exitcode for worker in workers] == [0, 0]


def python(url, code, prelude=""):
    program = f"{prelude}\nimport kvclient.sync\nkv = kvclient.sync.connect({url!r})\n{code}"
    return subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=False)


def test_correct_forked_workers_pass(url):
    history = kvnode.History()
    with history.record(kvclient.sync.connect(url)) as kv:
        kv.put_many({"job/0": "mail", "job/1": "mail"})
        in_two_forks(lambda number: kv.pop(f"job/{number}"))
        assert kv.get_many(["job/0", "job/1"]) == {"job/0": None, "job/1": None}
    history.check().assert_passed(allow_anomalies=False)


def test_the_race_of_forked_workers_is_reported_with_its_lines(url):
    both_have_read = FORK.Barrier(2)

    def sell(_):
        stock = kv.get_many(["teapots"])["teapots"].value  # a batch runs on the client's own thread
        both_have_read.wait(60)
        kv.put("teapots", stock - 1)

    with kvnode.History() as history, kvclient.sync.connect(url) as kv:
        kv.put("teapots", 10)
        in_two_forks(sell)
    [text] = history.check().lost_updates
    assert f"{Path(__file__).name}:{sell.__code__.co_firstlineno + 1})" in text
    assert f"{Path(__file__).name}:{sell.__code__.co_firstlineno + 3})" in text


def test_each_block_records_the_workers_of_a_fork_server(url):
    """The server keeps the environment of the first block."""
    for key in ("first", "second"):
        with kvnode.History() as history, kvclient.sync.connect(url) as kv:
            kv.put(key, 1)
            code = f"import kvclient.sync\nwith kvclient.sync.connect({url!r}) as kv: kv.put({key!r}, 2)"
            worker = multiprocessing.get_context("forkserver").Process(target=exec, args=(code, {}))
            worker.start()
            worker.join(60)
            assert kv.get(key).value == 2
        history.check().assert_passed(allow_anomalies=False)


def test_a_killed_process_leaves_its_call_with_an_unknown_outcome(url):
    # The process dies when the reply has arrived, but before the recorder learns of it.
    die = "import os, kvnode.testing.history.recording.recorder as r\n"
    die += "r.Pending.end = lambda *_, **__: os.kill(os.getpid(), 9)"
    with kvnode.History() as history, kvclient.sync.connect(url) as kv:
        kv.put("orders", 1)
        assert python(url, f"{die}\nkv.incr('orders')").returncode == -9
        assert kv.get("orders").value == 2
    report = history.check()
    report.assert_passed()
    assert "Checked 3 calls on 1 key; 1 failed or had no answer." in str(report)


def test_a_retry_in_another_process_is_the_same_write(url):
    with kvnode.History() as history, kvclient.sync.connect(url) as kv:
        kv.put("invoices", 0)
        operation_id = str(kv.new_operation_id(timeout=60))
        kv.incr("invoices", operation_id=operation_id)
        assert python(url, f"kv.incr('invoices', operation_id={operation_id!r})").returncode == 0
    history.check().assert_passed()


def test_a_process_without_the_package_runs_on_and_makes_the_verdict_incomplete(url):
    with kvnode.History() as history, kvclient.sync.connect(url) as kv:
        kv.put("ticket", 1)
        done = python(url, "kv.pop('ticket')", "import sys; sys.modules['kvnode'] = None")
        assert kv.get("ticket") is None
    assert done.returncode == 0
    assert "this client is not recorded" in done.stderr
    report = history.check()
    assert report.verdict == "incomplete"
    report.assert_passed(allow_unchecked=["unrecorded"])


@pytest.mark.parametrize("prelude", ["", "import kvclient.runtime as r; r.new_client_id = str"], ids=["id", "no id"])
def test_a_writer_that_leaves_no_trace_makes_the_verdict_incomplete_although_its_node_is_killed(prelude):
    cluster = kvnode.LocalCluster()
    with cluster as url, kvnode.History() as history, kvclient.sync.connect(url, timeout=30) as kv:
        kv.put("ticket", 1, consistency="strong")
        done = python(url, "kv.delete('ticket')", f"import os; del os.environ['KVNODE_RECORDING']\n{prelude}")
        cluster.faults.kill("n1")
        cluster.faults.restart("n1")
        assert kv.get("ticket", consistency="strong") is None, done.stderr
        kv.put("other", 1)
    report = history.check()
    assert report.verdict == "incomplete"
    assert "A client that is not recorded has written" in report.unchecked[0]


def test_a_client_that_is_not_recorded_runs_no_code_of_the_recorder(url):
    files = set()
    with kvnode.History().record(kvclient.sync.connect(url)), kvclient.sync.connect(url) as kv:
        sys.setprofile(lambda frame, *_: files.add(Path(frame.f_code.co_filename).parent.name))
        try:
            kv.put_many({"a": 1})
            asyncio.run(to_thread(kv, kv.get, "a"))
        finally:
            sys.setprofile(None)
    assert "kvclient" in files
    assert not {"history", "recording"} & files


def test_the_limit_holds_for_all_processes_together(url):
    with kvnode.History(calls_max=10) as history, kvclient.sync.connect(url) as kv:
        in_two_forks(lambda _: [kv.incr("visits") for _ in range(8)])
    report = history.check()
    assert "Checked 10 calls" in str(report)
    report.assert_passed(allow_unchecked=["stopped"])
    assert report.verdict == "incomplete"


def test_the_fixtures_cluster_has_chaos_and_is_still_plain_data(tmp_path):
    with closing(Processes(local(1), tmp_path)) as processes:
        cluster = processes.fresh()
        assert list(asdict(pickle.loads(pickle.dumps(cluster)))) == ["address", "nodes", "directory"]
        with kvnode.History() as history, kvclient.sync.connect(cluster.address, timeout=30) as kv:
            with cluster.chaos(seed=31, kinds=["pause"]):
                while not processes.fault_log.faults:
                    kv.incr("visits")
                    time.sleep(0.05)
            kv.get("visits")
    history.check().assert_passed()
    assert "n1 paused" in str(history.check())


def test_closing_the_generators_does_not_release_a_recorded_lock(url):
    async def main():
        async with kvclient.connect(url) as kv, kv.lock("leader", ttl=60):
            await asyncio.get_running_loop().shutdown_asyncgens()
            assert await kv.exists("leader")

    with kvnode.History() as history:
        asyncio.run(main())
    history.check().assert_passed()


def test_the_recording_is_private_and_is_deleted_after_the_block(url):
    with kvnode.History():
        directory = Path(os.environ["KVNODE_RECORDING"])
        assert directory.stat().st_mode & 0o777 == 0o700
    assert not directory.exists()
    assert "KVNODE_RECORDING" not in os.environ


def test_a_directory_that_others_can_read_gets_no_records(url, tmp_path, monkeypatch, caplog):
    tmp_path.chmod(0o755)
    monkeypatch.setenv("KVNODE_RECORDING", str(tmp_path))
    with kvclient.sync.connect(url) as kv:
        kv.put("secret", 1)
    assert "must name a private directory" in caplog.text
    assert list(tmp_path.iterdir()) == []


def test_a_backend_and_its_async_calls_are_recorded(url):
    cachelib = pytest.importorskip("kvclient.integrations.cachelib", exc_type=ImportError)
    history = kvnode.History()
    cache = history.record(cachelib.KvnodeCache(url))

    async def sell():
        stock = await to_thread(cache._kv, cache.get, "cups")
        await asyncio.to_thread(cache.inc, "cups")  # another thread
        await to_thread(cache._kv, cache.set, "cups", stock - 1)

    cache.set("cups", 10)
    asyncio.run(sell())
    [text] = history.check().lost_updates
    assert f"{Path(__file__).name}:{sell.__code__.co_firstlineno + 3})" in text


def test_the_async_call_that_connects_a_backend_is_paired_with_a_later_write(url):
    async def sell():
        stock = await to_thread(lazy, lazy.get, "pots")
        await asyncio.to_thread(kv.incr, "pots")
        await to_thread(lazy, lazy.put, "pots", stock.value - 1)

    with kvnode.History() as history, kvclient.sync.connect(url) as kv:
        kv.put("pots", 10)
        with closing(kvclient.sync.connect(url, lazy=True)) as lazy:
            asyncio.run(sell())
    [text] = history.check().lost_updates
    assert f"{Path(__file__).name}:{sell.__code__.co_firstlineno + 1})" in text
