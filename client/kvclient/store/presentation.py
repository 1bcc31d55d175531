"""Applies a store's one conversion of items, `_present`, to everything that its calls return, yield or raise.

A store with a `model` or a `merge` function has such a conversion. Its class wraps every call, including any that is
added later, so other stores run no code of this module. Transactions and updates pass `_present` on with each key.
"""

from __future__ import annotations

import inspect
from collections.abc import AsyncIterator, Callable, Coroutine
from functools import wraps
from typing import Any, Final

from kvclient.call_kinds import ITERATORS
from kvclient.errors import EtagMismatch, OperationRefused, OutcomeUnknown
from kvclient.item import Item, TypedItem, ValuelessItem
from kvclient.store.base import StoreBase

_UNWRAPPED: Final = (
    *("transact", "atomically", "snapshot"),  # their keys may belong to other stores
    "get_or_compute",  # it converts its own items, and its function may raise another store's error
    "watch",  # it converts its own items, because an error would end a generator around it
    *("add", "incr"),  # a sum is an integer, whatever the model is
)


def presenting[Class: type[StoreBase]](cls: Class) -> Class:
    """Decorate a subclass of `Store`, so that the items of all its calls pass through its `_present`."""
    for name, method in inspect.getmembers(cls, inspect.isfunction):
        if name.startswith("_") or name in _UNWRAPPED:
            continue
        if inspect.iscoroutinefunction(method):
            setattr(cls, name, wraps(method)(_call(method)))
        elif name in ITERATORS:
            setattr(cls, name, wraps(method)(_iterate(method)))
    return cls


def _call(method: Callable[..., Coroutine[Any, Any, Any]]) -> Callable[..., Any]:
    async def call(self: StoreBase, /, *arguments: Any, **options: Any) -> Any:
        try:
            result = await method(self, *arguments, **options)
        except (EtagMismatch, OperationRefused, OutcomeUnknown) as error:
            _presented(self, error)
            raise
        return _presented(self, result)

    return call


def _iterate(method: Callable[..., AsyncIterator[Any]]) -> Callable[..., Any]:
    def iterate(self: StoreBase, /, *arguments: Any, **options: Any) -> AsyncIterator[Any]:
        return (_presented(self, each) async for each in method(self, *arguments, **options))

    return iterate


def _presented(store: StoreBase, result: Any) -> Any:
    """Return `result` with each item in it converted once, even if one call is built from another."""
    if isinstance(result, Item):
        return result if isinstance(result, TypedItem | ValuelessItem) else store._present(result)
    if isinstance(result, dict):
        return {key: _presented(store, each) for key, each in result.items()}
    if isinstance(result, EtagMismatch | OperationRefused):
        result.current = _presented(store, result.current)
    elif isinstance(result, OutcomeUnknown):
        result.item = _presented(store, result.item)
    return result
