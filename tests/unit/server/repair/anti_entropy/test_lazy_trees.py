"""Tests of the lazy updates of Merkle trees (R98)."""

from __future__ import annotations

import pytest
from support.purge_steps import start_anti_entropy, trees_are_right
from support.world import World


def rewritten() -> World:
    """Return a cluster whose first node has just replaced the values of five keys twice."""
    world = World(3)
    start_anti_entropy(world)
    world.run(1.0)
    for value in (b"first", b"second", b"a longer third"):
        for number in range(5):
            world.put(f"k{number}", value, 0)
        world.run()
    assert world.hosts[0].node.background.trees.lagging == 5
    return world


def test_counts_are_current_while_a_tree_lags_and_its_hashes_when_it_is_read() -> None:
    world = rewritten()
    trees = world.hosts[0].node.background.trees
    usage = trees.usage()
    assert trees.lagging == 5
    roots = trees.roots()
    assert not trees.lagging
    world.run(0.1)
    other = world.hosts[1].node.background.trees
    assert (roots, usage) == (other.roots(), other.usage())
    assert trees_are_right(world)


def test_an_eventual_write_that_replaces_a_value_is_noted_too() -> None:
    world = rewritten()
    trees = world.hosts[0].node.background.trees
    trees.roots()
    for value in (b"eventual", b"a longer eventual value"):
        world.write("k0", value, 0)
        world.run()
    assert trees.lagging == 1
    assert trees_are_right(world)


def test_an_idle_node_catches_up_by_itself() -> None:
    world = rewritten()
    world.run(0.2)
    assert not world.hosts[0].node.background.trees.lagging


@pytest.mark.parametrize("is_eventual", [False, True])
def test_other_changes_of_a_lagging_key_keep_its_tree_correct(is_eventual: bool) -> None:
    world = rewritten()
    world.write("k0", b"eventual", 0) if is_eventual else world.delete("k0", 0)
    for value in (b"again", b"once more"):
        world.run()
        world.put("k0", value, 0)
    world.run(0.2)
    assert trees_are_right(world)
