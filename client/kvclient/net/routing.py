"""Request routing, based on the partition table from the handshake and the connections that are usable.

A request goes to the partition's primary, then to its other replicas in order, and then to any serving node, which
forwards it. The choice affects only latency, never correctness.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from itertools import chain
from typing import Any

from xxhash import xxh3_64_intdigest

from kvclient.errors import NotConnected
from kvclient.net.addresses import Address
from kvclient.net.connection import NodeConnection
from kvclient.options import StoreSettings, parse_settings
from kvclient.wire.messages import VERSION


class Table:
    """The cluster's routing table, limits and store settings, from one WELCOME. Treat it as immutable."""

    def __init__(self, welcome: Mapping[str, Any]) -> None:
        """Parse the WELCOME fields. Raises NotConnected if they are inconsistent."""
        limits = welcome["limits"]
        self.cluster: str = welcome["cluster"]
        self.epoch: int = welcome["epoch"]
        self.partitions: int = welcome["partitions"]
        self.preference: Sequence[Sequence[int]] = welcome["preference"]
        self.value_bytes_max: int = limits["value_bytes_max"]
        self.timeout_s: float = limits["timeout_s"]
        self.timeout_s_max: float = limits["timeout_s_max"]
        self.max_offset_s: float = limits.get("max_offset_ms", 500) / 1000
        self.scan_page_max: int = limits["scan_page_max"]
        try:
            self.names = tuple(str(name) for name, _, _ in welcome["nodes"])
            self.addresses = tuple(Address(str(host), int(port)) for _, host, port in welcome["nodes"])
            fits = set(range(len(self.names))).issuperset(chain.from_iterable(self.preference))
            self._stores = {name: parse_settings(stats) for name, stats in welcome["stores"].items()}
        except (TypeError, ValueError, AttributeError) as error:
            raise NotConnected(f"node {welcome['name']} sent an invalid cluster description: {error}") from error
        if not fits or len(self.preference) != self.partitions or not self.partitions:
            raise NotConnected(f"node {welcome['name']} sent a partition table that does not match its node list")
        self._default = self._stores.get("default", StoreSettings())

    def settings(self, store: str) -> StoreSettings:
        """Return the settings of a store. A store that is not configured has those of "default"."""
        return self._stores.get(store, self._default)

    @property
    def stores(self) -> Iterable[str]:
        """The names of the stores in the cluster's configuration."""
        return self._stores.keys()

    def copies(self, name: bytes) -> int:
        """Return the number of replicas of the key with this wire name."""
        return self._settings_for(name).replicas

    def store_type(self, name: bytes) -> str:
        """Return the type of the store that a wire name belongs to: "value", "counter", "set" or "siblings"."""
        return self._settings_for(name).type

    def _settings_for(self, name: bytes) -> StoreSettings:
        return self.settings(name.partition(b"\0")[0].decode())

    def partition(self, name: bytes) -> int:
        """Return the partition of a wire name (store, NUL, key)."""
        return int(xxh3_64_intdigest(name)) % self.partitions


class Router:
    """Precomputes the best connection for each partition, so that routing costs one hash and one list lookup."""

    def __init__(self, table: Table) -> None:
        self.table = table
        self.links: dict[str, NodeConnection] = {}
        """Open connections by node name."""
        self.version = 1
        """The lowest feature version (`messages.VERSION`) among the connected nodes."""
        self._partitions = table.partitions
        self._best: list[NodeConnection | None] = [None] * table.partitions

    def refresh(self) -> None:
        """Recompute the best connections. Call it whenever a connection or the table changes."""
        table = self.table
        self.version = min((link.version for link in self.links.values()), default=VERSION)
        self._partitions = table.partitions
        by_index = [self._usable(name) for name in table.names]
        fallback = next(filter(None, by_index), None)
        self._best = [next(filter(None, map(by_index.__getitem__, order)), fallback) for order in table.preference]

    def check_version(self, version: int) -> None:
        """Raise NotConnected unless all connected nodes support `version`, since a request may go to any of them."""
        if version > self.version:
            old = sorted(link.name for link in self.links.values() if link.version < version)
            raise NotConnected(
                f"this operation is not supported by {' and '.join(old)}, so nothing was sent: upgrade all nodes"
            )

    def pick(self, name: bytes) -> NodeConnection | None:
        """Return the connection for a request on the wire name `name`, or None if no node is serving."""
        return self._best[xxh3_64_intdigest(name) % self._partitions]

    def owners(self, partition: int, copies: int | None = None) -> list[NodeConnection]:
        """Return the usable connections to the first `copies` nodes of a partition's preference list, in order.

        If `copies` is None, the fallback nodes are included.
        """
        names = self.table.names
        order = self.table.preference[partition][:copies]
        return [link for index in order if (link := self._usable(names[index])) is not None]

    def has_owner(self, name: bytes) -> bool:
        """Return whether there is a usable connection to a replica of `name`."""
        return bool(self.owners(self.table.partition(name), self.table.copies(name)))

    def least_loaded(self, name: bytes) -> NodeConnection | None:
        """Return the connection to the replica of `name` that has the fewest requests from this client in flight."""
        owners = self.owners(self.table.partition(name), self.table.copies(name))
        return min(owners, key=lambda link: link.in_flight, default=None)

    def others(self) -> list[NodeConnection]:
        """Return all usable connections."""
        return [link for link in self.links.values() if link.is_usable]

    def _usable(self, name: str) -> NodeConnection | None:
        link = self.links.get(name)
        return link if link is not None and link.is_usable else None
