"""Merkle trees: a comparison finds exactly the keys that differ, and every update is reversible."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from kvclient.wire.values import BODY_HEADER_BYTES, NO_BALLOT, body_pack
from kvnode.core.merkle import MerkleTree, children, comparison_levels, item_hash, key_position, shorten
from kvnode.core.model.record import EMPTY_KEY_STATE, NO_RECORD, KeyState, Record, entry_make
from kvnode.core.model.version import ballot_make, version_eventual, version_strong
from kvnode.core.paxos.register import visible_body

_BALLOTS = [ballot_make(timestamp << 16, 1, 1, 1) for timestamp in range(1, 5)]
_SALT = 0x9E3779B97F4A7C15


def _key_state(committed: int, overlay: int, *, settled: bool = False, accepted: int = 0) -> KeyState:
    key_state = EMPTY_KEY_STATE
    if committed:
        ballot = _BALLOTS[committed - 1]
        body = body_pack(version_strong(ballot, 0), 0, 0, b"" if settled else b"\0value")
        key_state = key_state._replace(committed_ballot=ballot, committed=Record(body, b"dedup_table"), settled=settled)
    if overlay:
        version = version_eventual(NO_BALLOT, overlay << 16, 7)
        key_state = key_state._replace(overlay=entry_make(body_pack(version, 0, 0, b"\0entry"), absent=True))
    if accepted:
        ballot = _BALLOTS[-1]
        key_state = key_state._replace(accepted_ballot=ballot, accepted=Record(b"x" * 60, b""), promised=ballot)
    return key_state


_KEYS = st.integers(0, 300).map(lambda number: b"\0\1store\0key%d" % number)
_KEY_STATES = st.builds(_key_state, st.integers(0, 3), st.integers(0, 3))
_STATES = st.dictionaries(_KEYS, _KEY_STATES, max_size=60)


def _tree(states: dict[bytes, KeyState], bits: int) -> MerkleTree:
    tree = MerkleTree(bits)
    for key, key_state in states.items():
        tree.replace(key, 0, item_hash(key, key_state))
    return tree


def _compare(one: MerkleTree, other: MerkleTree) -> tuple[int, list[int]]:
    """Compare two trees level by level, as two nodes do. Return the last level and the nodes that differ in it."""
    level, numbers = 0, [0] if one.root != other.root else []
    for deeper in comparison_levels(min(one.bits, other.bits), max(one.count, other.count)):
        numbers = children(level, deeper, numbers)
        sent = [shorten(node, _SALT) for node in one.nodes(deeper, numbers)]
        numbers, level = other.differing(deeper, numbers, sent, _SALT), deeper
    return level, numbers


def _differing_keys(one: dict[bytes, KeyState], other: dict[bytes, KeyState]) -> set[bytes]:
    empty = EMPTY_KEY_STATE
    keys = one.keys() | other.keys()
    return {key for key in keys if item_hash(key, one.get(key, empty)) != item_hash(key, other.get(key, empty))}


@given(_STATES, _STATES, st.sampled_from([0, 3, 6, 8, 9, 12]), st.sampled_from([6, 12]))
def test_a_comparison_finds_exactly_the_nodes_with_differing_keys(
    one: dict[bytes, KeyState], other: dict[bytes, KeyState], bits: int, other_bits: int
) -> None:
    level, numbers = _compare(_tree(one, bits), _tree(other, other_bits))
    differing = _differing_keys(one, other)
    assert set(numbers) == {key_position(key) >> (64 - level) for key in differing}


@given(_STATES, _STATES)
def test_an_updated_tree_equals_a_rebuilt_tree(before: dict[bytes, KeyState], after: dict[bytes, KeyState]) -> None:
    tree = _tree(before, 6)
    for key in before.keys() | after.keys():
        old, new = (item_hash(key, states.get(key, EMPTY_KEY_STATE)) for states in (before, after))
        tree.replace(key, old, new)
        tree.invariants()
    fresh = _tree(after, 6)
    assert (tree.root, tree.count, tree.leaves) == (fresh.root, fresh.count, fresh.leaves)
    for key, key_state in after.items():
        assert item_hash(key, key_state) & 1 == (len(visible_body(key_state)) > BODY_HEADER_BYTES)


def test_a_tree_counts_tombstones_and_only_the_hash_of_a_value_is_odd() -> None:
    deleted = _key_state(1, 0)._replace(committed=Record(body_pack(version_strong(_BALLOTS[0], 0), 0, 0, b""), b""))
    written_again = deleted._replace(overlay=_key_state(0, 2).overlay)
    tree = _tree({b"\0\1s\0a": _key_state(1, 0), b"\0\1s\0b": deleted, b"\0\1s\0c": _key_state(0, 1)}, 6)
    assert tree.count == 3
    for key_state in (deleted, written_again):
        has_value = len(visible_body(key_state)) > BODY_HEADER_BYTES
        assert item_hash(b"\0\1s\0b", key_state) & 1 == has_value


def test_a_settled_tombstone_and_an_absent_key_are_equal() -> None:
    """R38: anti-entropy must not spread a settled tombstone."""
    key = b"\0\1store\0key"
    assert item_hash(key, _key_state(1, 0, settled=True)) == item_hash(key, EMPTY_KEY_STATE) == 0
    assert item_hash(key, _key_state(1, 2, settled=True)) == item_hash(key, _key_state(0, 2))
    unsettled = _key_state(1, 0)._replace(committed=Record(body_pack(version_strong(_BALLOTS[0], 0), 0, 0, b""), b""))
    assert item_hash(key, unsettled) != 0


def test_promises_and_proposals_do_not_affect_the_hash() -> None:
    """R13: an undecided proposal is never copied between replicas, so it must not appear as a difference."""
    key = b"\0\1store\0key"
    assert item_hash(key, _key_state(0, 0, accepted=1)) == 0
    assert item_hash(key, _key_state(2, 1, accepted=1)) == item_hash(key, _key_state(2, 1))
    assert EMPTY_KEY_STATE.accepted is NO_RECORD


def test_an_overlay_entry_and_its_folded_record_hash_differently() -> None:
    """A fold keeps the entry's version, but a replica that has only the entry still lacks the record."""
    key = b"\0\1store\0key"
    entry = _key_state(0, 2)
    folded = EMPTY_KEY_STATE._replace(committed_ballot=_BALLOTS[0], committed=Record(entry.overlay[1:], b""))
    assert item_hash(key, entry) != item_hash(key, folded)


def test_one_difference_among_a_million_keys_costs_a_few_hashes() -> None:
    """O(d log n): 64 nodes at the first level and 8 at each further one, for 4,000 keys (one partition
    of a million).
    """
    states = {b"\0\1store\0key%d" % number: _key_state(1, 0) for number in range(4000)}
    one = _tree(states, 12)
    other = _tree({**states, b"\0\1store\0key7": _key_state(2, 0)}, 12)
    levels = comparison_levels(12, 4000)
    assert levels == [6, 9, 12]
    level, numbers = _compare(one, other)
    assert (level, len(numbers)) == (12, 1)
