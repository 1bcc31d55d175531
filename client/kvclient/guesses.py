"""Errors that tell a user what to write instead of `kv.set(...)` or `Kv("host:port")`.

A `__getattr__` would keep CPython from specializing any attribute access on a store, and so slow every call. Each
guessed name is therefore a descriptor that raises AttributeError. It is hidden from `dir`, and thus from completion,
`help` and mocks. Type checkers see none of this, so they still reject the guesses.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import wraps
from typing import Any, Final, NoReturn, Protocol, TypeVar

Class = TypeVar("Class", bound=type[Any])

_INSTEAD: Final = {
    "set": "put(key, value)",
    "setex": "put(key, value, ttl=seconds)",
    "setnx": "put(key, value, create=True)",
    "mget": "get_many(keys)",
    "mset": "put_many(items)",
}


class _Guess:
    def __init__(self, name: str) -> None:
        self._name = name

    def __get__(self, instance: object, owner: type) -> NoReturn:
        text = f"{owner.__name__!r} object has no attribute {self._name!r}: use `{_INSTEAD[self._name]}`"
        raise AttributeError(text, name=self._name, obj=None)  # with the object, Python adds "Did you mean: 'get'?"


def _without_guesses(holder: object, names: Iterable[str]) -> list[str]:
    return [name for name in names if name not in _INSTEAD or hasattr(holder, name)]


class _HidesGuesses(type(Protocol)):  # type: ignore[misc]
    """A metaclass. Its base lets a subclass of a store also derive from a protocol or an abstract class."""

    __instancecheck__ = type.__instancecheck__  # the inherited one runs Python code

    def __dir__(cls) -> list[str]:
        return _without_guesses(cls, super().__dir__())


class GuessedMethods(metaclass=_HidesGuesses):
    """A base class of stores, whose error for a method of Redis's clients names the equivalent."""

    def __dir__(self) -> list[str]:
        return _without_guesses(self, super().__dir__())


for _name in _INSTEAD:
    setattr(GuessedMethods, _name, _Guess(_name))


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
