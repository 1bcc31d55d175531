"""Name lookups: one at a time for each name, and none on the threads of the application's event loop."""

from __future__ import annotations

import asyncio
import os
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import pytest
import uvloop
from unit.name_server import name_server

from kvclient.net.addressing import resolver
from kvclient.net.addressing.resolver import ResolveError, resolve


def wait_until(is_true: Callable[[], object]) -> None:
    deadline_s = time.monotonic() + 60
    while not is_true():
        assert time.monotonic() < deadline_s
        threading.Event().wait(0.001)


def test_attempts_on_any_loop_share_one_lookup_and_get_its_late_result(monkeypatch: pytest.MonkeyPatch) -> None:
    expired = threading.Event()
    monkeypatch.setattr(time, "sleep", lambda _: expired.wait())
    with name_server({"slow.test": ["127.0.0.1"]}) as server:
        for run in (asyncio.run, uvloop.run, asyncio.run):  # none of them waits for the lookup at its end
            with pytest.raises(ResolveError, match="did not resolve within 0 seconds"):
                run(resolve("slow.test", 0))

        def has_resolved() -> bool:
            with suppress(ResolveError):
                return asyncio.run(resolve("slow.test", 0)) == ["127.0.0.1"]
            return False

        server.replies.set()
        wait_until(has_resolved)
        assert server.lookups == {"slow.test": 1}

        server.addresses["slow.test"] = ["127.0.0.2"]
        expired.set()
        wait_until(lambda: asyncio.run(resolve("slow.test", 60)) == ["127.0.0.2"])


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run])
def test_dead_names_delay_no_other_lookup(run: Any) -> None:
    async def application() -> None:
        dead = [resolve(f"slow{number}.{run.__module__}.test", 0) for number in range(40)]
        assert {type(error) for error in await asyncio.gather(*dead, return_exceptions=True)} == {ResolveError}
        assert await resolve("live.test", 60) == ["127.0.0.1"]
        await asyncio.wait_for(asyncio.to_thread(int), 60)

    with name_server({"live.test": ["127.0.0.1"]}):
        run(application())


async def test_a_failed_lookup_is_repeated_at_once() -> None:
    with name_server() as server:
        with pytest.raises(ResolveError, match=r"does not resolve \(Name or service not known\)"):
            await resolve("new.test", 60)
        server.addresses["new.test"] = ["127.0.0.1"]
        assert await resolve("new.test", 60) == ["127.0.0.1"]


async def test_a_forked_child_does_not_await_its_parents_lookup(monkeypatch: pytest.MonkeyPatch) -> None:
    with name_server() as server:
        for process in (os.getpid(), 0):
            monkeypatch.setattr(os, "getpid", lambda process=process: process)
            with pytest.raises(ResolveError):
                await resolve("slow.fork.test", 0)
        monkeypatch.undo()
        wait_until(lambda: server.lookups["slow.fork.test"] == 2)


def test_a_link_local_address_keeps_its_scope() -> None:
    assert resolver._ip_address(("fe80::1", 0, 0, 2)) == "fe80::1%2"
    assert resolver._ip_address(("::1", 0, 0, 0)) == "::1"
