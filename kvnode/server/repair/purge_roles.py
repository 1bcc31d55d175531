"""Decide which keys this node must purge.

    This node is                                                          It purges
    the key's first replica (its *primary*)                               the value and the tombstone
    the first responsive replica, in a store with a budget                the value, which counts against it (R130)
    any replica                                                           a settled tombstone

One node per key saves work, but is not needed for safety: of two coordinators, one would preempt the other, whose steps
would then be rejected for their outdated ballot. Any replica finishes the purge of a settled tombstone, because after a
ring change the new primary may already have removed its copy.
"""

from __future__ import annotations

from kvnode.core.model.record import KeyState
from kvnode.core.purge_plan import is_settled
from kvnode.server.cluster.peers import Peers
from kvnode.server.cluster.view import Placement
from kvnode.server.replica.register_cache import Registers


def may_be_last_copy(placement: Placement, key_state: KeyState) -> bool:
    """Return whether this replica holds a settled tombstone, which the other replicas may already have removed."""
    return placement.is_local and is_settled(key_state)


class RoleChange:
    """What a new epoch, or a change in the health of a peer, means for this node's queue."""

    def __init__(self, gained: list[bytes], replaced: list[bytes], *, may_have_lost: bool) -> None:
        self.gained = gained
        """The prefixes of the partitions whose primary this node has become."""
        self.replaced = replaced
        """The prefixes of the partitions whose primary this node now replaces."""
        self.may_have_lost = may_have_lost
        """Whether the queue may hold keys for which this node no longer has a role."""


class PurgeRoles:
    """This node's role in the purge of each key, by the current ring and the health of its peers."""

    def __init__(self, peers: Peers, registers: Registers) -> None:
        self._peers = peers
        self._view = peers.view
        self._registers = registers
        self._led = self._primary_partitions()
        """The partitions whose primary this node has been ever since the last `follow`, or else since its start."""
        self.replaces_any = False
        """Whether this node replaced some primary at the last `follow`."""

    def is_responsible(self, key: bytes, *, holds_value: bool) -> bool:
        """Return whether this node is the key's primary, or must free its value in the primary's place."""
        placement = self._view.of_key(key)
        return self.is_primary(placement) or (holds_value and self._replaces_primary(placement))

    def must_purge(self, key: bytes, *, holds_value: bool) -> bool:
        """Return whether this node has any of the three roles. This may read the key's row."""
        if self.is_responsible(key, holds_value=holds_value):
            return True
        return not holds_value and may_be_last_copy(self._view.of_key(key), self._registers.known(key))

    def is_primary(self, placement: Placement) -> bool:
        """Return whether this node is the first replica in `placement`.

        Returns False if `placement` has no replicas. That happens when a change of `hash_tags` has moved a tracked key
        to another partition (R163).
        """
        return bool(placement.owners) and placement.owners[0] == self._view.local

    def is_left_to_primary(self, key: bytes, placement: Placement) -> bool:
        """Return whether this node may have tracked `key` in its primary's place, and so only frees its value."""
        if not placement.store.bytes_max or self.is_primary(placement):
            return False
        return not may_be_last_copy(placement, self._registers.known(key))

    def on_adopted(self) -> None:
        """Note the partitions that a new ring has taken away, even if a later one returns them before `follow`."""
        self._led &= self._primary_partitions()

    def follow(self, *, is_new_epoch: bool) -> RoleChange:
        """Compare this node's roles with those at the previous call."""
        led = self._primary_partitions() if is_new_epoch else self._led
        replaced = self._replaced_partitions()
        change = RoleChange(sorted(led - self._led), replaced, may_have_lost=is_new_epoch or self.replaces_any)
        self._led = led
        self.replaces_any = bool(replaced)
        return change

    def _primary_partitions(self) -> set[bytes]:
        """Return the prefixes of the partitions whose primary this node is, in any store."""
        placements = [each for by_replicas in self._view.ranges for each in by_replicas.values()]
        return {each.prefix for each in placements if each.is_local and self.is_primary(each)}

    def _replaced_partitions(self) -> list[bytes]:
        """Return the prefixes of the partitions whose values this node frees for a primary that is down or degraded."""
        view = self._view
        # Stores with equally many replicas have the same ones.
        limited = {store.replicas: name for name, store in view.stores.items() if store.bytes_max}
        placements = [each for name in limited.values() for each in view.of_store(name)]
        return [each.prefix for each in placements if self._replaces_primary(each)]

    def _replaces_primary(self, placement: Placement) -> bool:
        if not (placement.is_local and placement.store.bytes_max):
            return False
        before = placement.owners[: placement.owners.index(self._view.local)]
        members = placement.voters.members
        preferred = members & self._peers.up & ~self._peers.health_table.avoided or self._peers.responsive
        is_preferred = preferred & self._view.local_bit != 0
        return bool(before) and is_preferred and not any(preferred >> index & 1 for index in before)
