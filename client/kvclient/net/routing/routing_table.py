"""The routing table: the partitions, replicas, limits and store settings that a node announces in its WELCOME."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict
from functools import cached_property
from itertools import chain
from typing import Any

from kvclient.errors import NotConnected
from kvclient.net.addressing.addresses import Address
from kvclient.net.routing.scan_plans import ScanPlans
from kvclient.options import StoreSettings, parse_settings
from kvclient.wire.handshake import WelcomeFields
from kvclient.wire.stores import NOT_INHERITED
from kvclient.wire.values import name_hash, tag_name


class Table:
    """The cluster's routing table, limits and store settings, from one WELCOME. Treat it as immutable."""

    def __init__(self, welcome: WelcomeFields, era: int = 0) -> None:
        """Build the routing table from a node's handshake reply. Raises NotConnected if its fields are inconsistent."""
        limits = welcome["limits"]
        self.cluster: str = welcome["cluster"]
        self.epoch: int = welcome["epoch"]
        self.era = era
        """The number of times that the client had switched to another cluster before it received this table (R154)."""
        self.ring = (era, self.epoch)
        """The version of this table, as the tuple `(era, epoch)`. A newer table has a greater tuple.

        `era` counts the client's switches to another cluster, and `epoch` is the membership epoch.
        """
        self.partitions: int = welcome["partitions"]
        self.value_bytes_max: int = limits["value_bytes_max"]
        self.timeout_s: float = limits["timeout_s"]
        self.timeout_s_max: float = limits["timeout_s_max"]
        self.max_offset_s: float = limits["max_offset_ms"] / 1000
        self.scan_page_max: int = limits["scan_page_max"]
        try:
            self.names = tuple(name for name, _, _ in welcome["nodes"])
            self.addresses = tuple(Address(host, port) for _, host, port in welcome["nodes"])
            self.zones: Mapping[str, str] = welcome["zones"]
            """Each node's zone, by name."""
            distinct: dict[tuple[int, ...], tuple[int, ...]] = {}
            self.preference = [distinct.setdefault(order, order) for order in map(tuple, welcome["preference"])]
            self.orders = tuple(distinct)
            """The distinct entries of `preference`. A small cluster has few, and its partitions share them."""
            self._dead_ranks = [tuple(ranks) for ranks in welcome.get("dead_ranks", ())]
            self.has_dead_nodes = bool(self._dead_ranks)
            fits = set(range(len(self.names))).issuperset(chain.from_iterable(self.orders))
            self.store_fields: Mapping[str, Mapping[str, Any]] = welcome["stores"]
            """All settings of each store as the node sent them, including those that only nodes use."""
            self.added_stores: frozenset[str] = frozenset(welcome["added_stores"])
            """The stores that were added by a change of the cluster's store settings (R120)."""
            self._stores = {name: parse_settings(stats) for name, stats in welcome["stores"].items()}
        except (TypeError, ValueError, AttributeError) as error:
            raise NotConnected(f"node {welcome['name']} sent an invalid cluster description: {error}") from error
        if not fits or len(self.preference) != self.partitions or not self.partitions:
            raise NotConnected(f"node {welcome['name']} sent a partition table that does not match its node list")
        self.scan_plans = ScanPlans()
        self._undeclared = {**self.store_fields.get("default", {}), **NOT_INHERITED}
        self._default = parse_settings(self._undeclared)
        self.tagged = tuple(f"{name}\0".encode() for name, settings in self._stores.items() if settings.hash_tags)
        """The key prefixes of the stores that partition their keys by `{hash tag}` (R162).

        Each prefix is a store's name followed by a zero byte.
        """

    def settings(self, store: str) -> StoreSettings:
        """Return the settings of a store. A store that is not configured has those of "default", but no hash tags."""
        return self._stores.get(store, self._default)

    def all_settings(self, store: str) -> dict[str, Any]:
        """Return every setting of a store, including those that only nodes use."""
        return {**asdict(self.settings(store)), **self.store_fields.get(store, self._undeclared)}

    @property
    def stores(self) -> Iterable[str]:
        """The names of the stores in the cluster's configuration."""
        return self._stores.keys()

    def preference_with_gaps(self) -> Sequence[tuple[int | None, ...]]:
        """Return `preference` with None in the place of each node that is declared dead.

        No fallback takes over from such a node, so only these lists tell which nodes are replicas (R41).
        """
        return self._preference_with_gaps if self._dead_ranks else self.preference

    @cached_property
    def _preference_with_gaps(self) -> Sequence[tuple[int | None, ...]]:
        orders: list[list[int | None]] = [[*order] for order in self.preference]
        for order, ranks in zip(orders, self._dead_ranks, strict=False):
            for rank in ranks:
                order.insert(rank, None)
        return list(map(tuple, orders))

    def remaining(self, partition: int, copies: int) -> int:
        """Return how many of a partition's `copies` replicas are not declared dead. They lead its `preference`."""
        if partition >= len(self._dead_ranks):
            return copies
        return copies - sum(rank < copies for rank in self._dead_ranks[partition])

    def owner_names(self, partition: int, copies: int) -> list[str]:
        """Return the names of a partition's `remaining` replicas, in preference order."""
        return [self.names[index] for index in self.preference[partition][: self.remaining(partition, copies)]]

    def grouped(self, partitions: Sequence[int] = ()) -> Mapping[int, Sequence[int]]:
        """Group `partitions`, or all if it is empty, by preference list. Each group's key is its first partition."""
        if not partitions:
            return self._groups
        orders = self.preference_with_gaps()
        groups: dict[tuple[int | None, ...], list[int]] = {}
        for partition in partitions:
            groups.setdefault(orders[partition], []).append(partition)
        return {group[0]: group for group in groups.values()}

    @cached_property
    def _groups(self) -> Mapping[int, Sequence[int]]:
        return self.grouped(range(self.partitions))

    def copies(self, name: bytes) -> int:
        """Return the number of replicas of the store-qualified key `name`."""
        return self.settings_for(name).replicas

    def replica_names(self, name: bytes) -> list[str]:
        """Return the names of the nodes that hold the key `name`, in alphabetical order."""
        return sorted(self.owner_names(self.partition(name), self.copies(name)))

    def store_type(self, name: bytes) -> str:
        """Return the type of the store that holds the key `name`: "value", "counter", "set" or "siblings"."""
        return self.settings_for(name).type

    def settings_for(self, name: bytes) -> StoreSettings:
        """Return the settings of the store that holds the key `name`."""
        return self.settings(name.partition(b"\0")[0].decode())

    def partition(self, name: bytes) -> int:
        """Return the partition of `name`, which consists of a store's name, a zero byte and a key."""
        return name_hash(self.tag_name(name) or name) % self.partitions

    def tag_name(self, name: bytes) -> bytes:
        """Return the bytes that select the partition of the key `name`, if the key has a hash tag (text in braces).

        The result consists of the store's name, a zero byte and the tag. It is empty if the key has no tag, or if its
        store does not use tags.
        """
        return tag_name(name) if name.startswith(self.tagged) else b""

    def prefix_partitions(self, store: str, prefix: str) -> Sequence[int]:
        """Return the one partition that holds all keys with `prefix`, if the prefix contains a whole `{hash tag}`.

        Otherwise, or if the store does not use tags, return an empty sequence (R164).
        """
        tag = self.tag_name(f"{store}\0{prefix}".encode())
        return (name_hash(tag) % self.partitions,) if tag else ()
