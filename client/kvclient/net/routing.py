"""Which node a request goes to: the partition table of the handshake, and the links that are up.

Decides: the primary first, then the other owners of the partition in order, then any node that serves (it forwards): a
matter of speed, never of safety.  Leaves to others: keeping links up (`cluster`) and trying again (`retries`).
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
    """What one WELCOME says about the cluster.  Frozen by convention: a change makes a new table."""

    def __init__(self, welcome: Mapping[str, Any]) -> None:
        """Raises NotConnected if the tables of the WELCOME do not fit together."""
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
            raise NotConnected(f"node {welcome['name']} describes its cluster in no usable way: {error}") from error
        if not fits or len(self.preference) != self.partitions or not self.partitions:
            raise NotConnected(f"node {welcome['name']} has a partition table that does not fit its list of nodes")
        self._default = self._stores.get("default", StoreSettings())

    def settings(self, store: str) -> StoreSettings:
        """Return the settings of a store; one that the cluster does not name has those of `default`."""
        return self._stores.get(store, self._default)

    @property
    def stores(self) -> Iterable[str]:
        """The stores that the cluster's configuration names."""
        return self._stores.keys()

    def copies(self, name: bytes) -> int:
        """Return how many nodes hold a copy of a name."""
        return self._settings_of(name).replicas

    def type_of(self, name: bytes) -> str:
        """Return what the value of a name is, or how it merges."""
        return self._settings_of(name).type

    def _settings_of(self, name: bytes) -> StoreSettings:
        return self.settings(name.partition(b"\0")[0].decode())

    def partition(self, name: bytes) -> int:
        """Return the partition that owns a name (store, NUL, key)."""
        return int(xxh3_64_intdigest(name)) % self.partitions


class Router:
    """The best link of each partition, kept ready: picking one is a hash and an index."""

    def __init__(self, table: Table) -> None:
        self.table = table
        self.links: dict[str, NodeConnection] = {}
        """Open links by node name."""
        self.version = 1
        """What every connected node understands (`messages.VERSION`)."""
        self._partitions = table.partitions
        self._best: list[NodeConnection | None] = [None] * table.partitions

    def refresh(self) -> None:
        """Compute the best links again.  Call it when a link or the table has changed."""
        table = self.table
        self.version = min((link.version for link in self.links.values()), default=VERSION)
        self._partitions = table.partitions
        by_index = [self._usable(name) for name in table.names]
        fallback = next(filter(None, by_index), None)
        self._best = [next(filter(None, map(by_index.__getitem__, order)), fallback) for order in table.preference]

    def check_version(self, version: int) -> None:
        """Raise NotConnected unless all connected nodes understand what a request needs: any of them may be asked."""
        if version > self.version:
            old = sorted(link.name for link in self.links.values() if link.version < version)
            raise NotConnected(
                f"{' and '.join(old)} cannot do this yet, so nothing was sent: upgrade the whole cluster"
            )

    def pick(self, name: bytes) -> NodeConnection | None:
        """Return the link for a request on `name`, or None if no node serves."""
        return self._best[xxh3_64_intdigest(name) % self._partitions]

    def owners(self, partition: int, copies: int | None = None) -> list[NodeConnection]:
        """Return the usable links to the owners of a partition, best first: of `copies`, or with some fallbacks."""
        names = self.table.names
        order = self.table.preference[partition][:copies]
        return [link for index in order if (link := self._usable(names[index])) is not None]

    def has_owner(self, name: bytes) -> bool:
        """Return whether there is a usable link to a node that holds a copy of `name`."""
        return bool(self.owners(self.table.partition(name), self.table.copies(name)))

    def idlest(self, name: bytes) -> NodeConnection | None:
        """Return the link to the owner of `name` with the fewest requests of this client in flight."""
        owners = self.owners(self.table.partition(name), self.table.copies(name))
        return min(owners, key=lambda link: link.in_flight, default=None)

    def others(self) -> list[NodeConnection]:
        """Return every usable link."""
        return [link for link in self.links.values() if link.is_usable]

    def _usable(self, name: str) -> NodeConnection | None:
        link = self.links.get(name)
        return link if link is not None and link.is_usable else None
