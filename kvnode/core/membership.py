"""Cluster membership epochs, and the changes between them by joint consensus (R39-R43).

Every change takes two steps, as in Raft. The first leads to a *joint* epoch, which contains the old ring and the next.
The second leads to the next ring alone, or back to the old one. In a joint epoch every quorum must be met among both
the old and the new replicas (`core.quorum.Voters`), while data is streamed to the new ones.

The functions here are pure: each validates a change and returns the epoch to propose.
`kvnode.server.rebalance.reconfiguration` reaches consensus on it, and `kvnode.server.cluster.view` applies it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

import msgpack  # type: ignore[import-untyped]

from kvclient.wire.values import BALLOT_BYTES, NO_BALLOT, Ballot
from kvnode.core.placement import spread_over_hosts
from kvnode.core.quorum import Quorums
from kvnode.core.ring import RingNode, RingRecord, get_ring
from kvnode.core.store_record import NO_RECORD, StoreRecord, record_from_list

_FORMAT: Final = 1
_FORMER_MAX: Final = 64

Address = tuple[str, int]


class ChangeRejected(Exception):
    """A membership change is not allowed. The message gives the reason and the remedy."""


class NothingToChange(ChangeRejected):
    """The ring is already the requested one."""


class OutdatedPlan(ChangeRejected):
    """The epoch is no longer the one for which the change was planned (R155)."""


class Candidate(NamedTuple):
    """A running node that is waiting to join the ring."""

    node: RingNode
    address: Address
    types: int | None = None
    """The digest of the store types in the node's handshake. It is None in a progress report, which omits it."""


class Epoch(NamedTuple):
    """The cluster's membership between two changes."""

    number: int
    """The epoch number. Epoch 1 is the initial membership from the cluster file."""
    ring: RingRecord
    """The current ring, whose replicas serve clients."""
    next: RingRecord | None
    """The target ring during a membership change; otherwise None."""
    addresses: Mapping[str, Address]
    """Each node's address at the time it joined, by node name."""
    dead: tuple[int, ...] = ()
    """Ids of the nodes in `ring` that were declared dead. They never vote again."""
    former: tuple[int, ...] = ()
    """Ids of the most recently removed members."""
    base: Ballot = NO_BALLOT
    """A ballot that every replica treats as already promised, for every key, in this epoch (R42)."""
    stores: StoreRecord = NO_RECORD
    """The store settings that the cluster has decided (R120)."""

    @property
    def is_joint(self) -> bool:
        """True while a membership change is in progress."""
        return self.next is not None

    @property
    def live_nodes(self) -> list[RingNode]:
        """The nodes of both rings that are not declared dead, each listed once."""
        nodes = (*self.ring.nodes, *(self.next.nodes if self.next else ()))
        live = [node for node in nodes if not node.node_id or node.node_id not in self.dead]
        # A node's weight may differ between the rings.
        return list({(node.id, node.node_id): node for node in live}.values())

    def member(self, name: str) -> RingNode | None:
        """Return the member called `name`, or None if there is none or it was declared dead."""
        return next((node for node in self.live_nodes if node.id == name), None)

    def pack(self) -> bytes:
        """Serialize the epoch for the network and for disk."""
        rings = [_ring_to_list(ring) for ring in (self.ring, self.next) if ring is not None]
        addresses = {name: list(address) for name, address in self.addresses.items()}
        fields = [_FORMAT, self.number, rings, addresses, list(self.dead), list(self.former), bytes(self.base)]
        if self.stores != NO_RECORD:  # these bytes are stored, so an epoch without a record keeps its shorter form
            fields.append(list(self.stores))
        packed: bytes = msgpack.packb(fields)
        return packed


def unpack(packed: bytes) -> Epoch:
    """Decode the output of `Epoch.pack`. Raises ValueError if it is malformed."""
    try:
        form, number, rings, addresses, dead, former, base, *more = msgpack.unpackb(packed)
        if form != _FORMAT or not 1 <= len(rings) <= 2 or number < 1 or len(base) not in (0, BALLOT_BYTES):
            raise ValueError(f"malformed epoch: format {form}, number {number}, {len(rings)} rings")
        stores = record_from_list(more[0]) if more else NO_RECORD
        if len(more) > 1 or (stores.tables and "default" not in stores.tables):
            raise ValueError("malformed epoch: unknown fields, or store settings without a default store")
        ring, *following = [_ring_from_list(each) for each in rings]
        places = {str(name): (str(host), int(port)) for name, (host, port) in addresses.items()}
        if {node.id for each in (ring, *following) for node in each.nodes} - set(places):
            raise ValueError("malformed epoch: a node has no address")
    except (TypeError, KeyError, AttributeError, msgpack.exceptions.UnpackException) as error:
        raise ValueError(f"malformed epoch: {error!r}") from error
    return Epoch(
        number,
        ring,
        next=following[0] if following else None,
        addresses=places,
        dead=tuple(map(int, dead)),
        former=tuple(map(int, former)),
        base=Ballot(base),
        stores=stores,
    )


def pack_ring(ring: RingRecord) -> bytes:
    """Serialize a ring's configuration (nodes, partition count and quorum sizes). `unpack_ring` decodes it."""
    packed: bytes = msgpack.packb(_ring_to_list(ring))
    return packed


def unpack_ring(packed: bytes) -> RingRecord:
    """Decode the output of `pack_ring`. Raises ValueError if it is malformed."""
    try:
        return _ring_from_list(msgpack.unpackb(packed))
    except (TypeError, ValueError, msgpack.exceptions.UnpackException) as error:
        raise ValueError(f"malformed ring: {error}") from error


def _ring_to_list(ring: RingRecord) -> list[Any]:
    return [
        ring.partitions,
        [node.to_list() for node in ring.nodes],
        {name: list(each) for name, each in ring.stores.items()},
    ]


def _ring_from_list(plain: list[Any]) -> RingRecord:
    partitions, nodes, stores = plain
    ring_nodes = tuple(_node_from_list(node) for node in nodes)
    numbers = {str(name): Quorums(*map(int, sizes)) for name, sizes in stores.items()}
    if not 1 <= partitions <= 4096 or not ring_nodes or "default" not in numbers:
        raise ValueError(
            f"a ring needs a node, 1 to 4096 partitions and a default store; got {len(ring_nodes)} nodes"
            f" and {partitions} partitions"
        )
    for name, sizes in numbers.items():
        if not sizes.intersect or not max(sizes.q1, sizes.q2) <= sizes.n <= len(ring_nodes):
            raise ValueError(
                f"store {name!r} has impossible quorums, {sizes}; expected q1 + q2 > n, q1 and q2 from 1 to n, and n"
                f" at most the {len(ring_nodes)} nodes"
            )
    return RingRecord(partitions, ring_nodes, numbers)


def _node_from_list(plain: list[Any]) -> RingNode:
    name, zone, weight, node_id, place, host = [*plain, ""] if len(plain) == 5 else plain
    return RingNode(str(name), str(zone), float(weight), int(node_id), str(place), str(host))


# -- Epoch transitions


def bind_node_ids(epoch: Epoch, ids: Mapping[str, int]) -> Epoch:
    """Return `epoch` with missing node ids filled in from `ids`, which maps names to ids.

    The first epoch contains only names (R1). Raises ChangeRejected if a node's id is unknown because it has never
    connected.
    """
    if unknown := [node.id for node in epoch.ring.nodes if not node.node_id and not ids.get(node.id)]:
        raise ChangeRejected(
            f"the cluster file lists nodes that have never connected ({', '.join(unknown)}); start every listed node"
            " once before the first change of the ring or the store settings"
        )
    nodes = tuple(node if node.node_id else node._replace(node_id=ids[node.id]) for node in epoch.ring.nodes)
    return epoch._replace(ring=epoch.ring._replace(nodes=nodes))


def begin_change(epoch: Epoch, ring: RingRecord, addresses: Mapping[str, Address], dead: tuple[int, ...] = ()) -> Epoch:
    """Return the joint epoch that starts a change to `ring`.

    Raises ChangeRejected if another change is in progress or `ring` has too few nodes for the replication factor.
    """
    check_idle(epoch)
    gone = tuple(dict.fromkeys([*epoch.dead, *dead]))
    _check_enough_nodes(epoch, ring, gone)
    assert ring.partitions == epoch.ring.partitions
    joint = epoch._replace(number=epoch.number + 1, next=ring, addresses={**epoch.addresses, **addresses}, dead=gone)
    return _successor(epoch, joint)


def finish_change(epoch: Epoch, base: Ballot) -> Epoch:
    """Return the epoch that completes a change, once the new replicas have received all data."""
    assert epoch.next is not None
    stay = {node.node_id for node in epoch.next.nodes}
    gone = [node.node_id for node in epoch.ring.nodes if node.node_id not in stay]
    stable = _next_stable_epoch(epoch, epoch.next)._replace(
        dead=tuple(one for one in epoch.dead if one in stay),
        former=(*epoch.former, *gone)[-_FORMER_MAX:],
        base=max(epoch.base, base),
    )
    return _successor(epoch, stable)


def abort_change(epoch: Epoch) -> Epoch:
    """Return the epoch that aborts a change and restores the old ring, which is always safe (R43).

    Raises ChangeRejected if no change is in progress.
    """
    if epoch.next is None:
        raise ChangeRejected(f"no membership change is in progress; the current ring is {epoch.number}")
    return _successor(epoch, _next_stable_epoch(epoch, epoch.ring))


def _next_stable_epoch(epoch: Epoch, ring: RingRecord) -> Epoch:
    addresses = {node.id: epoch.addresses[node.id] for node in ring.nodes}
    return epoch._replace(number=epoch.number + 1, ring=ring, next=None, addresses=addresses)


def _successor(before: Epoch, after: Epoch) -> Epoch:
    """Assert that the epoch `after` may follow `before`, and return it. A wrong epoch cannot be undone once chosen."""
    nodes = (*after.ring.nodes, *(after.next.nodes if after.next else ()))
    assert after.number == before.number + 1
    assert after.is_joint != before.is_joint, "a change takes two steps"
    assert after.ring is before.ring or after.ring is before.next, "no joint epoch has introduced the ring"
    assert after.base >= before.base, "the promise of all keys decreased"
    assert all(node.node_id in after.dead for node in nodes if node.node_id in before.dead), "a dead node would vote"
    assert all(node.id in after.addresses for node in nodes), "no node could decode the epoch"
    return after


def _check_enough_nodes(epoch: Epoch, ring: RingRecord, dead: tuple[int, ...]) -> None:
    """Raise ChangeRejected if `ring` has fewer nodes than a store has replicas.

    If the change reduces the number of live nodes, only the live nodes are counted.
    """
    before = _count_live(epoch.ring, dead)
    left = _count_live(ring, dead)
    for store, (copies, _, _) in ring.stores.items():
        if copies > len(ring.nodes) or (copies > left and left < before):
            raise ChangeRejected(
                f'store "{store}" has {copies} replicas, but only {left} nodes would be left; add another node'
                " first, or use `kvnode replace`"
            )


def _count_live(ring: RingRecord, dead: tuple[int, ...]) -> int:
    return len([node for node in ring.nodes if not node.node_id or node.node_id not in dead])


# -- Membership changes


def check_idle(epoch: Epoch) -> None:
    """Raise ChangeRejected if a membership change, or a change of a store's type, is in progress."""
    if epoch.stores.fenced:
        raise ChangeRejected(f'the type of store "{epoch.stores.fenced[0]}" is being changed; try again shortly')
    if epoch.next is not None:
        raise ChangeRejected(
            f"a membership change is in progress (ring {epoch.number}: {describe(epoch)}); wait for it to finish, or"
            " run `kvnode abort`"
        )


def check_planned_for(epoch: Epoch, number: int) -> None:
    """Raise OutdatedPlan if a change was planned for an epoch other than `epoch`.

    `number` is the epoch number in the plan. 0 accepts any epoch.
    """
    if number not in (0, epoch.number):
        raise OutdatedPlan(f"the change was planned for ring {number}, but this is ring {epoch.number}; try again")


def check_new(epoch: Epoch, name: str) -> None:
    """Raise ChangeRejected if the ring already has a node called `name`."""
    if any(name == other.id for other in epoch.ring.nodes):
        raise ChangeRejected(f"{name} is already a member of the ring; to replace it, run `kvnode replace {name}`")


def begin_join(epoch: Epoch, candidate: Candidate) -> Epoch:
    """Return the joint epoch that adds `candidate` to the ring."""
    node = candidate.node
    check_new(epoch, node.id)
    ring = epoch.ring._replace(nodes=(*epoch.ring.nodes, _with_unique_place(epoch, node)))
    return begin_change(epoch, ring, {node.id: candidate.address})


def _with_unique_place(epoch: Epoch, node: RingNode) -> RingNode:
    """Return the joining `node` with a placement key that no member uses.

    The placement key is the node's input to rendezvous hashing, and is normally its name. A member may already use that
    key, because a replacement inherits the key of the node that it replaces. The joining node then uses its node id
    instead.
    """
    taken = {other.place or other.id for other in epoch.ring.nodes}
    return node._replace(place=f"{node.node_id:016x}" if node.id in taken else "")


def declare_dead(epoch: Epoch, names: list[str], *, accepts_loss: bool) -> Epoch:
    """Return `epoch` with the members `names` declared dead, as the basis for a change. They stay in the ring."""
    dead = tuple(_find_node(epoch, name).node_id for name in names)
    _check_no_data_loss(epoch, dead, accepts_loss=accepts_loss)
    return epoch._replace(dead=tuple(dict.fromkeys([*epoch.dead, *dead])))


def begin_leave(epoch: Epoch, name: str, *, is_dead: bool, accepts_loss: bool = False) -> Epoch:
    """Return the joint epoch that removes the node `name`. `is_dead` declares it and its disk permanently lost."""
    node = _find_node(epoch, name)
    dead = (node.node_id,) if is_dead else ()
    _check_no_data_loss(epoch, dead, accepts_loss=accepts_loss)
    ring = epoch.ring._replace(nodes=tuple(other for other in epoch.ring.nodes if other != node))
    return begin_change(epoch, ring, {}, dead)


def check_replaceable(epoch: Epoch, name: str, new: str) -> RingNode:
    """Return the node `name`, which the node `new` is to replace.

    Raises ChangeRejected if `name` is not a member, or if `new` is a different existing member.
    """
    if new != name:
        check_new(epoch, new)
    return _find_node(epoch, name)


def begin_replace(epoch: Epoch, name: str, candidate: Candidate, *, is_dead: bool, accepts_loss: bool = False) -> Epoch:
    """Return the joint epoch in which `candidate` replaces the node `name` and takes over exactly its partitions."""
    old = check_replaceable(epoch, name, candidate.node.id)
    new = candidate.node
    dead = (old.node_id,) if is_dead or new.id == name else ()
    _check_no_data_loss(epoch, dead, accepts_loss=accepts_loss)
    new = new._replace(place=old.place or old.id, weight=old.weight, zone=new.zone or old.zone)
    if new.place == new.id:
        new = new._replace(place="")
    ring = epoch.ring._replace(nodes=tuple(new if other == old else other for other in epoch.ring.nodes))
    return begin_change(epoch, ring, {new.id: candidate.address}, dead)


def begin_apply(epoch: Epoch, target: RingRecord, waiting: Mapping[str, Candidate]) -> Epoch:
    """Return the joint epoch that applies a cluster file's zones, weights, replica counts, quorums and new nodes.

    Members that the file omits are kept; only `begin_leave` removes a node. The new ring also spreads the replicas
    over the hosts that the nodes run on (R124).
    """
    if target.partitions != epoch.ring.partitions:
        raise ChangeRejected(
            f"cannot change the number of partitions from {epoch.ring.partitions} to {target.partitions}; move the"
            " data to a new cluster with `kvnode export --all` and `kvnode import`"
        )
    listed = {node.id: node for node in target.nodes}
    known = {node.id for node in epoch.ring.nodes}
    if unknown := [name for name in listed if name not in known and name not in waiting]:
        raise ChangeRejected(
            f"the cluster file lists nodes that are neither members nor waiting to join ({', '.join(unknown)}); start"
            " new nodes, and remove former ones from the file (`kvnode ring --toml` prints the members)"
        )
    joining = [waiting[name] for name in listed if name not in known]
    nodes = [
        node._replace(zone=listed[node.id].zone, weight=listed[node.id].weight) if node.id in listed else node
        for node in epoch.ring.nodes
    ]
    for candidate in joining:
        zone = listed[candidate.node.id].zone
        weight = listed[candidate.node.id].weight
        nodes.append(_with_unique_place(epoch, candidate.node)._replace(zone=zone, weight=weight))
    ring = RingRecord(epoch.ring.partitions, tuple(nodes), target.stores)
    addresses = {candidate.node.id: candidate.address for candidate in joining}
    ring = spread_over_hosts(ring, {**epoch.addresses, **addresses})
    if ring == epoch.ring:
        raise NothingToChange(f"ring {epoch.number} already matches the cluster file")
    return begin_change(epoch, ring, addresses)


def _find_node(epoch: Epoch, name: str) -> RingNode:
    for node in epoch.ring.nodes:
        if node.id == name:
            return node
    names = ", ".join(node.id for node in epoch.ring.nodes)
    raise ChangeRejected(f"there is no node {name} in the ring; its nodes are {names}")


def _check_no_data_loss(epoch: Epoch, dead: tuple[int, ...], *, accepts_loss: bool) -> None:
    """Raise ChangeRejected if an acknowledged strong write may exist only on the disks of dead nodes."""
    if dead and not accepts_loss and (loss := describe_loss(epoch, dead)):
        raise ChangeRejected(f"{loss}; use --accept-data-loss to continue without them")


def describe_loss(epoch: Epoch, dead: tuple[int, ...]) -> str:
    """Return why declaring the nodes `dead` as dead may lose acknowledged strong writes, or "" if it cannot."""
    gone = {*epoch.dead, *dead}
    names = [node.id for node in epoch.ring.nodes if node.node_id in gone]
    indexes = {at for at, node in enumerate(epoch.ring.nodes) if node.node_id in gone}
    table = get_ring(epoch.ring.nodes, epoch.ring.partitions)
    for store, sizes in epoch.ring.stores.items():
        if any(len(indexes & set(order[: sizes.n])) >= sizes.q2 for order in table.preference):
            return (
                f'acknowledged writes may be lost: store "{store}" acknowledges a write at {sizes.q2} of {sizes.n}'
                f" replicas, so some may exist only on {' and '.join(names)}"
            )
    return ""


# -- Status output


def describe(epoch: Epoch, *, names_setting: bool = True) -> str:
    """Describe the membership change in progress, for example "n4 joins". A changed setting may name a store."""
    if epoch.next is None:
        return "no membership change in progress"
    old, new = ({node.node_id: node for node in ring.nodes} for ring in (epoch.ring, epoch.next))
    added = [node for key, node in new.items() if key not in old]
    removed = [node for key, node in old.items() if key not in new]
    places = {node.place or node.id: node.id for node in removed}
    changes = []
    for node in added:
        before = places.pop(node.place or node.id, None)
        if before is None:
            changes.append(f"{node.id} joins")
        else:
            changes.append(f"{node.id} replaces {before}" if before != node.id else f"{node.id} is replaced")
    changes += [f"{name} leaves" for name in places.values()]
    if not changes and (found := epoch.ring.difference(epoch.next)):
        setting = f" ({found.field} = {found.now}, not {found.was})" if names_setting else ""
        changes = [f"replicas or weights change{setting}"]
    if any(node.host != old[key].host for key, node in new.items() if key in old) and epoch.next.has_hosts:
        changes.append("replicas spread over hosts")
    return ", ".join(changes) or "nothing changes"


class Role(NamedTuple):
    """A node's role in an epoch."""

    node: RingNode
    state: str
    """One of "serving", "joining", "leaving" and "dead"."""
    stays: bool
    """True if the node is still a member after the change."""


def roles(epoch: Epoch) -> list[Role]:
    """Return the role of every node in the old and the new ring."""
    old, new = (
        {node.node_id or node.id: node for node in ring.nodes} for ring in (epoch.ring, epoch.next or epoch.ring)
    )
    found = []
    for key, node in old.items():
        state = "dead" if key in epoch.dead else "serving" if key in new else "leaving"
        found.append(Role(new.get(key, node), state, key in new))
    return found + [Role(node, "joining", True) for key, node in new.items() if key not in old]


def partition_counts(ring: RingRecord) -> dict[str, list[int]]:
    """Map each node's name to two counts: the partitions that it replicates, and those for which it is the primary."""
    copies = max(sizes.n for sizes in ring.stores.values())
    found = {node.id: [0, 0] for node in ring.nodes}
    for order in get_ring(ring.nodes, ring.partitions).preference:
        found[ring.nodes[order[0]].id][1] += 1
        for at in order[:copies]:
            found[ring.nodes[at].id][0] += 1
    return found


def incoming_partitions(epoch: Epoch) -> Counter[str]:
    """Return the number of partitions that each node gains in a joint epoch, by node name."""
    assert epoch.next is not None
    copies = max(sizes.n for sizes in epoch.ring.stores.values()), max(sizes.n for sizes in epoch.next.stores.values())
    old, new = (get_ring(ring.nodes, ring.partitions) for ring in (epoch.ring, epoch.next))
    gets: Counter[str] = Counter()
    for before, after in zip(old.preference, new.preference, strict=True):
        had = {epoch.ring.nodes[at].node_id for at in before[: copies[0]]}
        gets.update(node.id for at in after[: copies[1]] if (node := epoch.next.nodes[at]).node_id not in had)
    return gets
