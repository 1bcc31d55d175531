"""Recently sent keys are tracked until a heartbeat acknowledges them, and their number is bounded."""

from __future__ import annotations

from kvnode.server.coordinator.hints.unacked import UnackedKeys

ALL_UP = 0b110


def unacked_keys(recent: UnackedKeys, index: int) -> list[bytes]:
    return [key for keys in recent.unacknowledged(index) for key in keys]


def test_keys_are_unacknowledged_until_a_heartbeat_reply() -> None:
    recent = UnackedKeys(100)
    recent.keys[b"a"] = 0b111
    recent.close(10.0)
    recent.keys[b"b"] = 0b111
    recent.close(11.0)
    assert unacked_keys(recent, 1) == [b"a", b"b"]


def test_a_heartbeat_acknowledges_keys_sent_a_second_before_it() -> None:
    """A received update needs time to reach the disk."""
    recent = UnackedKeys(100)
    for second in (10.0, 11.0, 12.0):
        recent.keys[b"%d" % second] = 0b111
        recent.close(second)
    recent.acknowledge(1, 12.5)
    assert unacked_keys(recent, 1) == [b"12"]
    recent.acknowledge(1, 11.0)
    assert unacked_keys(recent, 1) == [b"12"], "a late reply does not undo an acknowledgement"
    assert len(unacked_keys(recent, 2)) == 3


def test_keys_acknowledged_by_all_nodes_are_dropped() -> None:
    recent = UnackedKeys(100)
    recent.keys[b"a"] = 0b111
    recent.tick(10.0, ALL_UP)
    recent.acknowledge(1, 12.0)
    recent.tick(12.0, ALL_UP)
    assert unacked_keys(recent, 2) == [b"a"]
    recent.acknowledge(2, 12.0)
    recent.tick(13.0, ALL_UP)
    assert unacked_keys(recent, 2) == []
    assert recent.forgotten == 0


def test_a_node_that_is_down_does_not_delay_the_cleanup() -> None:
    """It gets a hint for each key that is sent while it is down."""
    recent = UnackedKeys(100)
    recent.keys[b"a"] = 0b111
    recent.tick(10.0, ALL_UP)
    recent.acknowledge(1, 12.0)
    recent.tick(12.0, 0b010)
    assert unacked_keys(recent, 2) == []


def test_a_generation_lasts_a_second() -> None:
    recent = UnackedKeys(100)
    recent.tick(10.0, ALL_UP)
    recent.keys[b"a"] = 0b111
    recent.tick(10.5, ALL_UP)
    assert b"a" in recent.keys
    recent.tick(11.0, ALL_UP)
    assert recent.keys == {}


def test_the_keys_are_bounded_and_those_dropped_early_are_counted() -> None:
    recent = UnackedKeys(10)
    for second in range(5):
        for number in range(4):
            recent.keys[b"%d/%d" % (second, number)] = 0b111
        recent.tick(10.0 + second, ALL_UP)
    assert len(unacked_keys(recent, 1)) <= 10
    assert recent.forgotten == 12
    recent.keys = {b"%d" % number: 0b111 for number in range(11)}
    recent.tick(14.5, ALL_UP)
    assert recent.keys == {}
    assert recent.forgotten == 12 + 8 + 11
