"""Parsing of the partition notation of `kvnode partition A,B/C`."""

from __future__ import annotations

import pytest

from kvclient.errors import InvalidRequest
from kvnode.faults.partition import describe, links_to_cut, parse_sides
from kvnode.local.process_faults import ProcessFaults

THREE = ["n1", "n2", "n3"]
FIVE = [*THREE, "n4", "n5"]


@pytest.mark.parametrize(
    ("text", "one_way", "cut"),
    [
        ("n1,n2/n3", False, "n1 | n3, n2 | n3"),
        ("n3", False, "n1 | n3, n2 | n3"),  # the unlisted nodes form one more side
        ("n1,n2/n2,n3", False, "n1 | n3"),  # a bridge
        ("n1/n2/n3", False, "n1 | n2, n1 | n3, n2 | n3"),
        ("n1", True, "n1 > n2, n1 > n3"),  # only traffic from the first side is dropped
    ],
)
def test_links_are_cut_between_nodes_that_share_no_side(text: str, one_way: bool, cut: str) -> None:
    assert describe(links_to_cut(parse_sides(text, THREE), one_way=one_way)) == cut


def test_in_a_ring_each_node_reaches_its_two_neighbours() -> None:
    ring = links_to_cut(parse_sides("n1,n2/n2,n3/n3,n4/n4,n5/n5,n1", FIVE))
    for name in FIVE:
        assert len([pair for pair in ring if pair[0] == name]) == 2


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("n9/n1", 'unknown node "n9"; the nodes are n1, n2, n3'),
        ("n1/", "has no nodes"),
        ("", "has no nodes"),
        ("n1,n2,n3", "all nodes on one side"),
    ],
)
def test_an_invalid_partition_is_rejected_with_the_reason(text: str, message: str) -> None:
    with pytest.raises(InvalidRequest, match=message):
        parse_sides(text, THREE)


def cut_by(*sides: object) -> str:
    sent: dict = {}
    ProcessFaults(["n1", "n2", "n3"], sent.update).partition(*sides)
    return " ".join(f"{one}>{other}" for one, other in sent["links"])


@pytest.mark.parametrize("sides", [(["n1", "n2"],), (["n1", "n2"], ["n3"]), ([("n1", "n2"), {"n3"}],), ("n1,n2", "n3")])
def test_a_fault_script_may_give_the_sides_as_lists(sides: tuple[object, ...]) -> None:
    assert cut_by(*sides) == "n1>n3 n2>n3 n3>n1 n3>n2"


@pytest.mark.parametrize("sides", [[], ["n9"], [1], None, [["n1"], []]])
def test_a_wrong_list_is_refused_with_the_names_of_the_nodes(sides: object) -> None:
    with pytest.raises(ValueError, match="the nodes are n1, n2, n3"):
        cut_by(sides)
