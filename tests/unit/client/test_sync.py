"""The blocking interface offers the same calls, from any thread."""

from __future__ import annotations

import asyncio
import gc
import inspect
import itertools
import os
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from typing import Any

import pytest

import kvclient
import kvclient.sync
from kvclient.operation_ids import SERIES_BYTES
from kvnode.local.plan import free_ports
from kvnode.server import messages as m


@pytest.mark.slow
def test_every_call_has_a_working_blocking_form(served: Any) -> None:
    with kvclient.sync.connect(served.nodes[0].address, timeout=30) as kv:
        users = kv.store("users", consistency="strong")
        assert users.name == "users"
        item = users.put("ada", {"born": 1815})
        assert users.get("ada") == item
        with pytest.raises(kvclient.EtagMismatch):
            users.put("ada", 1, create=True)
        assert users.update("visits", lambda value: value + 1, default=0).value == 1
        assert users.transact("ada", [kvclient.Put(2), kvclient.Put(3)]).value == 3
        assert users.transact({"bob": kvclient.Put(1), "cy": kvclient.Delete()})["cy"] is None
        assert users.snapshot(key for key in ("ada", "bob"))["bob"].value == 1
        written = users.put_many({f"k{n}": n for n in range(600)}, raise_errors=True)
        assert set(written) == {f"k{n}" for n in range(600)}
        assert users.get_many(["k1", "absent"])["k1"].value == 1
        assert len(list(users.scan("k"))) == 600
        assert [item.key for item in users.scan("k", limit=2)] == ["k0", "k1"]
        assert users.explain("ada")["agree"]
        assert len(kv.status()) == 3
        operation = kv.new_operation_id()
        assert kv.put("k", 1, operation_id=operation) == kv.put("k", 1, operation_id=str(operation))
        assert [state.value for state in itertools.islice(users.watch("ada"), 1)] == [3]
        with users.lock("l", ttl=5) as lease:
            assert lease.token == 1
            assert not lease.lost
            with pytest.raises(kvclient.LockNotAcquired), users.lock("l", ttl=5, wait=0):
                pass
        assert lease.lost
        users.delete("ada")
        assert users.get("ada") is None


def test_atomically_runs_and_retries_its_function_on_the_callers_thread(served: Any) -> None:
    runs: list[str] = []

    def move(tx: kvclient.sync.Transaction) -> Any:
        runs.append(threading.current_thread().name)
        ada, bob = tx.get_many(key for key in ("ada", "bob")).values()
        if len(runs) == 1:
            kv.put("bob", 5, consistency="strong")
        if ada.value < 1:
            raise LookupError
        tx.put("ada", ada.value - 1)
        tx.put("bob", bob.value + 1)
        tx.store("other").delete("ada")
        return tx.get("bob").value

    with kvclient.sync.connect(served.nodes[0].address) as kv:
        kv.transact({"ada": kvclient.Put(1), "bob": kvclient.Put(0)})
        assert kv.atomically(move) == 6
        with pytest.raises(LookupError):
            kv.atomically(move)
        assert runs == [threading.current_thread().name] * 3

        async def never_begun(tx: Any) -> None: ...

        with pytest.raises(kvclient.InvalidRequest, match="takes a plain function"):
            kv.atomically(never_begun)
        assert [item.value for item in kv.snapshot(["ada", "bob"]).values()] == [0, 6]


def test_threads_share_a_client(served: Any) -> None:
    with kvclient.sync.connect(served.nodes[0].address) as kv, ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda _: kv.update("n", lambda value: value + 1, default=0), range(100)))
        assert kv.get("n").value == 100


def client_threads() -> set[threading.Thread]:
    """Return the threads of all sync clients in this process, which include those that earlier tests left open."""
    return {thread for thread in threading.enumerate() if thread.name == "kvclient"}


def test_a_closed_client_raises_not_connected_and_its_thread_exits(served: Any) -> None:
    before = client_threads()
    kv = kvclient.sync.connect(served.nodes[0].address)
    kv.put("k", 1)
    (thread,) = client_threads() - before
    kv.close()
    kv.close()
    with pytest.raises(kvclient.NotConnected, match="closed"):
        kv.get("k")
    assert not thread.is_alive()
    assert client_threads() <= before


def test_close_fails_the_calls_of_other_threads(served: Any) -> None:
    kv = kvclient.sync.connect(served.nodes[0].address)
    asked = threading.Event()

    def hold(message: Any) -> Any:
        asked.set()
        return "hold"

    served.everywhere(hold)
    with ThreadPoolExecutor(1) as pool:
        call = pool.submit(kv.put, "k", 1, consistency="strong")
        assert asked.wait(10)
        kv.close()
        with pytest.raises(kvclient.OutcomeUnknown):
            call.result()


def test_closing_during_a_commit_leaves_its_outcome_unknown(served: Any) -> None:
    kv = kvclient.sync.connect(served.nodes[0].address)
    asked = threading.Event()

    def hold(message: Any) -> Any:
        if type(message) is m.Mutate:
            asked.set()
        return "hold"

    def write(tx: kvclient.sync.Transaction) -> None:
        tx.put("a", 1)
        tx.put("b", 1)

    served.everywhere(hold)
    with ThreadPoolExecutor(1) as pool:
        call = pool.submit(kv.atomically, write)
        assert asked.wait(10)
        kv.close()
        with pytest.raises(kvclient.OutcomeUnknown):
            call.result()


def test_a_failed_connect_leaves_no_thread() -> None:
    before = client_threads()
    with pytest.raises(kvclient.NotConnected):
        kvclient.sync.connect("127.0.0.1:1", connect_timeout=0.1)
    with pytest.raises(kvclient.InvalidRequest):
        kvclient.sync.connect("nowhere")
    assert client_threads() <= before


@pytest.mark.parametrize(
    ("one", "other"),
    [(kvclient.Store, kvclient.sync.Store), (kvclient.Kv, kvclient.sync.Kv)],
)
def test_both_interfaces_take_the_same_arguments(one: type, other: type) -> None:
    for name, member in inspect.getmembers(one, inspect.isfunction):
        if not name.startswith("_"):
            mirrored = inspect.signature(getattr(other, name)).parameters
            assert list(inspect.signature(member).parameters) == list(mirrored), name
    assert list(inspect.signature(kvclient.connect).parameters) == list(
        inspect.signature(kvclient.sync.connect).parameters
    )


@pytest.mark.parametrize("module", [kvclient, kvclient.sync])
def test_every_public_call_documents_each_of_its_arguments(module: Any) -> None:
    calls = [module.connect]
    for kind in (module.Kv, module.Transaction):
        calls += [call for name, call in inspect.getmembers(kind, inspect.isfunction) if not name.startswith("_")]
    for call in calls:
        for name in inspect.signature(call).parameters.keys() - {"self"}:
            assert f" {name}: " in call.__doc__, (call.__qualname__, name)


# -- a blocked or missing background thread


def test_calling_the_client_from_an_update_function_is_rejected_at_once(served: Any) -> None:
    """The function runs on the client's own thread, so the call would deadlock."""
    with kvclient.sync.connect(served.nodes[0].address) as kv:
        kv.put("rate", 2)
        calls = (lambda: kv.get("rate"), lambda: kv.put("rate", 1), lambda: list(kv.scan()), kv.status, kv.close)
        for call in calls:
            with pytest.raises(kvclient.InvalidRequest, match="read what it needs before"):
                kv.update("price", lambda _, call=call: call(), timeout=60)
        assert kv.get("rate").value == 2


@pytest.mark.slow
def test_a_released_lease_fails_both_kinds_of_transaction(served: Any) -> None:
    with kvclient.sync.connect(served.nodes[0].address, timeout=30) as kv:
        with kv.lock("l", ttl=60) as lease:
            kv.transact("k", kvclient.Put(1), lease=lease)
            kv.atomically(lambda tx: tx.put("k", tx.get("k").value + 1), lease=lease)
        with pytest.raises(kvclient.LockNotAcquired, match="was lost"):
            kv.transact("k", kvclient.Put(0), lease=lease)
        with pytest.raises(kvclient.LockNotAcquired, match="was lost"):
            kv.atomically(lambda tx: tx.delete("k"), lease=lease)
        assert kv.get("k", consistency="strong").value == 2


@pytest.mark.slow
def test_a_blocking_update_function_does_not_hang_other_callers(served: Any) -> None:
    blocked, release = threading.Event(), threading.Event()

    def block(_: object) -> bool:
        blocked.set()
        return release.wait(60)

    with kvclient.sync.connect(served.nodes[0].address) as kv, ThreadPoolExecutor(1) as pool:
        held = pool.submit(kv.update, "n", block, timeout=60)
        try:
            assert blocked.wait(60)
            with pytest.raises(kvclient.DeadlineExceeded, match="must not block"):
                kv.get("k", timeout=0.1)
            with pytest.raises(kvclient.OutcomeUnknown, match="must not block"):
                kv.put("k", 1, timeout=0.1)
        finally:
            release.set()
        assert held.result().value is True
        assert kv.get("n").value is True


def in_a_child(work: Callable[[], object]) -> str:
    """Run `work` in a forked child, and return its result or its exception as text."""
    reading, writing = os.pipe()
    child = os.fork()
    if not child:
        try:
            output = repr(work())
        except BaseException as error:
            output = f"{type(error).__name__}: {error}"
        os.write(writing, output.encode())
        os._exit(0)
    os.close(writing)
    with open(reading) as pipe:
        output = pipe.read()
    os.waitpid(child, 0)
    return output


@pytest.mark.slow
@pytest.mark.starts_process
def test_a_forked_child_opens_its_own_connections(served: Any) -> None:
    """This must work even if another thread of the parent held a lock during the fork."""
    with kvclient.sync.connect(served.nodes[0].address) as kv:
        users = kv.store("users")
        users.put("n", 1, consistency="strong")
        items = users.scan()
        next(items)
        links = [len(node.hellos) for node in served.nodes]
        with kv._shared.here()._lock:
            assert in_a_child(lambda: users.update("n", lambda n: n + 1).value) == "2"
        assert all(len(node.hellos) > before for node, before in zip(served.nodes, links, strict=True))
        assert "belongs to the parent process" in in_a_child(
            lambda: kv._shared._threads[os.getppid()].run(asyncio.sleep(0))
        )
        assert in_a_child(kv.close) == "None"
        assert in_a_child(lambda: (kv.close(), kv.get("n"))).startswith("NotConnected: the client is closed")
        assert users.update("n", lambda n: n + 1).value == 3
        series = {request.series for request in served.requests(m.Mutate)}
        assert len(series) == 2


@pytest.mark.slow
@pytest.mark.starts_process
def test_a_session_in_a_forked_child_does_not_trust_one_replica_with_a_key_of_the_parent(served: Any) -> None:
    with kvclient.sync.connect(served.nodes[0].address) as kv:
        session = kv.session()
        session.put("n", 1)
        assert in_a_child(lambda: session.get("n").value) == "1"
        assert (served.requests(m.SessionGet), [read.strong for read in served.requests(m.Get)]) == ([], [1])


def test_an_unreferenced_client_closes_itself(served: Any) -> None:
    before = client_threads()
    items = kvclient.sync.connect(served.nodes[0].address).scan()
    (thread,) = client_threads() - before
    assert list(items) == []
    assert thread.is_alive()
    del items
    gc.collect()
    thread.join(10)
    assert not thread.is_alive()


def test_threads_patched_by_eventlet_are_rejected_with_a_remedy(monkeypatch: pytest.MonkeyPatch) -> None:
    patcher = SimpleNamespace(is_monkey_patched=lambda name: name == "thread")
    monkeypatch.setitem(sys.modules, "eventlet.patcher", patcher)
    with pytest.raises(kvclient.ConfigError, match="thread=False"):
        kvclient.sync.connect("127.0.0.1:1")


@pytest.mark.parametrize("method", ["put", "transact"])
def test_a_lazy_client_that_cannot_connect_does_not_deny_an_earlier_call_with_its_id(method: str) -> None:
    [port] = free_ports(1)
    operation_id = str(kvclient.OperationId(bytes(SERIES_BYTES), 1, 1, 2))
    with (
        kvclient.sync.connect(f"127.0.0.1:{port}", lazy=True) as kv,
        pytest.raises(kvclient.NotConnected, match="may have been applied") as failure,
    ):
        getattr(kv, method)("k", [kvclient.Put(1)], operation_id=operation_id, timeout=0.01)
    assert failure.value.outcome == "unknown"
