"""Tracks the store handles of one client, so that `kvnode.History` can record the calls of them all."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any
from weakref import WeakSet


class Handles:
    """The live `Store` objects of one client."""

    def __init__(self) -> None:
        self._stores: WeakSet[Any] = WeakSet()
        self.observer: Callable[[Any], None] | None = None

    def add(self, store: object) -> None:
        """Register a new handle."""
        if self.observer is None:
            self._stores.add(store)
        else:
            self.observer(store)

    def observe(self, observer: Callable[[Any], None]) -> None:
        """Pass each existing and each future handle to `observer`. A client has at most one observer."""
        self.observer = observer
        while self._stores:  # another thread may still add one, which would break an iteration
            observer(self._stores.pop())
