"""Detects a transaction function that returns code which has not run, as after a missing `await`."""

from __future__ import annotations

import gc
from collections.abc import AsyncIterator, Coroutine, Iterator
from types import FunctionType, ModuleType
from typing import Final

from kvclient.errors import InvalidRequest

REFERENTS_MAX: Final = 1000
"""Maximum number of objects to visit when checking whether a returned iterator refers to its transaction."""


def refuse_unrun(result: object, handle_type: type, *, has_keys: bool) -> None:
    """Raise InvalidRequest if the transaction function returned a coroutine or generator instead of running it.

    `result` is rejected in these cases:

    - It is a coroutine or generator that has the transaction in a local variable.
    - It is any coroutine, and the function has accessed no key.
    - It is an iterator that refers to the transaction indirectly, and the function has accessed no key.
    """
    if not isinstance(result, Coroutine | Iterator | AsyncIterator):
        return
    frames = (getattr(result, name, None) for name in ("cr_frame", "gi_frame", "ag_frame"))
    uses_handle = any(isinstance(value, handle_type) for f in frames if f for value in f.f_locals.values())
    is_unrun = uses_handle or (not has_keys and (isinstance(result, Coroutine) or _refers_to(result, handle_type)))
    if not is_unrun:
        return
    if isinstance(result, Coroutine):
        result.close()
    raise InvalidRequest(
        f"the transaction function returned a {type(result).__name__} object whose code has not run, so nothing"
        " was written: do all reads and writes before the function returns, without `yield` or a missing `await`"
    )


def _refers_to(root: object, wanted: type) -> bool:
    """Return whether `root` refers, even indirectly, to an instance of `wanted`.

    The search skips global variables, and ends after `REFERENTS_MAX` objects.
    """
    found = [root]
    for value in found:  # breadth first: the list grows during the loop
        if type(value) is wanted:
            return True
        if isinstance(value, FunctionType):
            found += [value.__closure__, value.__defaults__][: max(0, REFERENTS_MAX - len(found))]
        elif not isinstance(value, type | ModuleType):
            found += gc.get_referents(value)[: max(0, REFERENTS_MAX - len(found))]
    return False
