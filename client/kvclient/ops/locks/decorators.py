"""Makes `lock` and `keep_alive` work as decorators, which hold their key during each call of a function (R81).

A call of an `async def` or of a generator function returns before the body runs. With the decorators of `contextlib`,
that body would run after the release. These decorators refuse such a function instead, except that the async one awaits
a coroutine.

If another decorator has wrapped the function, its return value is checked instead, because the wrapper may run the body
to its end, as with `asyncio.run`. An ordinary function may return a generator that it has prepared under the lock. A
wrapper without `functools.wraps` around a generator function looks the same, and is therefore not noticed.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import AsyncGenerator, Callable, Coroutine, Generator
from contextlib import AbstractAsyncContextManager, AbstractContextManager, AsyncContextDecorator, ContextDecorator
from functools import partial, wraps
from typing import Any, Final, TypeVar, cast

from kvclient.errors import InvalidRequest

Function = TypeVar("Function", bound=Callable[..., Any])

_RUN_LATER: Final = (Generator, AsyncGenerator, ContextDecorator, AsyncContextDecorator)
"""The results in which a generator function has yet to run. The last two come from `contextlib.contextmanager`."""
_USE_ASYNC_CLIENT: Final = 'use the asyncio client, such as `kvclient.connect("host:port", lazy=True)`'


class Decorator(ContextDecorator):
    """The base of a context manager of `kvclient.sync` that is also a decorator."""

    _call = "lock"

    def _for_one_call(self) -> AbstractContextManager[object]:
        return cast(AbstractContextManager[object], self)

    def __call__(self, func: Function) -> Function:
        """Return a function that calls `func` inside this context manager."""
        if _is_async(_called(func)) or _is_generator(_called(func)):
            raise self._refusal(func, is_async=_is_async(_called(func)))
        innermost = _innermost(func)

        @wraps(func)
        def protected(*arguments: Any, **options: Any) -> Any:
            with self._for_one_call():
                result = func(*arguments, **options)
                is_awaited = isinstance(result, Coroutine) or (_is_async(innermost) and inspect.isawaitable(result))
                if is_awaited or _has_yet_to_run(innermost, result):
                    _discard(result)
                    raise self._refusal(func, is_async=is_awaited or _is_async(innermost))
                return result

        return cast(Function, protected)

    def _refusal(self, function: object, *, is_async: bool) -> InvalidRequest:
        if not is_async:
            return _too_early(self._call, function, f"write `with kv.{self._call}(...):` inside the function")
        remedy = f"{_USE_ASYNC_CLIENT}, and write `async with kv.{self._call}(...):` inside the async function"
        return _too_early(self._call, function, remedy)


class AsyncDecorator(AsyncContextDecorator):
    """The base of an async context manager that is also a decorator."""

    _call = "lock"

    def _for_one_call(self) -> AbstractAsyncContextManager[object]:
        return cast(AbstractAsyncContextManager[object], self)

    def __call__(self, func: Function) -> Function:
        """Return a coroutine function that calls `func`, and awaits its result, inside this context manager."""
        remedy = f"write `async with kv.{self._call}(...):` inside an async function"
        if _is_generator(_called(func)):
            raise _too_early(self._call, func, remedy)
        innermost = _innermost(func)

        @wraps(func)
        async def protected(*arguments: Any, **options: Any) -> Any:
            async with self._for_one_call():
                result = func(*arguments, **options)
                if not _has_yet_to_run(innermost, result) or inspect.isawaitable(result):
                    result = await result
                if _has_yet_to_run(innermost, result):
                    _discard(result)
                    raise _too_early(self._call, func, remedy)
                return result

        return cast(Function, protected)


class KeepAlive(Decorator):
    """The result of the sync client's `keep_alive`. `make` returns a context manager that can be entered once."""

    _call = "keep_alive"

    def __init__(self, make: Callable[[], AbstractContextManager[None]]) -> None:
        self._make = make
        self._block = make()

    def _for_one_call(self) -> AbstractContextManager[None]:
        return self._make()

    def __enter__(self) -> None:
        self._block.__enter__()

    def __exit__(self, *error: Any) -> None:
        self._block.__exit__(*error)


class AsyncKeepAlive(AsyncDecorator):
    """The result of `Store.keep_alive`. `make` returns a context manager that can be entered once."""

    _call = "keep_alive"

    def __init__(self, make: Callable[[], AbstractAsyncContextManager[None]]) -> None:
        self._make = make
        self._block = make()

    def _for_one_call(self) -> AbstractAsyncContextManager[None]:
        return self._make()

    async def __aenter__(self) -> None:
        await self._block.__aenter__()

    async def __aexit__(self, *error: Any) -> None:
        await self._block.__aexit__(*error)


def _called(function: Any) -> Any:
    """Return the function that a call of `function` enters, if that is a partial or a callable object."""
    while isinstance(function, partial):
        function = function.func
    # A wrapper from the library wrapt passes for the function inside it, but may run that function's body to its end.
    is_proxy = type(function) is not function.__class__
    is_function = inspect.isroutine(function) and not is_proxy
    return function if is_function or not callable(function) else type(function).__call__


def _innermost(function: Any) -> Any:
    """Return the function behind all wrappers that have used `functools.wraps`."""
    unwrapped = inspect.unwrap(function)
    if isinstance(unwrapped, partial):
        return _innermost(unwrapped.func)
    return inspect.unwrap(_called(unwrapped))


def _is_async(function: object) -> bool:
    return inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function)


def _is_generator(function: Any) -> bool:
    if inspect.isgeneratorfunction(function):
        return not function.__code__.co_flags & inspect.CO_ITERABLE_COROUTINE  # `types.coroutine` makes it awaitable
    return inspect.isasyncgenfunction(function)


def _has_yet_to_run(function: object, result: object) -> bool:
    """Return whether `result`, which a wrapper of `function` has returned, would run the body of `function` later."""
    if _is_generator(function):
        return isinstance(result, _RUN_LATER)
    return inspect.iscoroutine(result) and result.cr_code is getattr(function, "__code__", None)


def _discard(result: object) -> None:
    """Keep a refused result from running, and from causing a warning that it was never awaited."""
    if isinstance(result, Coroutine | Generator):
        result.close()
    elif asyncio.isfuture(result):
        result.cancel()


def _too_early(call: str, function: object, remedy: str) -> InvalidRequest:
    name = getattr(function, "__qualname__", None) or f"{function!r:.80}"
    return InvalidRequest(
        f"{call}() cannot decorate {name}, which returns a generator or a coroutine that would run only after the key"
        f" is released: {remedy}"
    )
