"""Epoch transitions, and which membership changes are rejected (R39-R44)."""

from __future__ import annotations

from collections.abc import Callable
from itertools import product

import pytest

from kvnode.core import membership
from kvnode.core.membership import Candidate, ChangeRejected, Epoch, Role
from kvnode.core.quorum import Quorums
from kvnode.core.ring import RingNode, RingRecord


def node(number: int, name: str = "", weight: float = 1.0) -> RingNode:
    return RingNode(name or f"n{number}", f"z{number}", weight, number)


def epoch(count: int = 4, copies: int = 3) -> Epoch:
    nodes = tuple(map(node, range(1, count + 1)))
    majority = copies // 2 + 1
    ring = RingRecord(64, nodes, {"default": Quorums(copies, majority, majority)})
    return Epoch(5, ring, None, {each.id: (each.id, 1) for each in nodes})


def candidate(number: int, name: str = "") -> Candidate:
    return Candidate(node(number, name), ("new", number))


WAITING = {"n9": candidate(9)}
Change = Callable[[Epoch], Epoch]


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda now: membership.begin_join(now, candidate(9, "n2")), "n2 is already a member of the ring"),
        (
            lambda now: membership.begin_leave(now, "n7", is_dead=False),
            "there is no node n7 in the ring; its nodes are n1,",
        ),
        (
            lambda now: membership.begin_replace(now, "n1", candidate(9, "n2"), is_dead=True),
            "n2 is already a member",
        ),
        (membership.abort_change, "no membership change is in progress"),
        (lambda now: membership.begin_apply(now, now.ring, {}), "ring 5 already matches the cluster file"),
        (lambda now: membership.begin_apply(now, now.ring._replace(partitions=8), {}), "partitions from 64 to 8"),
        (
            lambda now: membership.begin_apply(now, now.ring._replace(nodes=(node(8), node(9))), WAITING),
            r"neither members nor waiting to join \(n8\)",
        ),
        (
            lambda now: membership.begin_apply(now, now.ring._replace(stores={"default": Quorums(5, 3, 3)}), {}),
            "has 5 replicas, but only 4 nodes would be left",
        ),
    ],
)
def test_an_invalid_change_is_rejected(change: Change, message: str) -> None:
    with pytest.raises(ChangeRejected, match=message):
        change(epoch())


def test_a_node_cannot_leave_if_too_few_live_nodes_would_remain() -> None:
    """R39."""
    with pytest.raises(ChangeRejected, match="has 3 replicas, but only 2 nodes would be left"):
        membership.begin_leave(epoch(3), "n1", is_dead=False)
    given_up = membership.abort_change(membership.begin_leave(epoch(4), "n1", is_dead=True))
    assert given_up.dead == (1,)
    with pytest.raises(ChangeRejected, match="has 3 replicas, but only 2 nodes would be left"):
        membership.begin_leave(given_up, "n2", is_dead=False)
    assert membership.begin_replace(given_up, "n1", candidate(9), is_dead=True).next is not None


def test_a_change_that_may_lose_strong_writes_needs_accept_data_loss() -> None:
    one_copy = epoch(4, 1)
    with pytest.raises(ChangeRejected, match=r"acknowledged writes may be lost: .*; use --accept-data-loss"):
        membership.begin_leave(one_copy, "n1", is_dead=True)
    assert membership.begin_leave(one_copy, "n1", is_dead=True, accepts_loss=True).dead == (1,)


def test_a_cluster_file_changes_settings_and_adds_nodes_but_removes_none() -> None:
    now = epoch()
    message = RingRecord(64, (RingNode("n1", "a", 2.0), RingNode("n9", "b", 3.0)), {"default": Quorums(2, 1, 2)})
    next_ring = membership.begin_apply(now, membership.unpack_ring(membership.pack_ring(message)), WAITING).next
    assert next_ring is not None
    assert next_ring.stores == message.stores
    assert next_ring.nodes == (RingNode("n1", "a", 2.0, 1), *now.ring.nodes[1:], RingNode("n9", "b", 3.0, 9))


def test_a_node_whose_weight_changes_is_listed_once() -> None:
    """Otherwise a caller that waits for one reply per listed node would wait forever."""
    now = epoch()
    heavy = (node(1, weight=2.0), *now.ring.nodes[1:])
    joint = membership.begin_apply(now, now.ring._replace(nodes=heavy), {})
    assert joint.live_nodes == list(heavy)


def test_roles_show_which_nodes_are_joining_leaving_or_dead() -> None:
    now = epoch()
    joint = membership.begin_replace(now, "n2", candidate(9, "n2"), is_dead=False)
    new = node(9, "n2")._replace(zone="z9")
    assert membership.roles(joint) == [
        Role(now.ring.nodes[0], "serving", True),
        Role(now.ring.nodes[1], "dead", False),
        Role(now.ring.nodes[2], "serving", True),
        Role(now.ring.nodes[3], "serving", True),
        Role(new, "joining", True),
    ]
    assert [role.state for role in membership.roles(membership.begin_leave(now, "n4", is_dead=False))][3] == "leaving"
    first = now._replace(ring=now.ring._replace(nodes=tuple(each._replace(node_id=0) for each in now.ring.nodes)))
    assert [role.state for role in membership.roles(first)] == ["serving"] * 4


def test_partition_counts_add_up_to_all_replicas() -> None:
    owned, led = zip(*membership.partition_counts(epoch().ring).values(), strict=True)
    assert (sum(owned), sum(led)) == (3 * 64, 64)


@pytest.mark.parametrize("packed", [b"", b"\x93\x01\x02\x03", b"\x90", b"\xc1", membership.pack_ring(epoch(1, 3).ring)])
def test_a_malformed_ring_is_rejected(packed: bytes) -> None:
    with pytest.raises(ValueError, match="malformed ring: "):
        membership.unpack_ring(packed)


@pytest.mark.parametrize("sizes", [(3, 0, 4), (3, 4, 0), (3, -1, 5), (3, 4, 2), (3, 2, 4), (3, 1, 2), (0, 1, 1)])
def test_a_ring_with_impossible_quorums_is_rejected(sizes) -> None:
    """R26."""
    bad = epoch()._replace(ring=epoch().ring._replace(stores={"default": Quorums(*sizes)}))
    with pytest.raises(ValueError, match="quorums"):
        membership.unpack_ring(membership.pack_ring(bad.ring))
    with pytest.raises(ValueError, match="quorums"):
        membership.unpack(bad.pack())


def test_all_quorums_that_a_cluster_file_allows_can_be_stored() -> None:
    """Every release has accepted exactly these sizes (R26)."""
    for n, q1, q2 in product(range(1, 8), repeat=3):
        if max(q1, q2) <= n < q1 + q2:
            stored = epoch(7)._replace(ring=epoch(7).ring._replace(stores={"default": Quorums(n, q1, q2)}))
            assert membership.unpack(stored.pack()).ring == stored.ring
