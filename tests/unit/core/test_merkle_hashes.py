"""R32: the hashes that replicas compare are those of release 0.3, or a mixed cluster would repair every key."""

import pytest
from unit.core.builders import entry, key_state

from kvnode.core.merkle import MerkleTree, item_hash, shorten

KEY = b"\0\1default\0k"
SALT = 0x9E3779B97F4A7C15


@pytest.mark.parametrize(
    ("state", "root", "shortened"),
    [
        (key_state(committed=1), 0xC1B23E56814BF667, 0x0273D25A),
        (key_state(committed=2, value=b""), 0xCD501AED793A259C, 0xAFB60966),
        (key_state(overlay=entry(0, 1)), 0x87FF20248A102E73, 0x86E831B2),
        (key_state(overlay=entry(0, 2, b"")), 0xF6E33680577C4032, 0x556996CC),
        (key_state(committed=1, overlay=entry(1, 1)), 0x108ADBCF0D9DEF25, 0x9394EA9C),
        (
            key_state(committed=1, value=b"", overlay=entry(1, 3, absent=True), settled=True),
            0x83115E0C45348713,
            0x05BE5073,
        ),
    ],
)
def test_a_tree_of_one_key_has_the_hashes_of_release_0_3(state, root, shortened):
    tree, item = MerkleTree(6), item_hash(KEY, state)
    tree.replace(KEY, 0, item)
    assert tree.root == root
    assert shorten(item, SALT) == shorten(*tree.nodes(0, [0]), SALT) == shortened
