"""As decorators, `lock` and `keep_alive` hold their key while a body runs, or refuse the function (R81)."""

import asyncio
import inspect
import types
from contextlib import asynccontextmanager, contextmanager
from functools import partial, wraps

import pytest

import kvclient
import kvclient.sync

HOLDS = {"lock": lambda kv: kv.lock("k", ttl=60), "keep_alive": lambda kv: kv.keep_alive("k", 1, ttl=60)}


async def coroutine():
    pytest.fail("the body has run")


def generator():
    yield pytest.fail("the body has run")


async def async_generator():
    yield pytest.fail("the body has run")


def callable_object(function):
    return type("Job", (), {"__call__": staticmethod(function)})()


def wrapped(function):
    return wraps(function)(lambda: function())


def unmarked(function, finish=lambda result: result):
    """Wrap `function` without `functools.wraps`."""
    return lambda: finish(function())


def unmarked_async(function):
    async def wrapper():
        return function()

    return wrapper


def wrapped_async(function):
    @wraps(function)
    async def wrapper():
        return function()

    return wrapper


class Proxy:
    """A wrapper that passes for its function, as those of the library wrapt do. `finish` gets the function's result."""

    def __init__(self, function, finish=lambda result: result):
        self.__wrapped__ = function
        self._finish = finish

    @property
    def __class__(self):
        return self.__wrapped__.__class__

    def __getattr__(self, name):
        return getattr(self.__wrapped__, name)

    def __call__(self):
        return self._finish(self.__wrapped__())


def partial_object(function):
    return partial(callable_object(function))


def wrapped_partial(function):
    return wrapped(partial(wrapped(function)))


EVIDENT = (lambda function: function, partial, callable_object, partial_object)
WRAPPERS = (wrapped, wrapped_partial, Proxy)
WRAPPED_GENERATORS = [
    *(wrap(function) for wrap in WRAPPERS for function in (generator, async_generator)),
    contextmanager(generator),
    asynccontextmanager(async_generator),
    *(unmarked(function) for function in (generator, async_generator, contextmanager(generator))),
    callable_object(unmarked(generator)),
    unmarked(generator, partial(map, str)),
    unmarked(unmarked(generator), lambda rows: (row for row in rows)),
]


@pytest.fixture(params=HOLDS)
def hold(request):
    return HOLDS[request.param]


@pytest.fixture
def blocking(served):
    with kvclient.sync.connect(served.nodes[0].address, timeout=30, consistency="strong") as kv:
        yield kv


@pytest.fixture(params=["async", "lazy"])
async def client(request, cluster):
    address = cluster.nodes[0].address
    async with kvclient.connect(address, lazy=request.param == "lazy", timeout=30, consistency="strong") as kv:
        yield kv


def test_the_blocking_client_refuses_a_function_whose_body_runs_later(blocking, hold):
    remedies = {coroutine: "asyncio client", async_generator: "asyncio client", generator: "write `with kv"}
    for function, remedy in remedies.items():
        for disguise in EVIDENT:
            with pytest.raises(kvclient.InvalidRequest, match=remedy):
                hold(blocking)(disguise(function))


def test_the_blocking_client_refuses_the_result_of_a_wrapper_that_has_not_run_its_body(blocking, hold):
    for function in (*WRAPPED_GENERATORS, wrapped(coroutine), Proxy(coroutine), lambda: coroutine()):
        decorated = hold(blocking)(function)
        with pytest.raises(kvclient.InvalidRequest, match="only after the key is released") as refused:
            decorated()
        assert refused.value.outcome == "unknown"  # the wrapper has run
    assert not blocking.exists("k")


async def test_the_blocking_client_cancels_the_task_that_a_wrapper_has_started(blocking, hold):
    started = []

    @hold(blocking)
    @wraps(coroutine)
    def start():
        started.append(asyncio.create_task(coroutine()))
        return started[0]

    with pytest.raises(kvclient.InvalidRequest):
        start()
    await asyncio.wait(started)
    assert started[0].cancelled()


def test_the_blocking_client_protects_each_function_that_has_ended_when_it_returns(blocking, hold):
    def is_held():
        return [blocking.exists("k")]

    async def is_held_async():
        return is_held()

    def each_is_held():
        yield from is_held()

    for function in (
        *(disguise(is_held) for disguise in (*EVIDENT, *WRAPPERS)),
        wraps(is_held_async)(lambda: asyncio.run(is_held_async())),
        wraps(each_is_held)(lambda: list(each_is_held())),
        Proxy(is_held_async, asyncio.run),
        Proxy(each_is_held, list),
        lambda: (each for each in is_held()),  # it prepares its generator under the lock
        unmarked(each_is_held, list),
        unmarked(each_is_held, lambda rows: iter(list(rows))),
    ):
        assert list(hold(blocking)(function)()) == [True]
    assert not blocking.exists("k")


def test_a_decorated_function_may_return_a_listing(blocking, hold):
    blocking.put("user/ada", 1)
    for function in (lambda: blocking.scan("user/"), lambda: (item for item in blocking.scan("user/"))):
        assert [item.key for item in hold(blocking)(function)()] == ["user/ada"]


def test_a_blocking_wrapper_is_accepted_although_it_has_copied_the_mark_of_a_coroutine_function(blocking, hold):
    @inspect.markcoroutinefunction
    async def is_held(*_):
        return blocking.exists("k")

    run = wraps(is_held)(lambda *_: asyncio.run(is_held()))
    assert hold(blocking)(run)() is True
    assert (blocking.atomically(run), blocking.get_or_compute("computed", run).value) == (False, False)


def test_a_decorated_function_keeps_its_signature_and_its_errors(blocking, hold):
    def route(item_id: int, *, function: str = "") -> None:
        raise LookupError(item_id, function)

    decorated = hold(blocking)(route)
    assert inspect.signature(decorated) == inspect.signature(route)
    assert not inspect.iscoroutinefunction(decorated)
    for _ in range(2):
        with pytest.raises(LookupError, match="7, 'f'"):
            decorated(7, function="f")
    assert not blocking.exists("k")


async def test_the_async_client_protects_each_function_that_returns_an_awaitable(client, hold):
    async def is_held():
        return await client.exists("k")

    @types.coroutine
    def old_style():
        return (yield from is_held().__await__())

    for function in (
        *(disguise(is_held) for disguise in (*EVIDENT, *WRAPPERS)),
        lambda: asyncio.create_task(is_held()),
        old_style,
    ):
        decorated = hold(client)(function)
        assert inspect.iscoroutinefunction(decorated)
        assert await decorated() is True
    assert not await client.exists("k")


async def test_the_async_client_refuses_a_function_whose_body_runs_later(client, hold):
    for function in (generator, async_generator):
        for disguise in EVIDENT:
            with pytest.raises(kvclient.InvalidRequest, match="write `async with kv"):
                hold(client)(disguise(function))
    bodies = coroutine, generator, async_generator
    for function in (*WRAPPED_GENERATORS, *(wrap(body) for wrap in (wrapped_async, unmarked_async) for body in bodies)):
        decorated = hold(client)(function)
        with pytest.raises(kvclient.InvalidRequest, match="write `async with kv"):
            await decorated()
    assert not await client.exists("k")
