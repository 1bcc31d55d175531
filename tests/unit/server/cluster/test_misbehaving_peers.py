"""Messages from other nodes are validated: at worst, a malformed message closes its link.

If a node crashed instead, or stored a row that crashes it later, one message could take it down permanently.
"""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace
from support.fixed_schedules import isolated, put, read_local
from support.purge_steps import start_anti_entropy
from support.world import EPOCH, World, WorldLink

from kvclient.wire.values import NO_BALLOT, body_pack
from kvnode.core.model.record import EMPTY_KEY_STATE, entry_make
from kvnode.core.model.version import ballot_make, version_eventual, version_strong
from kvnode.server import messages as m
from kvnode.server.cluster.batching import item_number
from kvnode.server.cluster.validation import promise_message

BALLOT = ballot_make(1_700_000_000_000 << 16, 1, 1, 1)
FOLLOWING = ballot_make(1_700_000_000_000 << 16, 1, 1, 2)
BODY = body_pack(version_strong(BALLOT, 0), 0, 0, b"\0v")
ENTRY = entry_make(body_pack(version_eventual(NO_BALLOT, 1_700_000_000_000 << 16, 1), 0, 0, b"\0v"), absent=True)
NO_ROW_KEYS = {
    "meta value": b"\xff\xffceiling",
    "invalid partition": b"\x0f\xffdefault\0k",
    "wrong partition": b"\0\0default\0k",
    "without a store": b"\0\0nameless",
    "not UTF-8": b"\0\x05default\0\xff\xfe",
}


def messages_for(key: bytes) -> list[m.Message]:
    """Return one message of each replica-to-replica type that names `key`."""
    return [
        m.PrepareBatch(-256, EPOCH, [(key, BALLOT, NO_BALLOT)]),
        m.ReadBatch(1, EPOCH, [(key,)]),
        m.Accept(1, EPOCH, key, BALLOT, BODY, b"", b"", FOLLOWING, b""),
        m.Records(0, EPOCH, [key, BALLOT, BODY, b"", b""]),
        m.Commits(EPOCH, [key, BALLOT]),
        m.UnknownBallot(key, BALLOT),
        m.BelowFloor(key, BALLOT),
        m.Read(1, EPOCH, key, 1),
        m.Entry(1, EPOCH, key, ENTRY),
        m.Entries(1, EPOCH, [key], [ENTRY], 0),
        m.Entries(1, EPOCH, [key], [ENTRY], 1),
        m.Records(0, EPOCH, [key, NO_BALLOT, b"", b"", ENTRY]),
        m.Hints(1, EPOCH, [key, BALLOT, BODY, b"", ENTRY]),
        m.Records(1, EPOCH, [key, BALLOT, BODY, b"", ENTRY]),
        *(m.PurgeStep(1, EPOCH, step, BALLOT, [(key, BALLOT)]) for step in range(len(m.PURGE_STEPS))),
    ]


def send(world: World, message: m.Message, *, target: int = 0, source: int = 1) -> bool:
    """Deliver a message to node `target`. Return False if the node closes the link."""
    try:
        world.hosts[target].node.on_batch(WorldLink(world, target, source), [message])
    except m.MessageError:
        return False
    return True


@pytest.mark.parametrize("key", NO_ROW_KEYS.values(), ids=NO_ROW_KEYS)
@pytest.mark.slow
def test_an_invalid_row_key_is_never_stored(key: bytes) -> None:
    world = World(3)
    start_anti_entropy(world)
    before = set(world.hosts[0].engine.disk.rows)
    taken = {type(message) for message in messages_for(key) if send(world, message)}
    assert taken <= {m.Records}, "its sender may have the ring of another configuration"
    world.run(100.0)
    added = set(world.hosts[0].engine.disk.rows) - before
    assert not [row for row in added if not row.startswith(b"\xff\xff")]
    world.crash(0)
    world.restart(0)
    world.run(100.0)
    put(world, b"v", 0)


@pytest.mark.parametrize("short", [b"\1", b"\xff" * 78])
def test_a_field_of_the_wrong_size_is_never_stored(short: bytes) -> None:
    """The row would be reported as damaged (R46), or would break every round on the key."""
    world = World(3)
    key, v = world.row_key("k"), (BALLOT, BODY)
    for message in [
        m.Accept(1, EPOCH, key, *v, short, b"", FOLLOWING, b""),
        m.Accept(1, EPOCH, key, *v, b"", b"", b"\xff" + short, b""),
        m.Records(0, EPOCH, [key, *v, short, b""]),
        m.Records(0, EPOCH, [key, BALLOT, b"\1", b"", b""]),
        m.Records(0, EPOCH, [key, BALLOT, short, b"", b""]),
        m.PartitionStreamed(1, EPOCH, 0, short),
        m.Hints(1, EPOCH, [key, *v, short, b""]),
        m.Records(1, EPOCH, [key, *v, short, b""]),
        m.Entry(1, EPOCH, key, b"\1"),
        m.Entries(1, EPOCH, [key], [b"\1"], 0),
        m.Entries(1, EPOCH, [key, key], [ENTRY], 0),
        m.Entry(1, EPOCH, key, b"\3" + ENTRY[1:]),  # the CRDT flag on a plain value
    ]:
        assert not send(world, message), message
    world.run()
    assert world.hosts[0].engine.load(key) is None


@pytest.mark.parametrize("short", [b"\1", b"\xff" * 28, b"\xff" * 29])
def test_a_malformed_reply_closes_its_link_and_stops_no_node(short: bytes) -> None:
    """The third replica is delayed, so each malformed reply reaches a round that is waiting for it."""
    world = World(3)
    a, b, c = world.owners("k")
    ended: set[int] = set()

    def spoil(source: int, target: int, message: Any) -> bool:
        if (source, target) != (b, a) or type(message) not in (m.BatchReply, m.Accepted):
            return True
        if type(message) is m.BatchReply:
            message = promise_message(item_number(message.number, 0), EMPTY_KEY_STATE, NO_BALLOT, NO_BALLOT)
        malformed: list[m.Message] = [m.Nack(message.number, short), m.Accepted(message.number, short[:9])]
        if type(message) is m.Promise:
            malformed += [replace(message, accepted_ballot=short), replace(message, accepted_dedup=short)]
        for bad in malformed:
            if not send(world, bad, target=a, source=b):
                ended.add(type(bad))
        return True

    world.on_post = spoil
    world.hold(c, a)
    put(world, b"v", a)
    world.release(c, a)
    world.run(1.0)
    assert {m.Nack, m.Promise, m.Accepted} <= ended
    put(world, b"w", a)


@pytest.mark.parametrize(
    "message",
    [
        m.TreeNodes(1, EPOCH, 3, -1000, 0, 6, 1, b"\0\0", bytes(4 * 64)),
        m.TreeNodes(1, EPOCH, 3, 1000, 0, 6, 1, b"\0\0", bytes(4 * 64)),
        m.TreeNodes(1, EPOCH, 3, 5, -1, 6, 1, b"\0\0", bytes(4 * 64)),
        m.TreeRoots(1, EPOCH, (b"\3\0\0" + b"\1" * 8) * 70_000),
        m.TreeKeys(1, EPOCH, 3, -1, 6, 1, 0, "", b"\0\0", b""),
    ],
)
def test_invalid_merkle_tree_requests_do_no_harm(message: m.Message) -> None:
    world = World(3)
    start_anti_entropy(world)
    send(world, message)
    world.run(5.0)
    put(world, b"v", 0)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("at", [0, 1, 2, 3])
@pytest.mark.parametrize("reply", [(-5, b"\0\0"), (1 << 62, b"\0\0"), (12, b"\xff\xff"), (12, b"\0")])
def test_a_malformed_reply_ends_only_one_anti_entropy_session(reply: tuple[int, bytes], at: int) -> None:
    """In one session the replies from number `at` on are malformed; the next session works normally."""
    world = World(3)
    start_anti_entropy(world)
    for host in world.hosts:
        host.node.hints.is_on = False
    with isolated(world, 2):
        put(world, b"v", 0)
    replies = 0

    def spoil(source: int, target: int, message: Any) -> bool:
        nonlocal replies
        if type(message) is not m.TreeDiff or target:
            return True
        replies += 1
        return replies <= at or send(world, m.TreeDiff(message.number, *reply), source=source)

    anti_entropy = world.hosts[0].node.background.anti_entropy
    world.on_post = spoil
    anti_entropy.repair("")
    world.run(10.0)
    world.on_post = lambda source, target, message: True
    for _ in range(2):
        anti_entropy.repair("")
        world.run(10.0)
    assert not anti_entropy.repair_progress()["running"]
    assert read_local(world, 2) == b"v"
