"""Parse and format the notation for network partitions, such as `n1,n2/n3`.

    n1,n2/n3        two sides
    n3              the same in a three-node cluster: the unlisted nodes form one more side
    n1,n2/n2,n3     a bridge: n2 is on both sides
    n1,n2/n2,n3/n3,n4/n4,n5/n5,n1    a ring: each of five nodes reaches its two neighbours

Two nodes can communicate if and only if they share a side. A one-way partition drops only traffic from the first side.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import permutations

from kvclient.errors import InvalidRequest

Pair = tuple[str, str]
"""A directed link: (sending node, receiving node)."""
Sides = str | Iterable[str] | Iterable[Iterable[str]]
"""Text in the notation, the node names of one side, or those of several sides."""


def format_sides(sides: Sides) -> str:
    """Return `sides` in the notation."""
    if isinstance(sides, str | bytes) or not isinstance(sides, Iterable):
        return str(sides)  # `parse_sides` rejects a value of another type as an unknown node
    parts = list(sides)
    return ("," if all(isinstance(part, str) for part in parts) else "/").join(map(format_sides, parts))


def parse_sides(text: str, names: Sequence[str]) -> list[set[str]]:
    """Parse `text` into the sides of a partition. Any unlisted nodes form one more side.

    Raises InvalidRequest if a node is not in `names`, a side is empty, or there is only one side.
    """
    sides = [{name.strip() for name in side.split(",")} for side in text.split("/")]
    for name in sorted(set().union(*sides)):
        if name not in names:
            what = f'unknown node "{name}"' if name else f'a side of "{text}" has no nodes'
            raise InvalidRequest(f"{what}; the nodes are {', '.join(names)}, and a partition is written n1,n2/n3")
    rest = set(names) - set().union(*sides)
    if rest:
        sides.append(rest)
    if len(sides) == 1:
        raise InvalidRequest(f'"{text}" has all nodes on one side: list only the nodes to isolate from the rest')
    return sides


def links_to_cut(sides: Sequence[set[str]], *, one_way: bool = False) -> set[Pair]:
    """Return the (sender, receiver) links to cut in order to partition the network into `sides`.

    Each side is a set of node names. A link is cut if no side contains both of its nodes. With `one_way`, a link is cut
    only if its sender is also on the first side.
    """
    everyone = sorted(set().union(*sides))
    apart = {pair for pair in permutations(everyone, 2) if not any(side.issuperset(pair) for side in sides)}
    return {pair for pair in apart if pair[0] in sides[0]} if one_way else apart


def describe(cuts: Iterable[Pair]) -> str:
    """Format cut links as `n1 | n2, n1 > n3`, where `|` is a two-way cut and `>` a one-way cut from n1 to n3."""
    cut = sorted(set(cuts))
    words = [f"{one} | {other}" for one, other in cut if one < other and (other, one) in cut]
    words += [f"{one} > {other}" for one, other in cut if (other, one) not in cut]
    return ", ".join(words)
