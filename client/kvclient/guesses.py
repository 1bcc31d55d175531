"""Errors that tell a user what to write instead of `kv.set(...)`, `Kv("host:port")` or `with connect()`.

Type checkers see none of this, so they still reject the guesses.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import wraps
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, TypeVar

Class = TypeVar("Class", bound=type[Any])


class _Guess:
    """A descriptor for a method that stores lack. It raises an AttributeError that names the equivalent."""

    def __init__(self, instead: str) -> None:
        self._instead = instead

    def __set_name__(self, owner: type, name: str) -> None:
        self._name = name

    def __get__(self, instance: Any, owner: type) -> Any:
        later_bases = super(_Guesses, owner if instance is None else instance)
        with suppress(AttributeError):
            return getattr(later_bases, self._name)  # a program's mixin may have the method
        text = f"{owner.__name__!r} object has no attribute {self._name!r}: use `{self._instead}`"
        raise AttributeError(text, name=self._name, obj=None)  # with the object, Python adds "Did you mean: 'get'?"


class _Unlisted(type):
    """A metaclass that hides a class's attributes from `dir`, mocks and run-time protocols, which read `__dict__`."""

    @property  # type: ignore[misc]
    def __dict__(cls) -> Mapping[str, Any]:  # type: ignore[override]
        return MappingProxyType({})


class _Guesses(metaclass=_Unlisted):
    set = _Guess("put(key, value)")
    setex = _Guess("put(key, value, ttl=seconds)")
    setnx = _Guess("put(key, value, create=True)")
    mget = _Guess("get_many(keys)")
    mset = _Guess("put_many(items)")
    keys = _Guess("scan(match=pattern, values=False)")
    ttl = _Guess("get(key).expires_at")
    expire = _Guess("touch(key, seconds)")
    decr = _Guess("incr(key, -1)")


class _Placeholder:
    """A base class to be replaced, because Python cannot replace the base `object`."""


class GuessedMethods(_Placeholder):
    """A base class of stores, whose error for a method of Redis's clients names the equivalent.

    A `__getattr__` would be simpler, but it slows each lookup that the interpreter does not specialize, such as the
    `getattr` in every call of the blocking client (decision 0006). Each guess is therefore a descriptor in `_Guesses`,
    a base class that introspection finds empty.
    """


# A base in the class statement would pass on its metaclass, which would conflict with that of a program's mixin.
GuessedMethods.__bases__ = (_Guesses,)


class AsyncOnly:
    """A base class of async clients, whose error for a plain `with` statement names the remedy."""

    if not TYPE_CHECKING:  # type checkers must still reject the statement

        def __enter__(self, *_: object) -> None:
            raise TypeError(
                "kvclient.connect() is asynchronous: use `async with`, or `import kvclient.sync` and"
                " `with kvclient.sync.connect(...) as kv` in blocking code"
            )

        __exit__ = __enter__


def created_by(statement: str) -> Callable[[Class], Class]:
    """Decorate a client class, so that a call with addresses or without arguments is told to use `statement`."""

    def decorate(cls: Class) -> Class:
        initialize = cls.__init__
        first_name = initialize.__code__.co_varnames[1]

        @wraps(initialize)
        def checked(self: object, /, *arguments: Any, **options: Any) -> None:
            first = arguments[0] if arguments else options.get(first_name, "")
            if isinstance(first, str | list | tuple):
                raise TypeError(f"a {cls.__name__} is not created directly: use `{statement}`")
            initialize(self, *arguments, **options)

        cls.__init__ = checked
        return cls

    return decorate
