"""What the exception that ends a test shows about an injected error. The tests run in this process, without nodes."""

import asyncio
import contextlib
import threading
import unittest
from types import SimpleNamespace

import click
import pytest
from click.testing import CliRunner

from kvclient import KvError, NotConnected
from kvnode.testing.injection.aimed import handling, runners
from kvnode.testing.injection.disturbance import CAUSE


@pytest.fixture
def program(monkeypatch):
    """A program whose `call` gets the fault, and whose `run` returns what the trace learns from a unittest test."""
    events = []
    all_frames = runners.main_frames

    def own_frames():
        for module, frame in all_frames():
            if frame.f_code is run.__code__:  # the frames beyond it would lead to pytest
                return
            yield module, frame

    def call():
        handling.report_uncaught(SimpleNamespace(add=events.append))
        raise NotConnected(CAUSE)

    def swallow():
        with contextlib.suppress(KvError):
            call()

    def run(body):
        type("Test", (unittest.TestCase,), {"runTest": body})().run(unittest.TestResult())
        return [each.meaning for each in events]

    monkeypatch.setattr(runners, "main_frames", own_frames)
    return SimpleNamespace(call=call, swallow=swallow, run=run)


@pytest.mark.parametrize(("name", "meaning"), [("call", "gave up"), ("swallow", "went on")])
def test_only_the_first_subtest_that_fails_counts(program, name, meaning):
    def body(test):
        with test.subTest("tea"):
            getattr(program, name)()
        with test.subTest("milk"):
            test.fail("the tea has no price")

    assert program.run(body) == [meaning]


@pytest.mark.parametrize(("name", "meaning"), [("call", "nothing"), ("swallow", "went on")])
def test_a_click_command_goes_on_only_if_it_swallows_the_error(program, name, meaning):
    @click.command()
    def order():
        getattr(program, name)()
        raise AssertionError("the order is missing")

    def body(test):
        assert CliRunner().invoke(order).exit_code == 0

    assert program.run(body) == [meaning]


@pytest.mark.slow
def test_a_program_that_swallows_the_error_behind_djangos_cache_goes_on(program):
    base = pytest.importorskip("django.core.cache.backends.base")

    class Cache(base.BaseCache):
        def get(self, key, default=None, version=None):
            program.call()

    def body(test):
        with contextlib.suppress(KvError):
            Cache({}).get_or_set("price", 3)
        test.fail("the price is missing")

    assert program.run(body) == ["went on"]


@pytest.mark.slow
@pytest.mark.parametrize("place", ["request", "task", "thread"])
@pytest.mark.parametrize("status", [503, 404, 302, 200])
def test_the_calls_decide_after_a_response_of_any_status(program, status, place):
    httpx = pytest.importorskip("httpx")
    anyio = pytest.importorskip("anyio")

    async def save():
        program.swallow()

    def save_in_thread(loop):
        asyncio.run_coroutine_threadsafe(asyncio.sleep(0), loop).result()  # the request's task is now suspended
        program.swallow()

    async def app(scope, receive, send):
        if place == "thread":
            await anyio.to_thread.run_sync(save_in_thread, asyncio.get_running_loop())
        else:
            await (asyncio.create_task(save()) if place == "task" else save())
        await send({"type": "http.response.start", "status": status})
        await send({"type": "http.response.body"})

    async def rename():
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app)) as client:
            return await client.put("http://shop/names/7")

    def body(test):
        assert asyncio.run(rename()).text == "ada"

    assert program.run(body) == ["nothing"]


@pytest.mark.slow
@pytest.mark.parametrize("status", [503, 200])
def test_the_responses_of_aiohttp_are_recognized_too(program, status):
    web = pytest.importorskip("aiohttp.web")
    test_utils = pytest.importorskip("aiohttp.test_utils")

    async def save(request):
        program.swallow()
        return web.Response(status=status)

    async def rename():
        async with test_utils.TestClient(test_utils.RawTestServer(save)) as client:
            return await (await client.put("/names/7")).text()

    def body(test):
        assert asyncio.run(rename()) == "ada"

    assert program.run(body) == ["nothing"]


@pytest.mark.slow
def test_a_response_says_nothing_about_the_error_of_a_job_in_the_programs_own_thread(program):
    httpx = pytest.importorskip("httpx")

    def start_job(request):
        job = threading.Thread(target=program.swallow)
        job.start()
        job.join()  # so that the fault comes while the request is in progress
        return httpx.Response(202)

    def body(test):
        httpx.Client(transport=httpx.MockTransport(start_job)).post("http://shop/jobs")
        test.fail("the job has failed")

    assert program.run(body) == ["nothing"]


def test_the_calls_decide_if_a_handler_raises_another_exception_under_unittest(program):
    def body(test):
        try:
            program.call()
        except KvError as error:
            raise RuntimeError("the retry has charged twice") from error

    assert program.run(body) == ["nothing"]


def test_an_async_teardown_cleans_up():
    seen = []

    class Orders(unittest.IsolatedAsyncioTestCase):
        async def runTest(self):  # noqa: N802
            seen.append(runners.current_test().is_teardown)

        asyncTearDown = runTest

    Orders().run(unittest.TestResult())
    assert seen == [False, True]
