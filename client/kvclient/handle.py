"""`StoreHandle`, the common base class of everything that `kv.store(name)` can return: async, lazy and blocking stores.

Where a call refers to another store, as in the key `(store, "k")` of a transaction, it accepts a name or a handle.
The class is separate from `Store` so that such calls can recognize all three kinds without importing any of them.
"""

from __future__ import annotations

from typing import Any, Generic, TypeVar

from kvclient.item import V

Other = TypeVar("Other", default=Any)
"""The value type of a store that is passed to a call, as opposed to `V`, that of the store being called."""


class StoreHandle(Generic[V]):  # noqa: UP046  # a store must be invariant, but no method here would imply that
    """Any object that `kv.store(...)` returns."""

    @property
    def name(self) -> str:
        """The name of this store."""
        raise NotImplementedError

    def _connected(self) -> object:
        """Return the async store behind this handle, or None if its client has not connected in this process and loop.

        This must be called on the client's event loop, and does not wait. An async store is its own result.
        """
        return self


def store_name(store: str | StoreHandle) -> str:
    """Return the name of a store that is given as a name or as a handle."""
    return store.name if isinstance(store, StoreHandle) else store
