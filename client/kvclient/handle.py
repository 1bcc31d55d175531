"""Defines `StoreHandle`, the base class of async, lazy and blocking stores.

A call that takes a store's name also accepts a handle for that store.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Generic, TypeVar

from kvclient.item import V

Other = TypeVar("Other", default=Any)


class StoreHandle(Generic[V]):  # noqa: UP046  # a store must be invariant, but no method here would imply that
    """Any object that `kv.store(...)` returns."""

    @property
    def name(self) -> str:
        """The name of this store."""
        raise NotImplementedError

    def _connected(self) -> object:
        """Return the async store behind this handle, or None if its client has not connected in this process and loop.

        This must be called on the client's event loop, and does not wait.
        """
        return self


class AsyncOnly:
    """A base class of async clients, whose error for a plain `with` statement names the remedy."""

    if not TYPE_CHECKING:  # type checkers must still reject the statement

        def __enter__(self, *_: object) -> None:
            raise TypeError(
                "kvclient.connect() is asynchronous: use `async with`, or `import kvclient.sync` and"
                " `with kvclient.sync.connect(...) as kv` in blocking code"
            )

        __exit__ = __enter__


def store_name(store: str | StoreHandle) -> str:
    """Return the name of a store that is given as a name or as a handle."""
    return store.name if isinstance(store, StoreHandle) else store
