"""A batch of repairs for many large rows is applied in slices, and gets one reply (R192)."""

from __future__ import annotations

import pytest
from support.world import EPOCH, Call, World

from kvclient.wire import codes
from kvnode.config import Limits
from kvnode.server import messages as m
from kvnode.server.repair.anti_entropy import codec
from kvnode.server.repair.slices import RepairGate

KEYS = [f"k{number}" for number in range(6)]


@pytest.fixture
def world():
    """Return a node with six large rows on its disk, and none in its cache."""
    made = World(1, limits=Limits(register_bytes_max=1 << 20))
    for key in KEYS:
        made.put(key, bytes(100_000))
    made.run(5.0)
    made.crash(0, keep_unsynced=1000)
    made.restart(0)
    return made


def send_records(world, *more):
    """Send a record for each key, of which every second is new to the node."""
    call, fields, node = Call(7), [], world.hosts[0].node
    for at, key in enumerate(map(world.row_key, KEYS)):
        state = node.engine.load(key)
        ballot = state.promised if at % 2 else state.committed_ballot
        fields += [key, ballot, state.committed.body, b"", b""]
    node.on_batch(call, [m.Records(7, EPOCH, [*fields, *more])])
    assert node.registers.peek(world.row_key(KEYS[-1])) is None
    return call


def test_the_reply_counts_the_changes_of_the_whole_batch(world):
    call = send_records(world)
    world.run(1.0)
    assert call.reply.changed == 3


def test_each_slice_marks_its_own_settled_records(world):
    def handle(link, part):
        slices.append([part.fields[m.RECORD_FIELDS * at] for at in codec.unpack_numbers(part.settled)])
        link.send(m.RecordsReply(7, 0))

    slices, node, keys = [], world.hosts[0].node, list(map(world.row_key, KEYS))
    gate = RepairGate(node.rpcs, node.registers, node.engine.groups, node.repair_budget, lambda key: False)
    handlers = gate.wrap(dict.fromkeys(node._table, handle))
    fields = [field for key in keys for field in (key, b"", b"", b"", b"")]
    handlers[m.Records](Call(7), m.Records(7, EPOCH, fields, codec.pack_numbers([0, 3, 5])))
    world.run(1.0)
    assert slices == [[keys[0]], [keys[3]], [keys[5]]]


def test_the_rest_is_rejected_if_one_of_its_keys_was_purged_meanwhile(world):
    call = send_records(world)
    world.hosts[0].node.registers.removals.note(world.row_key(KEYS[-1]))
    world.run(1.0)
    assert call.reply.code == codes.BUSY


def test_a_malformed_last_slice_is_rejected_at_once(world):
    with pytest.raises(m.MessageError):
        send_records(world, world.row_key("k"), b"short", b"", b"", b"")


def test_a_stalled_disk_does_not_stop_reads(world):
    world.hold_disk(0)
    reads = [world.get(key, strong=False) for key in KEYS]
    assert reads[-1].reply is None
    world.run(1.0)
    assert all(read.value for read in reads)


def send_repair(world, kind):
    """Send one small eventual write, as a repair, to a node whose log is short of room."""
    other = World(1)
    other.write("new", b"v")
    other.run()
    fields = [world.row_key("new"), b"", b"", b"", other.register(0, "new").latest.overlay]
    call, node = Call(7), world.hosts[0].node
    node.engine.groups.is_crowded = True
    node.on_batch(call, [kind(7, EPOCH, fields) if kind is m.Records else kind(7, EPOCH, fields, m.UNKNOWN_REMOVALS)])
    return call


@pytest.mark.reaches("repairs-wait-for-their-turn")
@pytest.mark.parametrize("kind", [m.Records, m.Hints])
def test_repairs_leave_the_rest_of_the_log_to_clients(world, kind):
    call, put = send_repair(world, kind), world.put("client", b"v")
    world.run(1.0)
    assert (put.kind, call.reply, world.read("new")) == (m.Applied, None, None)
    world.hosts[0].node.engine.groups.is_crowded = False
    world.run(0.1)
    assert call.reply is not None
    assert world.read("new") == b"v"


def test_a_log_that_stays_crowded_does_not_stop_repairs(world):
    call = send_repair(world, m.Records)
    world.run(6.0)
    assert call.reply.changed == 1
