"""`get_or_compute` of the blocking client. tests/simulation/test_get_or_compute.py tests what both clients share."""

from __future__ import annotations

import multiprocessing
import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import pytest

import kvclient.sync

pytestmark = pytest.mark.slow


@dataclass
class Page:
    number: int


@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
def test_one_thread_takes_over_from_a_killed_process_and_may_use_the_client(shared_cluster):
    with kvclient.sync.connect(shared_cluster.addresses) as kv:
        pages = kv.store("pages", model=Page)

        def die():
            pages.get_or_compute("front", lambda: os.kill(os.getpid(), signal.SIGKILL), lock_ttl=1)

        def ask(_):
            caller = threading.current_thread()

            def render():
                assert threading.current_thread() is caller
                return Page(kv.incr("renders").value)

            return pages.get_or_compute("front", render, ttl=600, lock_ttl=60).value

        child = multiprocessing.get_context("fork").Process(target=die)
        child.start()
        child.join()
        assert child.exitcode == -signal.SIGKILL
        with ThreadPoolExecutor(8) as threads:
            assert list(threads.map(ask, range(8))) == [Page(1)] * 8
        assert kv.get("renders", consistency="strong").value == 1
        assert pages.get_or_compute("front", pytest.fail).expires_at is not None


def test_a_function_that_fails_frees_the_lock_and_an_async_one_is_refused(shared_cluster):
    async def render():
        return 1

    with kvclient.sync.connect(shared_cluster.addresses, lazy=True) as kv:
        with pytest.raises(ZeroDivisionError):
            kv.get_or_compute("ratio", lambda: 1 / 0, lock_ttl=600)
        assert kv.get_or_compute("ratio", lambda: 2, wait=0).value == 2
        with pytest.raises(kvclient.InvalidRequest, match="takes a plain function"):
            kv.get_or_compute("ratio", render)
