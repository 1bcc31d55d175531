"""The ring: every node computes the same placement, and a join or leave moves only the partitions that it must."""

from __future__ import annotations

import random
from collections import Counter
from typing import Any

import pytest
import xxhash

from kvnode.core.quorum import Quorums
from kvnode.core.ring import Difference, Ring, RingNode, RingRecord

PARTITIONS = 256


def nodes(count: int, zones: int = 1) -> list[RingNode]:
    return [RingNode(f"n{index}", f"z{index % zones}", 1.0) for index in range(count)]


def owners(members: list[RingNode], replicas: int) -> list[set[str]]:
    ring = Ring(members, PARTITIONS)
    ring.invariants()
    return [{members[index].id for index in order[:replicas]} for order in ring.preference]


@pytest.mark.parametrize("count", [1, 2, 3, 7])
@pytest.mark.parametrize("zones", [1, 2, 3])
def test_a_preference_list_names_every_node_once(count: int, zones: int) -> None:
    for order in Ring(nodes(count, zones), PARTITIONS).preference:
        assert sorted(order) == list(range(count))


@pytest.mark.parametrize("zones", [1, 3])
def test_placement_does_not_depend_on_the_order_of_the_node_list(zones: int) -> None:
    members = nodes(6, zones)
    names = [[members[index].id for index in order] for order in Ring(members, PARTITIONS).preference]
    shuffled = members[:]
    random.Random(1).shuffle(shuffled)
    again = [[shuffled[index].id for index in order] for order in Ring(shuffled, PARTITIONS).preference]
    assert names == again


def test_ties_are_broken_by_node_name() -> None:
    """A weight of 0 gives all nodes the same score."""
    members = [RingNode(name, "", 0.0) for name in ("c", "a", "b")]
    assert Ring(members, 8).preference == [(1, 2, 0)] * 8


@pytest.mark.parametrize(("count", "zones"), [(3, 1), (4, 2), (5, 3), (6, 2), (6, 6)])
@pytest.mark.parametrize("replicas", [1, 2, 3])
@pytest.mark.parametrize("zone", ["z0", "new"])
def test_a_join_moves_partitions_only_to_the_joining_node(count: int, zones: int, replicas: int, zone: str) -> None:
    members = nodes(count, zones)
    before, after = owners(members, replicas), owners([*members, RingNode("joiner", zone, 1.0)], replicas)
    assert all(new - old <= {"joiner"} for old, new in zip(before, after, strict=True))
    assert any("joiner" in new for new in after)


@pytest.mark.parametrize("replicas", [1, 2, 3])
def test_a_leave_moves_only_the_partitions_of_the_leaving_node(replicas: int) -> None:
    members = nodes(6, 3)
    before, after = owners(members, replicas), owners(members[:-1], replicas)
    for old, new in zip(before, after, strict=True):
        assert old - new <= {"n5"}
        assert old == new or "n5" in old


def test_a_greater_weight_moves_keys_only_to_its_node() -> None:
    members = nodes(5)
    heavier = [*members[:-1], members[-1]._replace(weight=2.0)]
    for old, new in zip(owners(members, 2), owners(heavier, 2), strict=True):
        assert new - old <= {"n4"}


def test_shares_follow_the_weights() -> None:
    members = [RingNode("a", "", 1.0), RingNode("b", "", 1.0), RingNode("c", "", 2.0)]
    share = Counter(order[0] for order in Ring(members, 4096).preference)
    assert 0.20 < share[0] / 4096 < 0.30
    assert 0.45 < share[2] / 4096 < 0.55


@pytest.mark.parametrize(("zones", "copies", "counts"), [(3, 3, [1, 1, 1]), (3, 2, [1, 1]), (2, 3, [1, 2])])
def test_every_zone_has_a_copy_before_any_has_two(zones: int, copies: int, counts: list[int]) -> None:
    members = nodes(7, zones)
    for order in Ring(members, PARTITIONS).preference:
        assert sorted(Counter(members[index].zone for index in order[:copies]).values()) == counts


@pytest.mark.parametrize("digest", [0, 1, 2**63, 2**64 - 2, 2**64 - 1])
def test_no_hash_value_breaks_the_score(digest: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """The greatest hashes must not round to 1, whose logarithm is 0."""
    monkeypatch.setattr(xxhash, "xxh3_64_intdigest", lambda name: digest)
    Ring(nodes(3), 2).invariants()


INITIAL = RingRecord(
    PARTITIONS,
    (RingNode("n1", "a", 1.0), RingNode("n2", "b", 1.0), RingNode("n3", "b", 1.0)),
    {"default": Quorums(3, 2, 2), "once": Quorums(1, 1, 1)},
)


@pytest.mark.parametrize(
    ("change", "found"),
    [
        ({"partitions": 128}, Difference("[cluster] partitions", "256", "128")),
        ({"nodes": INITIAL.nodes[:2]}, Difference("[[nodes]]", "n1, n2, n3", "n1, n2")),
        (
            {"nodes": (*INITIAL.nodes[:2], RingNode("n4", "b", 1.0))},
            Difference("[[nodes]]", "n1, n2, n3", "n1, n2, n4"),
        ),
        (
            {"nodes": (*INITIAL.nodes[:2], RingNode("n3", "c", 1.0))},
            Difference("zone and weight of [[nodes]]", 'n3 "b" 1', 'n3 "c" 1'),
        ),
        (
            {"nodes": (*INITIAL.nodes[:2], RingNode("n3", "b", 2.5))},
            Difference("zone and weight of [[nodes]]", 'n3 "b" 1', 'n3 "b" 2.5'),
        ),
        ({"stores": {"default": Quorums(3, 3, 1)}}, Difference("[stores.default] q1", "2", "3")),
        ({"stores": {"default": Quorums(3, 2, 2)}}, Difference("[stores.once] replicas", "1", "3")),
        (
            {"stores": {**INITIAL.stores, "new": Quorums(3, 1, 3)}},
            Difference("[stores.new] q1", "2", "1"),
        ),
    ],
)
def test_a_differing_setting_is_reported_with_both_values(change: Any, found: Difference) -> None:
    assert INITIAL.difference(INITIAL._replace(**change)) == found


@pytest.mark.parametrize(
    "change", [{"nodes": INITIAL.nodes[::-1]}, {"stores": {**INITIAL.stores, "x": Quorums(3, 2, 2)}}]
)
def test_node_order_and_a_store_with_default_quorums_are_not_differences(change: Any) -> None:
    assert INITIAL.difference(INITIAL._replace(**change)) is None


def test_a_replacement_node_does_not_differ_from_the_cluster_file() -> None:
    """R44."""
    nodes = (*INITIAL.nodes[:2], INITIAL.nodes[2]._replace(node_id=7, place="n9"))
    assert INITIAL._replace(nodes=nodes).difference(INITIAL) is None
