"""Makes `lock` and `keep_alive` work as decorators, which hold their key during each call of a function (R81).

A call of an `async def` or of a generator function returns before the body runs. With the decorators of `contextlib`,
that body would run after the release. These decorators refuse such a function instead, except that the async one awaits
a coroutine.

If another decorator has wrapped the function, its return value is checked instead, because the wrapper may run the body
to its end, as with `asyncio.run`. A wrapper without `functools.wraps` looks like any other function, so no function may
return a generator that has yet to run. The exceptions are the client's listings and generator expressions.
"""

from __future__ import annotations

import asyncio
import gc
import inspect
from collections.abc import AsyncGenerator, Callable, Coroutine, Generator, Iterator
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    AsyncContextDecorator,
    ContextDecorator,
    suppress,
)
from functools import partial, wraps
from types import CodeType
from typing import Any, Final, TypeVar, cast

from kvclient.errors import InvalidRequest

Function = TypeVar("Function", bound=Callable[..., Any])

_RUN_LATER: Final = (Generator, AsyncGenerator, ContextDecorator, AsyncContextDecorator)
"""The results in which a generator function has yet to run. The last two come from `contextlib.contextmanager`."""
_LISTING_PACKAGES: Final = ("kvclient.", "kvnode.")
"""The packages whose generators are listings. The second wraps them for a recording."""
_OBJECTS_MAX: Final = 64
"""The number of wrapped functions, and of nested iterators in a result, that are looked at."""
_USE_ASYNC_CLIENT: Final = 'use the asyncio client, such as `kvclient.connect("host:port", lazy=True)`'


class Decorator(ContextDecorator):
    """The base of a context manager of `kvclient.sync` that is also a decorator."""

    _call = "lock"

    def _for_one_call(self) -> AbstractContextManager[object]:
        return cast(AbstractContextManager[object], self)

    def __call__(self, func: Function) -> Function:
        """Return a function that calls `func` inside this context manager."""
        if is_async_def(func) or _is_generator(_called(func)):
            raise _refusal(self._call, func, self._remedy(is_async=is_async_def(func)))
        bodies = _Bodies(func)

        @wraps(func)
        def protected(*arguments: Any, **options: Any) -> Any:
            with self._for_one_call():
                result = func(*arguments, **options)
                is_awaited = isinstance(result, Coroutine) or (bodies.are_async and inspect.isawaitable(result))
                if is_awaited or bodies.run_later_in(result):
                    is_async = is_awaited or bodies.are_async or isinstance(result, AsyncGenerator)
                    raise _late_refusal(self._call, func, result, self._remedy(is_async=is_async))
                return result

        return cast(Function, protected)

    def _remedy(self, *, is_async: bool) -> str:
        if is_async:
            return f"{_USE_ASYNC_CLIENT}, and write `async with kv.{self._call}(...):` inside the async function"
        return f"write `with kv.{self._call}(...):` inside the generator function, or return a list"


class AsyncDecorator(AsyncContextDecorator):
    """The base of an async context manager that is also a decorator."""

    _call = "lock"

    def _for_one_call(self) -> AbstractAsyncContextManager[object]:
        return cast(AbstractAsyncContextManager[object], self)

    def __call__(self, func: Function) -> Function:
        """Return a coroutine function that calls `func`, and awaits its result, inside this context manager."""
        remedy = f"write `async with kv.{self._call}(...):` inside an async function"
        if _is_generator(_called(func)):
            raise _refusal(self._call, func, remedy)
        bodies = _Bodies(func)

        @wraps(func)
        async def protected(*arguments: Any, **options: Any) -> Any:
            async with self._for_one_call():
                result = func(*arguments, **options)
                if inspect.isawaitable(result) or not bodies.run_later_in(result):
                    result = await result
                if bodies.run_later_in(result):
                    raise _late_refusal(self._call, func, result, remedy)
                return result

        return cast(Function, protected)


class KeepAlive(Decorator):
    """The result of the sync client's `keep_alive`. `make` returns its context manager."""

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
    """The result of `Store.keep_alive`. `make` returns its context manager."""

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


def is_async_def(function: object) -> bool:
    """Return whether a call of `function` enters an `async def`.

    `inspect.iscoroutinefunction` also believes a mark, which `functools.wraps` copies to a blocking wrapper.
    """
    code = getattr(_called(function), "__code__", None)
    return code is not None and bool(code.co_flags & (inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR))


def _is_generator(function: Any) -> bool:
    if inspect.isgeneratorfunction(function):
        return not function.__code__.co_flags & inspect.CO_ITERABLE_COROUTINE  # `types.coroutine` makes it awaitable
    return inspect.isasyncgenfunction(function)


class _Bodies:
    """The functions whose bodies a decorated function may stand for: itself, and those that its closure wraps."""

    def __init__(self, function: object) -> None:
        self._innermost = _innermost(function)
        wrapped = [self._innermost]
        for each in wrapped:  # a breadth-first search, which extends the list
            for cell in getattr(each, "__closure__", None) or ():
                with suppress(ValueError):  # the variable has no value yet
                    if inspect.isroutine(cell.cell_contents) and len(wrapped) < _OBJECTS_MAX:
                        wrapped.append(_innermost(cell.cell_contents))
        self._codes = {getattr(each, "__code__", None) for each in wrapped}
        self.are_async = any(is_async_def(each) or inspect.iscoroutinefunction(each) for each in wrapped)

    def run_later_in(self, result: object) -> bool:
        """Return whether one of these bodies would run only when the caller uses `result`."""
        if _is_generator(self._innermost) and isinstance(result, _RUN_LATER):
            return True
        if isinstance(result, ContextDecorator | AsyncContextDecorator):
            result = getattr(result, "gen", None)  # that of `contextlib.contextmanager`
        if inspect.isgenerator(result) or inspect.isasyncgen(result):
            frame = result.gi_frame if inspect.isgenerator(result) else result.ag_frame
            if frame is None or frame.f_globals.get("__name__", "").startswith(_LISTING_PACKAGES):
                return False
            if frame.f_code.co_name != "<genexpr>":
                return True
        return any(code in self._codes for code in _unfinished(result))


def _unfinished(result: object) -> Iterator[CodeType]:
    """Yield the code of the generators and coroutines that `result` is or draws on, as `map(str, rows())` does."""
    found = [result] if not isinstance(result, tuple) else []
    for each in found:  # a breadth-first search, which extends the list
        if inspect.isgenerator(each) or inspect.isasyncgen(each) or inspect.iscoroutine(each):
            if frame := next(filter(None, (getattr(each, f"{kind}_frame", None) for kind in ("gi", "ag", "cr"))), None):
                yield frame.f_code
                found.append(frame.f_locals.get(".0"))  # the source of a generator expression
        elif type(each) is tuple or (isinstance(each, Iterator) and type(each).__module__ in ("builtins", "itertools")):
            found += gc.get_referents(each)[: max(0, _OBJECTS_MAX - len(found))]


def _refusal(call: str, function: object, remedy: str) -> InvalidRequest:
    name = getattr(function, "__qualname__", None) or f"{function!r:.80}"
    return InvalidRequest(
        f"{call}() cannot decorate {name}, which returns a generator or a coroutine that would run only after the key"
        f" is released: {remedy}"
    )


def _late_refusal(call: str, function: object, result: object, remedy: str) -> InvalidRequest:
    """Refuse a function that has been called. Close its result, which must neither run nor warn."""
    if isinstance(result, Coroutine | Generator):
        result.close()
    elif asyncio.isfuture(result):
        result.cancel()
    error = _refusal(call, function, f"{remedy}; this call has run up to its return, and its result was discarded")
    error.outcome = "unknown"
    return error
