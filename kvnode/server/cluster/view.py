"""The cluster as one node sees it: the list of nodes, and the replicas of each key.

A view uses one epoch (a numbered membership) at a time; `adopt` switches to the next. The `Placement` of a key lists
its replicas and quorums in one epoch, and is immutable. An operation keeps the placement that it started with, and its
messages carry that placement's epoch (R40).

A node is identified by its index in an append-only list, and a set of nodes is a bitmask. The placements of every store
and partition are computed when an epoch begins, so routing a request costs one hash and two lookups. Stores that are
not configured share the placements of "default". Store and key names are validated (length and UTF-8) during the
lookup.

A *row key* is a partition number, a store name and a key. Changing the `hash_tags` setting of an empty store assigns
its keys to other partitions, but a read, a watch or a hint may still hold a row key with the old number. Such a *stale*
row key has no replicas, so it gets no votes and is never stored (R163).

The next ring is chosen by Paxos on a special key (`ring_key`), which is replicated on all nodes and exists only in its
own epoch (R39). See also `core.membership` and `core.ring`.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple

from xxhash import xxh3_64_digest, xxh3_64_intdigest

from kvclient.wire.crdt import TYPES
from kvclient.wire.handshake import WelcomeFields
from kvclient.wire.values import KEY_BYTES_MAX, STORE_BYTES_MAX, tag_name
from kvnode.config import DEFAULT_STORE, Config, StoreConfig, store_tables
from kvnode.core.marks import mark
from kvnode.core.membership import Epoch
from kvnode.core.model.row_key import PARTITION_BYTES, name_of, partition_of, partition_prefix, store_end
from kvnode.core.model.unsigned import u64_modulo
from kvnode.core.placement import spread_over_hosts
from kvnode.core.quorum import NO_QUORUMS, Quorums, Voters
from kvnode.core.ring import RingNode, RingRecord, get_ring
from kvnode.core.store_record import Tables, tagged
from kvnode.server.cluster.replica_counts import ReplicaCounts
from kvnode.server.cluster.write_fence import WriteFence
from kvnode.server.metrics import StoreTraffic

EPOCH: Final = 1
"""Number of a cluster's initial epoch."""
RING_PREFIX: Final = b"\xff\xfe"
"""The first two bytes of the internal keys on which Paxos decides membership changes.

All other row keys begin with a partition number instead.
"""
_RINGS: Final = b"\0ring/"
_DIGITS_MAX: Final = 18
_name_digest: Final = xxh3_64_digest
"""The hash function that assigns a key to its partition.

It computes the same hash as the client's `name_hash`. It returns the hash as eight big-endian bytes, because compiled
code reads those faster.
"""
_CLIENT_FALLBACKS: Final = 2
"""Number of nodes beyond the replicas that the clients' routing table lists for each partition.

Any node can serve a client, but listing all of them would make the table 800 KB in a cluster of 160 nodes.
"""


class BadName(ValueError):
    """The store or key name in a request is invalid. The message says which, and why."""


class Placement(NamedTuple):
    """The replicas and quorum sizes of one partition of one store in one epoch."""

    prefix: bytes
    """The partition number, as the first two bytes of the row key."""
    preference: tuple[int, ...]
    """All nodes that serve clients, in preference order: the replicas, then the fallbacks."""
    owners: tuple[int, ...]
    """The replicas. During a membership change, the future replicas follow the current ones."""
    members: int
    """Bitmask of the replicas, which are the nodes in `owners`."""
    quorums: Quorums
    store: StoreConfig
    others: tuple[int, ...]
    """The indexes of the replicas (`owners`), except for the local node."""
    is_local: bool
    """True if the local node is a current replica. A node that is still joining the replica set does not count."""
    voters: Voters
    epoch: int
    traffic: StoreTraffic | None = None
    """The store's request counters, or None for a store that the configuration does not list."""
    is_crdt: bool = False
    """Whether the store holds CRDTs."""


class View:
    """The nodes of the cluster, and the placement of every store and partition in the current epoch."""

    def __init__(
        self,
        config: Config,
        local: int,
        epoch: Epoch | None = None,
        stores: Tables | None = None,
        *,
        is_repair_held: bool = False,
    ) -> None:
        """Build the view of the cluster for the node with index `local`.

        `epoch` is the membership to start from. `stores` are the store settings to use until the cluster has agreed on
        some (R120). Both default to what `config` describes.
        """
        self.local = local
        self.local_bit = 1 << local
        self.names = [node.id for node in config.nodes]
        """Names of all nodes known since this process started, by index. The index of a removed node is not reused."""
        self.others: list[int] = []
        """Indexes of the other live nodes."""
        self.partitions = config.partitions
        self.store_tables: Tables = stores or store_tables.to_tables(config.stores)
        """The store settings in use, except for the quorum sizes."""
        self.stores: dict[str, StoreConfig] = {}
        self.traffic: dict[str, StoreTraffic] = {}
        self.fence = WriteFence()
        self.newly_strong_only: set[str] = set()
        """Stores that were just changed to allow only strong operations (R120).

        They still accept eventual writes until the clients have learned of the change.
        """
        self.tagged: set[str] = set()
        """The stores with the `hash_tags` setting, whose keys are partitioned by the part in braces (R162)."""
        self._retagged: set[bytes] = set()
        """The stores whose `hash_tags` has changed since this process started."""
        self._refuses_undeclared = config.undeclared_stores == "refuse"
        self.checks_names = False
        """Whether requests can be rejected because of their store, so that `check_name` must be called for each."""
        self.max_offset_ms = config.limits.max_offset_ms
        self.is_repair_held = is_repair_held
        """Whether replicas that missed writes stay stale until a read or a manual repair updates them (R182)."""
        epoch = epoch or initial_epoch(config)
        self.counts = ReplicaCounts(epoch.ring)
        self.membership = epoch
        self.adopt(epoch)

    def adopt(self, epoch: Epoch) -> None:
        """Switch to `epoch` and recompute all placements."""
        self.ends_change = self.membership.is_joint and epoch.number == self.membership.number + 1
        """Whether this node has come to the current ring from the joint ring that it completes or aborts."""
        self.has_streamed = False
        """Whether this node has reported that the current membership change need not wait for its streams (R42)."""
        self.membership = epoch
        self.counts.adopt(epoch)
        self.epoch = epoch.number
        self.partitions = epoch.ring.partitions
        self.names += [node.id for node in epoch.live_nodes if node.id not in self.names]
        self.others = [at for node in epoch.live_nodes if (at := self.names.index(node.id)) != self.local]
        old = _Layout(epoch, epoch.ring, self.names)
        new = _Layout(epoch, epoch.next, self.names) if epoch.next is not None else old
        self._placement_digest = old.table.digest(epoch.ring.stores)
        self._adopt_stores(epoch)
        self.digest = self.digest_with(self.store_tables)
        """A hash of the replica placement, quorum sizes, store types and hash tags. Two nodes in the same epoch
        compare it to check that they agree on these (R89).
        """
        self.preference = old.preference
        """For each partition, all nodes that serve clients, in preference order."""
        alike: dict[tuple[int, Quorums, int, Quorums], Voters] = {}
        self._tables = {}
        self.traffic = {name: self.traffic.get(name) or StoreTraffic() for name in self.stores}
        models: dict[tuple[Quorums, Quorums], list[Placement]] = {}
        for name, store in self.stores.items():
            numbers = (old.ring.quorums(name), new.ring.quorums(name))
            traffic = self.traffic[name]
            if numbers not in models:
                models[numbers] = [self._place(store, at, old, new, alike) for at in range(self.partitions)]
            # Stores with equal quorums share the computation. With many partitions, repeating it would double the pause
            # that a membership change causes.
            self._tables[name.encode()] = [
                each._replace(store=store, traffic=traffic, is_crdt=store.type in TYPES) for each in models[numbers]
            ]
        undeclared = self.stores[DEFAULT_STORE].inherited_by(DEFAULT_STORE)
        self._default = [each._replace(store=undeclared, traffic=None) for each in self._tables[b"default"]]
        self._recent_store, self._recent_table = b"\0", self._default
        """The store of the latest lookup (its name and a zero byte) and its placements, cached for the next lookup."""
        self._recent_has_tags = False
        self.ranges = [
            {store.replicas: self._tables[name.encode()][partition] for name, store in self.stores.items()}
            for partition in range(self.partitions)
        ]
        """For each partition, a map from each replication factor in use to the partition's replicas and quorums."""
        self.voters = list(alike.values())
        """The distinct combinations of replica set and quorum sizes that any partition of any store uses."""
        self._rings = self._place_rings(epoch)

    def _adopt_stores(self, epoch: Epoch) -> None:
        """Rebuild `self.stores` from the store settings and quorum sizes of `epoch`.

        If the epoch has no store settings, this node's own are used.
        """
        if epoch.stores.tables:
            self.store_tables = store_tables.with_defaults(epoch.stores.tables)
        self.fence.set_decided(epoch.stores.fenced)
        before = self.stores
        declared = store_tables.from_tables(self.store_tables)
        self.stores = {}
        for name in (*declared, *epoch.ring.stores):
            store = declared.get(name) or declared[DEFAULT_STORE].inherited_by(name)
            self.stores[name] = store.with_quorums(*epoch.ring.quorums(name))
            # Clients do not know of the change yet, so their eventual writes are accepted a little longer (R120).
            if before and store.mix == "strong-only" and before.get(name, before[DEFAULT_STORE]).mix != store.mix:
                self.newly_strong_only.add(name)
        had_tags = self.tagged
        self.tagged = set(tagged(self.store_tables))
        if before:
            self._retagged |= {name.encode() for name in had_tags ^ self.tagged}
        self.checks_names = self._refuses_undeclared or bool(epoch.stores.fenced)
        self.unsynced = {name.encode() for name, store in self.stores.items() if store.durability == "os"}
        """Names of the stores whose writes are acknowledged without a disk sync."""
        self.has_budgets: bool = any(store.bytes_max for store in self.stores.values())
        """Whether any store has a size limit (`bytes_max`). If not, requests skip the check of that limit (R130)."""
        self.grace_ms_min = 1000 * min(store.gc_grace_s for store in self.stores.values())
        """The shortest tombstone retention time (gc_grace) of any store.

        An eventual write younger than this is never rejected for its age (R37).
        """

    def use_own_stores(self, tables: Tables) -> None:
        """Use the store settings `tables` until the cluster agrees on shared settings.

        `tables` comes from this node's own cluster file.
        """
        assert self.is_active
        self.store_tables = tables
        self.adopt(self.membership)

    def digest_with(self, tables: Tables) -> int:
        """Return the configuration hash that nodes compare in handshakes, computed with the store settings `tables`.

        It covers the replica placement, quorum sizes, store types and hash tags.
        """
        return self._placement_digest ^ types_digest(tables)

    @property
    def is_active(self) -> bool:
        """Whether this node takes part in the current epoch.

        It is false until the node has deleted the stale rows that it must not use in the new ring (R42). Until then,
        the node rejects other nodes' requests.
        """
        return self.epoch == self.membership.number

    def index_of(self, name: str) -> int:
        """Return the index of the node `name`, assigning a new one if the node is not in the list."""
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
        members = _bits(owners)
        joining = 0
        joining_quorums = NO_QUORUMS
        also: tuple[int, ...] = ()
        if new is not old:
            also, joining_quorums = new.owners(store.name, partition)
            joining = _bits(also)
            # A partition that the change does not move needs only one quorum, and keeps its fast reads (R41).
            if joining == members and joining_quorums == quorums:
                joining = 0
                joining_quorums = NO_QUORUMS
        sets = (members, quorums, joining, joining_quorums)
        all_owners = tuple(dict.fromkeys([*owners, *also]))
        return Placement(
            partition_prefix(partition),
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
        """Return the replicas and quorums for the Paxos decision on the next ring.

        Only the members of `epoch` vote (R39).
        """
        owners = tuple(self.names.index(node.id) for node in epoch.ring.nodes if node.node_id not in epoch.dead)
        half = len(owners) // 2 + 1
        members = _bits(owners)
        quorums = Quorums(len(owners), half, half)
        others = tuple(index for index in owners if index != self.local)
        store = self.stores[DEFAULT_STORE]
        voters = Voters(members, quorums)
        return Placement(
            RING_PREFIX, owners, owners, members, quorums, store, others, self.local in owners, voters, self.epoch
        )

    def placements(self, partition: int) -> list[Placement]:
        """Return the placements of `partition` in all stores."""
        return [table[partition] for table in self._tables.values()]

    def of_key(self, key: bytes) -> Placement:
        """Return the replicas and quorums of a row key (partition number, store and key). Raises BadName.

        There are two special cases:

        - A change of a store's `hash_tags` can make the partition number in a row key outdated. Such a key gets no
          replicas.
        - Each epoch has an internal key on which Paxos chooses the next ring. If that key belongs to another epoch, its
          placement carries the other epoch's number, so every node rejects requests for it.
        """
        if not key.startswith(RING_PREFIX):
            placement = self.of(name_of(key))
            if self._retagged and not key.startswith(placement.prefix):
                mark("stale-row-key")
                return _without_replicas(placement)
            return placement
        number = key[len(RING_PREFIX) + len(_RINGS) :]
        if not key.startswith(_RINGS, PARTITION_BYTES) or not number.isdigit() or len(number) > _DIGITS_MAX:
            raise BadName("invalid ring key")
        return self._rings if int(number) == self.epoch else self._rings._replace(epoch=int(number), is_local=False)

    def of(self, name: bytes) -> Placement:
        """Return the replicas and quorums of `name`, which is a store name, a zero byte and a key. Raises BadName.

        The last store is cached, because consecutive requests usually name the same one (decision 0006).
        """
        is_recent = name.startswith(self._recent_store)
        store_bytes = len(self._recent_store) - 1 if is_recent else store_end(name, 0)
        if not 0 < store_bytes <= STORE_BYTES_MAX or not 0 < len(name) - store_bytes - 1 <= KEY_BYTES_MAX:
            raise BadName(_describe_bad_name(*name.partition(b"\0")))
        if not name.isascii():
            _check_utf8(name)
        if not is_recent:
            self._recent_store = name[: store_bytes + 1]
            self._recent_table = self._tables.get(name[:store_bytes], self._default)
            self._recent_has_tags = bool(self.tagged) and self._recent_table[0].store.hash_tags
        if self._recent_has_tags:
            name = tag_name(name) or name
        return self._recent_table[u64_modulo(_name_digest(name), self.partitions)]

    def check_name(self, name: bytes) -> None:
        """Raise an error if the store in `name` (store, zero byte, key) accepts no requests.

        That is StoreFenced while the store's type or `hash_tags` is changing (R163), and BadName if the store is not in
        the configuration and the cluster refuses such stores.
        """
        store = name.partition(b"\0")[0]
        if self.is_fenced(store.decode()):
            self.fence.check(name)
        if self._refuses_undeclared and store not in self._tables:
            raise BadName(
                f'store {store.decode()!r} is not declared, and the cluster has undeclared_stores = "refuse"; check'
                " the name, or add a [stores.NAME] table to the cluster file and run `kvnode apply`"
            )

    def is_fenced(self, store: str) -> bool:
        """Return whether the cluster has blocked requests to `store` while its type or `hash_tags` changes."""
        return store in self.membership.stores.fenced

    def of_store(self, store: str) -> list[Placement]:
        """Return the placement of each partition of a store."""
        return self._tables.get(store.encode(), self._default)

    def of_partition(self, store: str, partition: int) -> Placement:
        """Return the placement of one partition of a store."""
        return self.of_store(store)[partition]

    def owns(self, key: bytes) -> bool:
        """Return whether this node is a current or future replica of a row key."""
        placement = self.of_key(key)
        return placement.epoch == self.membership.number and bool(placement.members & self.local_bit)

    def is_row_key(self, key: bytes) -> bool:
        """Return whether `key` is a valid name prefixed with its correct partition number.

        A row with any other key would be misinterpreted, or would crash the code that reads it.
        """
        try:
            return key.startswith(self.of_key(key).prefix)
        except BadName:
            return False

    def may_load(self, key: bytes) -> bool:
        """Return whether the local replica may load the row key `key` into its cache.

        Any valid row key may be loaded. So may a key whose partition number is outdated because its store's `hash_tags`
        has changed. Nothing is ever stored under an outdated key.
        """
        return self.is_row_key(key) or (bool(self._retagged) and self._is_stale(key))

    def _is_stale(self, key: bytes) -> bool:
        name = name_of(key)
        if name.partition(b"\0")[0] not in self._retagged:
            return False
        numbers = [u64_modulo(_name_digest(placed), self.partitions) for placed in (name, tag_name(name) or name)]
        return any(self.is_row_key(partition_prefix(number) + name) for number in numbers) and (
            partition_of(key) in numbers
        )

    def grace_ms(self, key: bytes) -> int:
        """Return the tombstone retention time (gc_grace) of the key's store, in milliseconds.

        An eventual write older than this may predate a delete whose tombstone was already purged (R37).
        """
        return 1000 * self.of_key(key).store.gc_grace_s

    def settle_after_ms(self, key: bytes) -> int:
        """Return the grace period of a dead key, after which its row is ripe for the purge (R270).

        This is `grace_ms` plus the maximum difference between two clocks.
        """
        return self.settle_after_ms_in(self.of_key(key).store)

    def settle_after_ms_in(self, store: StoreConfig) -> int:
        """Return `settle_after_ms` for the keys of `store`."""
        return 1000 * store.gc_grace_s + 2 * self.max_offset_ms


class _Layout:
    """The replicas of each partition in one ring, as node indexes of a view. Nodes declared dead are left out."""

    def __init__(self, epoch: Epoch, ring: RingRecord, names: list[str]) -> None:
        self.ring = ring
        self.table = get_ring(ring.nodes, ring.partitions)
        indexes = [-1 if node.node_id and node.node_id in epoch.dead else names.index(node.id) for node in ring.nodes]
        self._orders = [tuple(indexes[at] for at in order) for order in self.table.preference]
        self.preference = [tuple(at for at in order if at >= 0) for order in self._orders]

    def owners(self, store: str, partition: int) -> tuple[tuple[int, ...], Quorums]:
        """Return a partition's replicas that are not declared dead, in preference order, and their quorum sizes."""
        quorums = self.ring.quorums(store)
        order = self._orders[partition][: quorums.n]
        living = tuple(at for at in order if at >= 0)
        return living, quorums.without(len(order) - len(living))


def changing_voters(joint: Epoch, names: list[str]) -> list[Voters]:
    """Return the distinct voters of the keys whose replicas or quorums change in `joint`, as indexes of `names`."""
    assert joint.next is not None
    old = _Layout(joint, joint.ring, names)
    new = _Layout(joint, joint.next, names)
    stores = {(old.ring.quorums(name), new.ring.quorums(name)): name for name in [*old.ring.stores, *new.ring.stores]}
    found: set[tuple[int, Quorums, int, Quorums]] = set()
    for store in stores.values():
        for partition in range(joint.ring.partitions):
            owners, quorums = old.owners(store, partition)
            joining, joining_quorums = new.owners(store, partition)
            if _bits(owners) != _bits(joining) or quorums != joining_quorums:
                found.add((_bits(owners), quorums, _bits(joining), joining_quorums))
    return [Voters(*sets) for sets in found]


def _without_replicas(placement: Placement) -> Placement:
    voters = Voters(0, placement.quorums)
    return placement._replace(preference=(), owners=(), members=0, others=(), is_local=False, voters=voters)


def _bits(nodes: Iterable[int]) -> int:
    return sum(1 << index for index in nodes)


def ring_key(epoch: int) -> bytes:
    """Return the internal key on which the nodes run Paxos to agree on the membership that follows `epoch`."""
    return b"%b%b%d" % (RING_PREFIX, _RINGS, epoch)


def initial_epoch(config: Config) -> Epoch:
    """Return the initial epoch of a new cluster that is started with `config`."""
    addresses = {node.id: (node.host, node.port) for node in config.nodes}
    return Epoch(EPOCH, spread_over_hosts(ring_record(config), addresses), None, addresses)


def ring_record(config: Config) -> RingRecord:
    """Return the ring that `config` describes: the nodes, the number of partitions and each store's quorum sizes."""
    nodes = tuple(RingNode(node.id, node.zone, node.weight) for node in config.nodes)
    numbers = {name: Quorums(store.replicas, store.q1, store.q2) for name, store in config.stores.items()}
    default = numbers[DEFAULT_STORE]
    others = {name: found for name, found in numbers.items() if found != default}
    return RingRecord(config.partitions, nodes, {DEFAULT_STORE: default, **others})


def crdt_types(tables: Tables) -> dict[str, str]:
    """Return a map from store name to CRDT type. Stores of plain values are left out."""
    return {store: str(table["type"]) for store, table in tables.items() if table["type"] != StoreConfig.type}


def types_digest(tables: Tables) -> int:
    """Return a digest of the stores' types and `hash_tags` settings, for comparing two configurations.

    The digest is 0 if no store has a CRDT type or uses hash tags.
    """
    typed = sorted(crdt_types(tables).items()) + [(store, "hash_tags") for store in tagged(tables)]
    return xxh3_64_intdigest(repr(typed).encode()) if typed else 0


def table_for_clients(config: Config, view: View) -> WelcomeFields:
    """Return the routing table, store settings and limits that a client receives in WELCOME."""
    listed = max(store.replicas for store in view.stores.values()) + _CLIENT_FALLBACKS
    nodes = sorted({index for order in view.preference for index in order})
    numbers = {index: number for number, index in enumerate(nodes)}
    limits = config.limits
    table: WelcomeFields = {
        "nodes": [(view.names[index], *view.membership.addresses[view.names[index]]) for index in nodes],
        "zones": {node.id: node.zone for node in view.membership.ring.nodes},
        "partitions": view.partitions,
        "preference": [[numbers[index] for index in order[:listed]] for order in view.preference],
        "stores": store_tables.to_welcome(view.stores),
        "added_stores": view.membership.stores.added,
        "limits": {
            "value_bytes_max": limits.value_bytes_max,
            "timeout_s": limits.timeout_s,
            "timeout_s_max": limits.timeout_s_max,
            "link_requests_max": limits.link_requests_max,
            "scan_page_max": limits.scan_page_max,
            "max_offset_ms": limits.max_offset_ms,
        },
    }
    if view.membership.dead:
        table["dead_ranks"] = _dead_ranks(view.membership, listed)
    return table


def _dead_ranks(epoch: Epoch, listed: int) -> list[list[int]]:
    """Return, for each partition, the positions of the nodes that are declared dead among its first `listed` nodes."""
    nodes = epoch.ring.nodes
    return [
        [rank for rank, at in enumerate(order[:listed]) if nodes[at].node_id in epoch.dead]
        for order in get_ring(nodes, epoch.ring.partitions).preference
    ]


def _check_utf8(name: bytes) -> None:
    try:
        name.decode()
    except UnicodeDecodeError as error:
        raise BadName(f"store name and key must be valid UTF-8: {error}") from None


def _describe_bad_name(store: bytes, separator: bytes, key: bytes) -> str:
    if not separator:
        return "invalid name: the zero byte between store and key is missing"
    if not 0 < len(store) <= STORE_BYTES_MAX:
        return f"store name must be 1 to {STORE_BYTES_MAX} bytes long, got {len(store)}"
    return f"key must be 1 to {KEY_BYTES_MAX} bytes of UTF-8, got {len(key)}"
