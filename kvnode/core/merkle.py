"""Merkle trees for anti-entropy: two replicas find the keys that differ in a range by comparing a few hashes.

Each key has two hashes. Its *position* is a hash of its name. Its *item* is a hash of the versions of its committed
value and its latest eventual write (R32). The item is 0 for an absent key, and for a tombstone that is ready to be
purged (R38).

A leaf is the XOR of the items whose positions start with the leaf's number, and an inner node is the XOR of its leaves.
A write therefore costs two XORs regardless of tree size or write order, and inner nodes are computed on demand. A tree
of 4,096 leaves takes 32 KiB, however many keys it covers. Items and nodes are signed 64-bit numbers, which compiled
code holds in a machine word.

A comparison (`kvnode.server.repair.anti_entropy`) descends level by level, only below the nodes that differ. Each
message carries the hashes of 64 or 8 children per node (`LEVELS`). A hash is shortened from 8 bytes to 4 before it is
sent. Each session uses a new salt for this, so a collision does not repeat in the next session.

Sources: Merkle (1987); DeCandia et al., "Dynamo" (2007); Bellare & Micciancio (1997) for order-independent hashing. The
last paper's forgery attack on XOR hashes does not apply, because replicas trust each other.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Final

from librt.strings import read_i64_be
from xxhash import xxh3_64_digest, xxh3_64_intdigest

from kvclient.wire.values import BODY_HEADER_BYTES, body_is_absent, body_version
from kvnode.core.model.record import ENTRY_BODY_AT, KeyState, entry_version
from kvnode.core.model.row_key import PARTITION_BYTES, name_of
from kvnode.core.model.unsigned import read_u32
from kvnode.core.model.version import entry_visible

if TYPE_CHECKING:
    from mypy_extensions import i64

_digest: Final = xxh3_64_digest
_intdigest: Final = xxh3_64_intdigest

LEVELS: Final = (6, 9, 12)
"""The depths at which two replicas compare their trees, in order. The level at depth d has 2 ** d nodes."""
BITS_MAX: Final = 12
_MASK: Final = (1 << 64) - 1
FRAMING_BYTES: Final = PARTITION_BYTES + BODY_HEADER_BYTES + 1
"""Bytes of a stored key and value that are not user data: the partition number, the value's header and its type tag."""


def key_position(key: bytes) -> int:
    """Return a 64-bit hash of the stored key `key`. The hash determines the key's leaf in a Merkle tree."""
    return _intdigest(name_of(key))


def item_hash(key: bytes, state: KeyState) -> i64:
    """Return the hash that a key contributes to its Merkle tree, or 0 if it has nothing to replicate.

    Paxos promises and accepted proposals are excluded (R13), and a tombstone that is ready to be purged hashes like an
    absent key (R38). The hash is odd if and only if the key has a value, so live keys can be counted.
    """
    versions = item_versions(state)
    if not versions:
        return 0
    if state.overlay and (state.settled or not state.committed.body):
        return versions_hash(key, versions, True, not body_is_absent(state.overlay, ENTRY_BODY_AT))
    return versions_hash(key, versions, bool(state.overlay), value_bytes(state) > 0)


def item_versions(state: KeyState) -> bytes:
    """Return the versions of a key's committed value and of its latest eventual write, concatenated for hashing.

    A committed tombstone that is ready to be purged is left out.
    """
    body = state.committed.body
    if state.settled or not body:
        return entry_version(state.overlay) if state.overlay else b""
    return body_version(body) + entry_version(state.overlay) if state.overlay else body_version(body)


def versions_hash(key: bytes, versions: bytes, has_overlay: bool, has_value: bool) -> i64:
    """Return the hash that a key contributes to its Merkle tree.

    `versions` concatenates the versions of the key's committed value and of its eventual write. It must not be empty.
    `has_overlay` says whether the key has an eventual write.
    """
    item = read_i64_be(_digest(key + versions, 1) if has_overlay else _digest(key + versions), 0)
    return item | 1 if has_value else item & ~1


def live_size(key: bytes, state: KeyState) -> int:
    """Return the size of a key and its visible value in bytes, or 0 if it has no value."""
    size_bytes = value_bytes(state)
    return len(key) + size_bytes - FRAMING_BYTES if size_bytes else 0


def value_bytes(state: KeyState) -> int:
    """Return the encoded size, with its header, of the value that a reader sees (R8), or 0 if the key has none."""
    overlay = state.overlay
    body = state.committed.body
    if overlay and (not body or entry_visible(overlay, body_version(body), state.settled)):
        return 0 if body_is_absent(overlay, ENTRY_BODY_AT) else len(overlay) - ENTRY_BODY_AT
    return 0 if body_is_absent(body) else len(body)


def shorten(node: int, salt: int) -> int:
    """Reduce a 64-bit node hash to 32 bits. `salt` must be odd."""
    return (node * salt & _MASK) >> 32


class MerkleTree:
    """The XOR-based Merkle tree of one key range, with 2 ** `bits` leaves."""

    __slots__ = ("_root", "bits", "count", "leaves")

    def __init__(self, bits: int) -> None:
        self.bits = bits
        self.leaves = memoryview(bytearray(8 << bits)).cast("q")  # an `array` takes three times as long to update
        self._root: i64 = 0
        self.count = 0
        """Number of keys in the tree, including tombstones."""

    @property
    def root(self) -> int:
        """The root hash: the XOR of the hashes of all keys, as an unsigned number."""
        return int(self._root) & _MASK

    def copy(self) -> MerkleTree:
        """Return an independent copy of the tree."""
        tree = MerkleTree(self.bits)
        tree.leaves[:] = self.leaves
        tree._root = self._root
        tree.count = self.count
        return tree

    def replace(self, key: bytes, old: i64, new: i64) -> None:
        """Replace the item hash `old` of the row key `key` with `new`. A hash of 0 means no item."""
        # These are the first 32 bits of `key_position`, whose whole result would not fit in a machine word.
        self.replace_in_leaf(read_u32(_digest(name_of(key)), 0) >> (32 - self.bits), old, new)

    def replace_in_leaf(self, number: int, old: i64, new: i64) -> None:
        """Replace the item hash `old` with `new` in the leaf `number`."""
        change = old ^ new
        self._root ^= change
        leaf: i64 = self.leaves[number]
        self.leaves[number] = leaf ^ change
        if not old or not new:
            self.count += (1 if new else 0) - (1 if old else 0)

    def nodes(self, level: int, numbers: Iterable[int]) -> list[int]:
        """Return the hashes of the nodes `numbers` at depth `level`, which must not exceed `bits`."""
        shift = self.bits - level
        leaves = self.leaves
        if not shift:
            return [leaves[number] for number in numbers]
        found = []
        for number in numbers:
            node = 0
            for leaf in leaves[number << shift : (number + 1) << shift]:
                node ^= leaf
            found.append(node)
        return found

    def differing(self, level: int, numbers: list[int], shortened: list[int], salt: int) -> list[int]:
        """Compare the tree nodes `numbers` at depth `level` with another replica's, and return those that differ.

        `shortened` holds the other replica's hashes in the same order, each reduced to 32 bits with `salt`.
        """
        here = self.nodes(level, numbers)
        pairs = zip(numbers, here, shortened, strict=True)
        return [number for number, node, other in pairs if shorten(node, salt) != other]

    def invariants(self) -> None:
        """Raise AssertionError if the root does not match the leaves, or the count is negative."""
        assert self.nodes(0, (0,)) == [self._root]
        assert self.count >= 0


def comparison_levels(bits: int, keys: int) -> list[int]:
    """Return the depths at which to compare two Merkle trees that hold about `keys` keys each.

    `bits` is the depth of the smaller tree. The result stops where a tree node covers two keys or fewer, because
    listing those keys is cheaper than descending further.
    """
    levels: list[int] = []
    for level in LEVELS:
        if level > bits or (levels and keys <= 2 << levels[-1]):
            break
        levels.append(level)
    return levels or [min(bits, LEVELS[0])]


def children(level: int, deeper: int, numbers: Iterable[int]) -> list[int]:
    """Return the numbers of all nodes at depth `deeper` that descend from the nodes `numbers` at depth `level`."""
    fan = 1 << (deeper - level)
    return [number * fan + child for number in numbers for child in range(fan)]
