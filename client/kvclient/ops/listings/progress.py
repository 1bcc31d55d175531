"""Passes the running totals of `count` and `delete_prefix` to the command line, which displays them."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

progress_callback: ContextVar[Callable[[int], None]] = ContextVar("on_progress", default=lambda keys: None)


@contextmanager
def reporting_progress(on_progress: Callable[[int], None]) -> Iterator[None]:
    """A context manager within which `count` and `delete_prefix` pass their running totals to `on_progress`.

    It is for the command line. An argument of those calls would be part of the public API.
    """
    token = progress_callback.set(on_progress)
    try:
        yield
    finally:
        progress_callback.reset(token)
