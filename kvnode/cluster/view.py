"""The cluster as one node sees it: which nodes there are, and where each key lives.

Decides: what a valid name is (lengths and UTF-8) and which placement it has.  Leaves to others: what an epoch is
(`core.membership`), the ring's table (`core.ring`), and who of the owners is alive (`peers`).

A view goes by one epoch at a time, and by the next from `adopt` on.  What an epoch says of a key is its `Placement`,
which never changes: whoever began with one goes on by it, and his messages carry its epoch (R40).

Nodes are known by their indexes in a list that only grows, and a set of them is a number with one bit for each.  There
is one placement for each store configuration and partition, made when an epoch begins, so a request costs one hash and
two look-ups.  Stores that the configuration does not mention share those of "default".

Which ring follows is decided under a key of its own (`ring_key`), which lives on all nodes and in its epoch only (R39).
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Any, Final, NamedTuple

from xxhash import xxh3_64_intdigest

from kvclient.wire.values import KEY_BYTES_MAX, STORE_BYTES_MAX
from kvnode.config import DEFAULT_STORE, Config, StoreConfig
from kvnode.core.membership import Epoch
from kvnode.core.quorum import NO_QUORUMS, Quorums, Voters
from kvnode.core.ring import RingNode, RingRecord, get_ring

EPOCH: Final = 1
"""That in which a cluster is founded."""
RING_PREFIX: Final = b"\xff\xfe"
"""In the place of a partition's number, before keys under which the next ring is decided."""
_RINGS: Final = b"\0ring/"
_DIGITS_MAX: Final = 18
_STORE_FIELDS: Final = (
    "replicas", "q1", "q2", "r", "w", "consistency", "concurrency", "durability", "mix", "ttl_s", "type",
)  # fmt: skip
_FALLBACKS_TOLD: Final = 2
"""Of each partition: a client may ask any node, but of 160 it would get a table of 800 KB, from each of them."""
_LIMITS: Final = (
    "value_bytes_max", "timeout_s", "timeout_s_max", "link_requests_max", "scan_page_max", "max_offset_ms",
)  # fmt: skip


class BadName(ValueError):
    """A request's store or key name is outside its bounds; the text says which and how."""


class Placement(NamedTuple):
    """One partition of one store configuration."""

    prefix: bytes
    """First two bytes of the row key: the partition."""
    preference: tuple[int, ...]
    """All nodes that answer clients, best first: the owners, then the fallbacks."""
    owners: tuple[int, ...]
    """In a joint ring the next ones, too, behind those of now."""
    members: int
    """The owners as bits."""
    quorums: Quorums
    store: StoreConfig
    others: tuple[int, ...]
    """The owners without this node."""
    is_local: bool
    """True if this node is an owner that answers clients: not before the ring is its own alone."""
    voters: Voters
    epoch: int


class View:
    """The nodes, and the placements of every store and partition."""

    def __init__(self, config: Config, home: int, epoch: Epoch | None = None) -> None:
        """`home` is this node's own index; without an `epoch` it is the first, as the configuration has it."""
        self.local = home
        self.local_bit = 1 << home
        self.names = [node.id for node in config.nodes]
        """Of all nodes since this process began; the indexes of those that have left are not used again."""
        self.others: list[int] = []
        """The other nodes that there are."""
        self.partitions = config.partitions
        self._stores = config.stores
        self._types = types_digest(config)
        self.unsynced = {name.encode() for name, store in config.stores.items() if store.durability == "os"}
        """Stores whose rows nobody waits for."""
        self.grace_ms_min = 1000 * min(store.gc_grace_s for store in config.stores.values())
        """The shortest gc_grace of any store: what is younger is stale in none (R37)."""
        self.max_offset_ms = config.limits.max_offset_ms
        self.adopt(epoch or initial_epoch(config))

    def adopt(self, epoch: Epoch) -> None:
        """Go by another epoch from now on."""
        self.membership = epoch
        self.epoch = epoch.number
        self.partitions = epoch.ring.partitions
        self.names += [node.id for node in epoch.live_nodes if node.id not in self.names]
        self.others = [at for node in epoch.live_nodes if (at := self.names.index(node.id)) != self.local]
        old = _Layout(epoch, epoch.ring, self.names)
        new = _Layout(epoch, epoch.next, self.names) if epoch.next is not None else old
        self.digest = old.table.digest(epoch.ring.stores) ^ self._types
        """Equal at two nodes of one epoch iff they place and count every key alike, and agree on the types of stores
        (R89)."""
        self.preference = old.preference
        """For each partition all nodes that answer clients, best first."""
        self.stores = dict(self._stores)
        for name in (*self._stores, *epoch.ring.stores):
            store = self._stores.get(name) or replace(self._stores[DEFAULT_STORE], name=name)
            self.stores[name] = store.with_quorums(*epoch.ring.quorums(name))
        alike: dict[tuple[int, Quorums, int, Quorums], Voters] = {}
        self._tables = {}
        models: dict[tuple[Quorums, Quorums], list[Placement]] = {}
        for name, store in self.stores.items():
            numbers = old.ring.quorums(name), new.ring.quorums(name)
            if numbers not in models:
                models[numbers] = [self._place(store, at, old, new, alike) for at in range(self.partitions)]
            # made anew for each store they were half of the pause that a change is to a node with many partitions
            self._tables[name.encode()] = [placement._replace(store=store) for placement in models[numbers]]
        self._default = self._tables[b"default"]
        self.ranges = [
            {store.replicas: self._tables[name.encode()][partition] for name, store in self.stores.items()}
            for partition in range(self.partitions)
        ]
        """Of each partition, for every number of copies, who has them."""
        self.voters = list(alike.values())
        """Those of all keys, each once."""
        self._rings = self._place_rings(epoch)

    @property
    def is_active(self) -> bool:
        """False until this node has forgotten what it must not know in the present ring: it answers nobody (R42)."""
        return self.epoch == self.membership.number

    def index_of(self, name: str) -> int:
        """Return the index of a node, which may have left long ago."""
        if name not in self.names:
            self.names.append(name)
        return self.names.index(name)

    def _place(
        self,
        store: StoreConfig,
        partition: int,
        old: _Layout,
        new: _Layout,
        alike: dict[tuple[int, Quorums, int, Quorums], Voters],
    ) -> Placement:
        owners, quorums = old.owners(store.name, partition)
        members, joining, joining_quorums = _bits(owners), 0, NO_QUORUMS
        also: tuple[int, ...] = ()
        if new is not old:
            also, joining_quorums = new.owners(store.name, partition)
            joining = _bits(also)
            if joining == members and joining_quorums == quorums:
                joining, joining_quorums = 0, NO_QUORUMS
        sets = (members, quorums, joining, joining_quorums)
        all_owners = tuple(dict.fromkeys([*owners, *also]))
        return Placement(
            partition.to_bytes(2, "big"),
            self.preference[partition],
            all_owners,
            members | joining,
            quorums,
            store,
            tuple(index for index in all_owners if index != self.local),
            self.local in owners,
            alike.setdefault(sets, Voters(*sets)),
            self.epoch,
        )

    def _place_rings(self, epoch: Epoch) -> Placement:
        """Return who decides which ring follows: all of now, never those that are yet to come (R39)."""
        owners = tuple(self.names.index(node.id) for node in epoch.ring.nodes if node.node_id not in epoch.dead)
        half, members = len(owners) // 2 + 1, _bits(owners)
        quorums = Quorums(len(owners), half, half)
        others = tuple(index for index in owners if index != self.local)
        store, voters = self.stores[DEFAULT_STORE], Voters(members, quorums)
        return Placement(
            RING_PREFIX, owners, owners, members, quorums, store, others, self.local in owners, voters, self.epoch
        )

    def placements(self, partition: int) -> list[Placement]:
        """Return the placements that a partition has in all stores."""
        return [table[partition] for table in self._tables.values()]

    def of_key(self, key: bytes) -> Placement:
        """Return the placement of a row key.  One under which an earlier or later ring is decided has that epoch: no
        node answers a question about it.  Raises BadName."""
        if not key.startswith(RING_PREFIX):
            return self.of(key[2:])
        number = key[len(RING_PREFIX) + len(_RINGS) :]
        if not key.startswith(_RINGS, 2) or not number.isdigit() or len(number) > _DIGITS_MAX:
            raise BadName("not the key of a ring")
        return self._rings if int(number) == self.epoch else self._rings._replace(epoch=int(number), is_local=False)

    def of(self, name: bytes) -> Placement:
        """Return the placement of `store + 0x00 + key`.  Raises BadName."""
        store, separator, key = name.partition(b"\0")
        if not separator or not 0 < len(key) <= KEY_BYTES_MAX or not 0 < len(store) <= STORE_BYTES_MAX:
            raise BadName(_complaint(store, separator, key))
        if not name.isascii():
            _check_utf8(name)
        return self._tables.get(store, self._default)[xxh3_64_intdigest(name) % self.partitions]

    def of_partition(self, store: str, partition: int) -> Placement:
        """Return the placement of the keys that a store has in a partition."""
        return self._tables.get(store.encode(), self._default)[partition]

    def owns(self, key: bytes) -> bool:
        """Return whether this node is an owner of a row key, or is to be one."""
        placement = self.of_key(key)
        return placement.epoch == self.membership.number and bool(placement.members & self.local_bit)

    def is_row_key(self, key: bytes) -> bool:
        """Return whether a row key is a name behind the number of its partition.  A key that is none would be read as
        something else, or stop whoever meets its row."""
        try:
            return self.of_key(key).prefix == key[:2]
        except BadName:
            return False

    def grace_ms(self, key: bytes) -> int:
        """Return the age from which an eventual write that comes late may be older than a purge (R37)."""
        return 1000 * self.of_key(key).store.gc_grace_s

    def settle_after_ms(self, key: bytes) -> int:
        """Return how long a tombstone is anchored before it is settled (R35): longer than `grace_ms` by what two clocks
        may differ in judging that age."""
        return self.grace_ms(key) + 2 * self.max_offset_ms


class _Layout:
    """Who owns what in one ring, by the indexes of a view; the dead own nothing."""

    def __init__(self, epoch: Epoch, ring: RingRecord, names: list[str]) -> None:
        self.ring = ring
        self.table = get_ring(ring.nodes, ring.partitions)
        indexes = [-1 if node.node_id and node.node_id in epoch.dead else names.index(node.id) for node in ring.nodes]
        self._orders = [tuple(indexes[at] for at in order) for order in self.table.preference]
        self.preference = [tuple(at for at in order if at >= 0) for order in self._orders]

    def owners(self, store: str, partition: int) -> tuple[tuple[int, ...], Quorums]:
        """Return the living owners of a partition, best first, and their numbers."""
        quorums = self.ring.quorums(store)
        order = self._orders[partition][: quorums.n]
        living = tuple(at for at in order if at >= 0)
        return living, quorums.without(len(order) - len(living))


def _bits(nodes: Iterable[int]) -> int:
    return sum(1 << index for index in nodes)


def ring_key(epoch: int) -> bytes:
    """Return the row key under which it is decided which ring follows an epoch."""
    return b"%b%b%d" % (RING_PREFIX, _RINGS, epoch)


def initial_epoch(config: Config) -> Epoch:
    """Return the first epoch of a cluster that is started with this configuration."""
    return Epoch(EPOCH, ring_record(config), None, {node.id: (node.host, node.port) for node in config.nodes})


def ring_record(config: Config) -> RingRecord:
    """Return what a configuration says of where keys live and how many copies count."""
    nodes = tuple(RingNode(node.id, node.zone, node.weight) for node in config.nodes)
    numbers = {name: Quorums(store.replicas, store.q1, store.q2) for name, store in config.stores.items()}
    default = numbers[DEFAULT_STORE]
    others = {name: found for name, found in numbers.items() if found != default}
    return RingRecord(config.partitions, nodes, {DEFAULT_STORE: default, **others})


def types_digest(config: Config) -> int:
    """Return a number that is equal for two configurations iff their stores have the same types; 0: values in all."""
    typed = sorted((name, store.type) for name, store in config.stores.items() if store.type != StoreConfig.type)
    return xxh3_64_intdigest(repr(typed).encode()) if typed else 0


def table_for_clients(config: Config, view: View) -> dict[str, Any]:
    """Return the fields that a WELCOME to a client has beside those to a node."""
    told = max(store.replicas for store in view.stores.values()) + _FALLBACKS_TOLD
    nodes = sorted({index for order in view.preference for index in order})
    numbers = {index: number for number, index in enumerate(nodes)}
    return {
        "nodes": [[view.names[index], *view.membership.addresses[view.names[index]]] for index in nodes],
        "partitions": view.partitions,
        "preference": [[numbers[index] for index in order[:told]] for order in view.preference],
        "stores": {
            name: {field: getattr(store, field) for field in _STORE_FIELDS} for name, store in view.stores.items()
        },
        "limits": {name: getattr(config.limits, name) for name in _LIMITS},
    }


def _check_utf8(name: bytes) -> None:
    try:
        name.decode()
    except UnicodeDecodeError as error:
        raise BadName(f"store and key must be UTF-8: {error}") from None


def _complaint(store: bytes, separator: bytes, key: bytes) -> str:
    if not separator:
        return "a name is store, a zero byte, key; there is no zero byte in it"
    if not 0 < len(store) <= STORE_BYTES_MAX:
        return f"a store name has 1 to {STORE_BYTES_MAX} bytes, not {len(store)}"
    return f"a key has 1 to {KEY_BYTES_MAX} bytes of UTF-8, not {len(key)}"
