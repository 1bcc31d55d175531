"""The base classes that `Store` has in release 0.3. They define nothing, and keep `isinstance` checks working."""

from __future__ import annotations

from kvclient.item import V
from kvclient.store.base import StoreBase


class StoreReads(StoreBase[V]):
    """An empty base class of `Store`, which keeps `isinstance` checks written for release 0.3 working."""


class StoreWrites(StoreReads[V]):
    """An empty base class of `Store`, which keeps `isinstance` checks written for release 0.3 working."""
