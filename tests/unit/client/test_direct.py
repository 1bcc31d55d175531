"""The sync client's calling threads do their own I/O, and so do greenlets under gevent (decision 0012)."""

from __future__ import annotations

import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from support.scripted_cluster import set_hedging, with_w_1

import kvclient
import kvclient.sync
from kvclient.net.connections import direct
from kvclient.net.connections.direct_connection import DirectConnection
from kvclient.wire.write_flags import is_convertible
from kvnode.core.model.version import version_successor
from kvnode.server import messages as m


def wait_until(is_true: Callable[[], object]) -> None:
    until_s = time.monotonic() + 60
    while not is_true():
        assert time.monotonic() < until_s
        time.sleep(0.005)


def is_handed_over(kv: kvclient.sync.Kv) -> bool:
    """Return whether the event loop has taken over a thread's socket, which a node cannot observe."""
    return bool(kv._shared.here().kv._pool.direct._watched)


def direct_peers(node: Any) -> set[Any]:
    """Return the node's ends of the direct connections that are open."""
    return {peer for peer in node.peers.copy() if peer.is_extra}


@pytest.fixture
def warm(served: Any) -> Iterator[kvclient.sync.Kv]:
    """A client that does not hedge, with a direct connection to the primary of the key "k"."""
    with kvclient.sync.connect(served.nodes[0].address) as kv:
        set_hedging(kv, is_allowed=False)
        while not served.primary("k").extra_requests:
            kv.get("k")
        yield kv


def test_the_state_that_calling_threads_share_has_locks(warm: kvclient.sync.Kv) -> None:
    kv = warm._shared.here().kv
    first = kv._context.series
    kv._context.retire(first)
    assert kv._context.series is not first
    assert all(state._lock is not None for state in (first, kv._context.series, kv._seen, kv.session()._seen))


@pytest.mark.patches
def test_calls_on_one_key_do_not_need_the_event_loop(warm: kvclient.sync.Kv, monkeypatch: pytest.MonkeyPatch) -> None:
    thread, release = warm._shared.here(), threading.Event()
    monkeypatch.setattr(direct, "WAIT_S_MAX", 60.0)
    blocked = threading.Event()
    thread._loop.call_soon_threadsafe(lambda: (blocked.set(), release.wait(60)))
    assert blocked.wait(10)
    thread.kv._pool.router.hedging.delays_s = [60.0] * 5
    try:
        first = warm.put("k", 1)
        assert warm.put("k", 2, etag=first.etag) == warm.get("k", consistency="strong")
        assert warm.add("k", 1).value == 3
        with pytest.raises(kvclient.EtagMismatch):
            warm.put("k", 1, create=True)
        warm.delete("k", consistency="strong")
        assert warm.get("k", consistency="session") is None
    finally:
        release.set()


@with_w_1
def test_an_eventual_write_follows_what_another_thread_has_read(served: Any, warm: kvclient.sync.Kv) -> None:
    """R50."""
    with ThreadPoolExecutor(1) as pool:
        item = pool.submit(warm.put, "k", 1, consistency="strong").result()
    warm.put("k", 2)
    assert served.requests(m.Write)[-1].token == item.version


def test_a_write_whose_direct_connection_breaks_is_retried_and_applied_once(
    served: Any, warm: kvclient.sync.Kv
) -> None:
    node = served.primary("k")
    node.rule = lambda message: (served.answer(message), node.DROP)[1] if type(message) is m.Mutate else None
    assert warm.add("k", 1).value == 1
    assert sorted(request.attempt for request in served.requests(m.Mutate)) == [1, 2]


@pytest.mark.parametrize("overdue", [m.GetTimestamp, m.Write])
@with_w_1
def test_a_late_reply_is_received_on_the_loop_without_sending_again(
    served: Any, warm: kvclient.sync.Kv, overdue: type[m.Message]
) -> None:
    node = served.primary("k")
    connections = direct_peers(node)
    node.rule = lambda message: node.HOLD if type(message) is overdue else None
    with ThreadPoolExecutor(1) as pool:
        call = pool.submit(warm.put, "k", 1, timeout=30)
        wait_until(lambda: node.held and is_handed_over(warm))
        served.loop.call_soon_threadsafe(node.release)
        assert call.result() == warm.get("k")
    assert (len(served.requests(m.GetTimestamp)), len(served.requests(m.Write))) == (1, 1)
    assert is_convertible(served.requests(m.Write)[0].number)
    assert type(node.extra_requests[-1]) is m.Get, "the connection must serve the next call"
    assert direct_peers(node) == connections


@with_w_1
def test_an_overtaken_direct_write_takes_the_offered_version(served: Any, warm: kvclient.sync.Kv) -> None:
    """R224."""
    offered = b"\0" + version_successor(warm.put("k", 0).version)

    def rule(message: m.Message) -> m.Message | None:
        is_overtaken = isinstance(message, m.Write) and message.stamp[1:] != offered[1:]
        return m.TimestampReply(message.number, offered) if is_overtaken else None

    served.primary("k").rule = rule
    assert warm.put("k", 1).version == offered[1:]


@pytest.mark.parametrize("refused", [m.GetTimestamp, m.Write])
def test_a_refused_direct_write_is_sent_strongly(served: Any, warm: kvclient.sync.Kv, refused: type[m.Message]) -> None:
    """R224."""
    node = served.primary("k")
    node.rule = lambda message: m.TimestampReply(message.number, b"") if type(message) is refused else None
    warm.put("k", "converted")
    assert node.kinds(m.Mutate)[-1].content == b'\1"converted"'
    assert warm.get("k").value == "converted"


@pytest.mark.patches
def test_the_wait_for_a_turn_reaches_the_loop(served: Any, warm: kvclient.sync.Kv, monkeypatch) -> None:
    """R245. The node never replies, so the patch ends the call."""

    def defer(table: Any, number: int, wait_ms: int) -> None:
        if wait_ms:
            table.resolve(number, m.Failed(number, kvclient.InvalidRequest.code, "not applied", 1, f"{wait_ms} ms"))

    monkeypatch.setattr("kvclient.net.connections.request_table.RequestTable.defer", defer)
    for node in served.nodes:
        node.rule = lambda message: m.Deferred(message.number, 700)
    with pytest.raises(kvclient.InvalidRequest, match="700 ms"):
        warm.put("k", 1, timeout=30)


def test_a_direct_request_is_hedged(served: Any, warm: kvclient.sync.Kv) -> None:
    set_hedging(warm, is_allowed=True)
    node = served.primary("k")
    node.rule = lambda message: node.HOLD
    assert warm.add("k", 1, timeout=30).value == 1


@pytest.mark.patches
def test_an_interrupted_call_closes_its_connection_and_stays_incomplete(
    served: Any, warm: kvclient.sync.Kv, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(DirectConnection, "wait", interrupt)
    with pytest.raises(KeyboardInterrupt):
        warm.put("k", 1, consistency="strong")
    monkeypatch.undo()
    wait_until(lambda: not direct_peers(served.primary("k")))
    warm.put("other", 1, consistency="strong")
    interrupted, following = served.requests(m.Mutate)
    assert following.series != interrupted.series


@pytest.mark.slow
@pytest.mark.starts_process
def test_threads_share_a_bounded_number_of_connections_which_close_with_the_client(
    served: Any, warm: kvclient.sync.Kv
) -> None:
    with ThreadPoolExecutor(3 * direct.CONNECTIONS_MAX) as pool:
        sums = list(pool.map(lambda _: warm.add("k", 1, timeout=30).value, range(200)))
    assert sorted(sums) == list(range(1, 201))
    assert len(served.primary("k").peers) <= 1 + direct.CONNECTIONS_MAX
    assert direct_peers(served.primary("k"))
    warm.close()
    wait_until(lambda: not direct_peers(served.primary("k")))


UNDER_GEVENT = """
import os, sys, warnings
address, mode = sys.argv[1:]
if mode == "asyncio":
    sys.modules["uvloop"] = None
if mode == "preload":
    import kvclient.sync
    kv = kvclient.sync.connect(address)
    warnings.filterwarnings("ignore", ".* is multi-threaded", DeprecationWarning)  # Python warns of any thread
    if child := os.fork():
        sys.exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
from gevent import monkey
monkey.patch_all()
import asyncio, gevent, kvclient.sync
if mode != "preload":
    kv = kvclient.sync.connect(address)

def count():
    for _ in range(3):
        with kv.lock("lock", ttl=30):
            assert asyncio._get_running_loop() is None
            item = kv.get("n", consistency="strong")
            kv.put("n", item.value + 1 if item else 1, consistency="strong")

watcher = gevent.spawn(lambda: next(item.value for item in kv.watch("done") if item))
gevent.joinall([gevent.spawn(count) for _ in range(3)], raise_error=True)
while not any(node.idle for node in list(kv._shared.here().kv._pool.direct._nodes.values())):
    kv.get("held", r=1)
with gevent.Timeout(0.01, False):  # it can fire only if the waiting call yields
    kv.get("held", r=3, timeout=60)
    sys.exit("the read was answered")
kv.put("done", kv.get("n", consistency="strong").value, consistency="strong")
print(watcher.get())
kv.close()
"""


@pytest.mark.extras
@pytest.mark.slow
@pytest.mark.parametrize("mode", ["uvloop", "asyncio", "preload"])
@pytest.mark.starts_process
def test_under_gevent_a_waiting_call_blocks_only_its_greenlet(served: Any, mode: str) -> None:
    pytest.importorskip("gevent")

    def rule(message: Any) -> Any:
        if type(message) is m.Watch:  # scripted nodes cannot wait, so the client falls back to polling
            return served.nodes[0].failed(message, "overloaded")
        return "hold" if type(message) is m.CancelWatch or (type(message) is m.Get and message.r == 3) else None

    served.everywhere(rule)
    address = f"localhost:{served.nodes[0].port}"
    ended = subprocess.run(
        [sys.executable, "-c", UNDER_GEVENT, address, mode], capture_output=True, text=True, timeout=100
    )
    assert (ended.stdout, ended.stderr, ended.returncode) == ("9\n", "", 0)
