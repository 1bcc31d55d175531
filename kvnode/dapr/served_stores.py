"""The stores that a gateway serves: those in its configuration, and those added to the running cluster later (R120)."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

import kvclient
from kvclient.internal import Partitions, Table
from kvnode.dapr import component_files
from kvnode.dapr.settings import DaprStore


def current_type(kv: kvclient.Kv, store: str) -> str:
    """Return the current `type` setting of `store`.

    A `kvclient.Store` that was opened earlier may still report an old type.
    """
    return Partitions(kv).table.settings(store).type


class ServedStores(Mapping[str, DaprStore]):
    """The stores that a gateway serves, by Dapr name. Stores that are added to the running cluster appear here too.

    Operators can hide a store by omitting it from the gateway's configuration file. If that file omits any of the
    cluster's initial stores, the gateway assumes that the restriction is deliberate. It then does not serve stores that
    are added later either.
    """

    def __init__(self, own: Mapping[str, DaprStore], app_id: str) -> None:
        self._own = self._all = own
        self._key_prefix = component_files.key_prefix("appid", name="", app_id=app_id, namespace="")
        self._kv: kvclient.Kv | None = None
        self._table: Table | None = None

    def follow(self, kv: kvclient.Kv) -> None:
        """From now on, also serve stores that are added to the running cluster, as the client `kv` learns of them."""
        self._kv = kv

    def _current(self) -> Mapping[str, DaprStore]:
        if self._kv is not None and (table := Partitions(self._kv).table) is not self._table:
            omitted = [name for name in table.stores if name not in self._own]
            added = omitted if table.added_stores.issuperset(omitted) else []
            self._all = {**self._own, **{name: DaprStore(name, name, self._key_prefix) for name in added}}
            self._table = table
        return self._all

    def __getitem__(self, name: str) -> DaprStore:
        return self._current()[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._current())

    def __len__(self) -> int:
        return len(self._current())
