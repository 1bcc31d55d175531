"""Errors that tell a user what to write instead of `kv.set(...)` or `Kv("host:port")`.

Type checkers see none of this, so they still reject the guesses.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import TYPE_CHECKING, Any, Final, TypeVar

Class = TypeVar("Class", bound=type[Any])

_INSTEAD: Final = {
    "set": "put(key, value)",
    "setex": "put(key, value, ttl=seconds)",
    "setnx": "put(key, value, create=True)",
    "mget": "get_many(keys)",
    "mset": "put_many(items)",
}


class GuessedMethods:
    """A base class of stores, whose error for a method of Redis's clients names the equivalent.

    `__getattr__` makes each access to a store's attributes slower. A descriptor for each name would not, but it would
    hide the methods of a program's mixin, and mocks and protocols would find it.
    """

    def _missing_attribute(self, name: str) -> Any:
        if inherited := getattr(super(), "__getattr__", None):  # from another base of a program's subclass
            return inherited(name)
        if name not in _INSTEAD:
            return object.__getattribute__(self, name)  # raises the original error again, which may be a property's
        text = f"{type(self).__name__!r} object has no attribute {name!r}: use `{_INSTEAD[name]}`"
        raise AttributeError(text, name=name, obj=None)  # with the object, Python adds "Did you mean: 'get'?"

    if not TYPE_CHECKING:
        __getattr__ = _missing_attribute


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
