"""Measure the cost of finding the differing keys of two replicas with Merkle trees, without running a cluster.
The trees and their traversal come from `kvnode.core.merkle`, and the message sizes from
`kvnode.server.repair.anti_entropy.codec`. The roots of all ranges are sent in one message. Each differing range then
takes one request and one reply per tree level, plus one of each for the keys under the differing leaves.
"""

from __future__ import annotations

import random
from array import array

from xxhash import xxh3_64_intdigest

from kvnode.core.merkle import BITS_MAX, MerkleTree, children, comparison_levels, shorten
from kvnode.core.model.record import EMPTY_KEY_STATE
from kvnode.server.repair.anti_entropy import codec

RANGES = 256
DIFFERING = (0, 1, 10, 100, 1000, 10_000)
_SALT = 0x9E3779B97F4A7C15
KEY_BYTES = len(codec.pack_key(0, 0, EMPTY_KEY_STATE))


class Replica:
    """The Merkle trees of one replica, and the number of keys under each leaf."""

    def __init__(self) -> None:
        self.trees = [MerkleTree(BITS_MAX) for _ in range(RANGES)]
        self.leaf_sizes = [array("H", bytes(2 << BITS_MAX)) for _ in range(RANGES)]

    def change(self, key: int, old: int, new: int) -> None:
        """Update the Merkle trees for a key that changes from version `old` to `new`. Version 0 means absent."""
        position = _position(key)
        tree = self.trees[key % RANGES]
        tree.replace_in_leaf(position >> (64 - tree.bits), _item(key, old), _item(key, new))
        self.leaf_sizes[key % RANGES][position >> (64 - BITS_MAX)] += not old


def _position(key: int) -> int:
    return xxh3_64_intdigest(key.to_bytes(8, "big"))


def _item(key: int, version: int) -> int:
    """Return the hash that a key adds to its leaf, or 0 if the key is absent."""
    return xxh3_64_intdigest(key.to_bytes(8, "big"), version) - (1 << 63) if version else 0


def measure(keys: int, rng: random.Random) -> dict[int, dict[str, int]]:
    """Measure an anti-entropy session between two replicas of `keys` keys, for several numbers of differing keys.

    Return the traffic and the number of differences found, for each number in `DIFFERING`.
    """
    one = Replica()
    other = Replica()
    for key in range(keys):
        one.change(key, old=0, new=1)
    other.trees = [tree.copy() for tree in one.trees]
    chosen = rng.sample(range(keys), min(keys, max(DIFFERING)))
    found: dict[int, dict[str, int]] = {}
    changed = 0
    for differing in DIFFERING:
        for key in chosen[changed:differing]:
            other.change(key, old=1, new=2)
        changed = min(differing, len(chosen))
        found[changed] = _compare(one, other, chosen[:changed])
    return found


def _compare(one: Replica, other: Replica, changed: list[int]) -> dict[str, int]:
    """Descend into the differing trees as two nodes would, and return the columns of the experiment's table."""
    roots = codec.pack_roots((1, number, tree.root) for number, tree in enumerate(one.trees))
    messages = 1
    size = len(roots)
    nodes = 0
    listed = 0
    reached: set[tuple[int, int]] = set()
    for at, (mine, theirs, leaf_sizes) in enumerate(zip(one.trees, other.trees, one.leaf_sizes, strict=True)):
        if mine.root == theirs.root:
            continue
        level = 0
        numbers = [0]
        for deeper in comparison_levels(BITS_MAX, mine.count):
            requested = children(level, deeper, numbers)
            sent = [shorten(node, _SALT) for node in mine.nodes(deeper, requested)]
            numbers = theirs.differing(deeper, requested, sent, _SALT)
            level = deeper
            messages += 2
            nodes += len(sent)
            size += len(codec.pack_nodes(sent)) + len(codec.pack_numbers(numbers))
        leaves = children(level, BITS_MAX, numbers)
        messages += 2
        listed += sum(leaf_sizes[leaf] for leaf in leaves)
        reached.update((at, leaf) for leaf in leaves)
    found = sum((key % RANGES, _position(key) >> (64 - BITS_MAX)) in reached for key in changed)
    size += listed * KEY_BYTES
    return {"found": found, "messages": messages, "hashes below roots": nodes, "keys listed": listed, "bytes": size}
