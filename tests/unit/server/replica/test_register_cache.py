"""The register cache: eviction preserves commits and promises (R6, R11, R12), and a key never has two registers."""

from __future__ import annotations

import random
from collections.abc import Callable
from functools import partial

import pytest
from support.fixed_schedules import put, settle
from support.world import World

from kvclient.wire.values import NO_BALLOT, NO_BASE_BALLOT, NO_VERSION, Ballot, Version, body_pack
from kvnode.config import Limits
from kvnode.core.model.record import NO_RECORD, Record
from kvnode.core.model.version import ballot_make
from kvnode.core.paxos.register import Verdict
from kvnode.server import messages as m
from kvnode.server.replica.register_cache import Registers
from kvnode.server.storage.memory import MemoryEngine

KEYS = [f"key{number}" for number in range(40)]


def small(registers_max: int = 2, **limits: int) -> World:
    """Return a world with a tiny cache that accepts any partition prefix in a row key."""
    world = World(3, limits=Limits(registers_max=registers_max, cached_promises_max=0, **limits))
    for host in world.hosts:
        host.node.registers.is_row_key = lambda key: True
    return world


@pytest.mark.slow
def test_a_tiny_cache_loses_nothing() -> None:
    world = small()
    rng = random.Random(1)
    last: dict[str, bytes] = {}
    for number in range(300):
        key = rng.choice(KEYS)
        last[key] = b"%d" % number
        put(world, last[key], rng.randrange(3), key)
        if number % 10 == 0:
            settle(world, 0.05)
    for index in range(3):
        assert len(world.hosts[index].node.registers._cache) < 20
    for key, value in last.items():
        assert world.read(key, rng.randrange(3)) == value
    world.invariants()


def test_a_full_cache_gives_peers_the_same_digests_and_keeps_only_their_latest_keys() -> None:
    world = small(4)
    for key in KEYS:
        put(world, key.encode(), 0, key)
    settle(world, 5.0)
    registers = world.hosts[1].node.registers
    rows = [key for key, _ in registers.scans.rows(b"\0\0", b"\xff\xff")]
    for _ in range(2):  # loading other keys evicts these
        for number in range(len(rows)):
            registers.get(b"\0\0default\0other%d" % number)
    assert len(rows) == len(KEYS)
    assert not any(map(registers.peek, rows))
    cold = [*rows, b"\0\0default\0absent"]
    digests = [registers.digest_for_peer(key) for key in cold]
    assert not any(map(registers.peek, cold[:-2]))
    assert digests == [registers.digest(registers.get(key)) for key in cold]


def test_a_tiny_cache_stays_within_its_byte_limit() -> None:
    world = small(65536, register_bytes_max=20_000)
    for number, key in enumerate(KEYS):
        put(world, bytes(3000), number % 3, key)
    for key in KEYS:
        assert world.read(key, 0) == bytes(3000)
    for host in world.hosts:
        assert host.node.registers._total_bytes < 60_000


@pytest.mark.slow
def test_a_row_whose_promise_changes_still_counts_with_its_full_size() -> None:
    """A failed compare-and-set writes no value, but the row that it leaves in memory is as large as before."""
    world = small(65536, register_bytes_max=200_000)
    for key in KEYS:
        put(world, bytes(20_000), 1, key)
        world.run(1.0)  # pass the promise ceiling, so that the promise needs its own row write
        assert world.put(key, b"", 0, etag="garbage").reply is None
        world.run()
    for host in world.hosts:
        registers = host.node.registers
        key_states = [register.latest for register in registers._cache.values()]
        held_bytes = sum(len(key_state.accepted.body) + len(key_state.committed.body) for key_state in key_states)
        assert held_bytes <= registers._total_bytes
        assert held_bytes < 400_000


def test_an_evicted_promise_still_rejects_lower_ballots() -> None:
    """R11: a promise that is not on disk is merged into its partition's promise base."""
    world = small(1)
    host = world.hosts[0]
    registers = host.node.registers
    row_key = world.row_key("k")
    ballot = ballot_make((host.clock.wall_ms() + 100) << 16, 9, 1, 1)
    assert registers.get(row_key).prepare(ballot, host.clock.wall_ms(), 500) is Verdict.DONE
    for number in range(20):
        registers.get(row_key[:2] + b"default\0other%d" % number)
    assert registers.peek(row_key) is None
    assert registers.get(row_key).prepare(ballot, host.clock.wall_ms(), 500) is Verdict.NACK


def test_an_evicted_promise_does_not_bind_other_partitions() -> None:
    world = small(1)
    registers = world.hosts[0].node.registers
    now_ms = world.now_ms()
    ballot = ballot_make((now_ms + 400) << 16, 9, 1, 1)
    registers.get(b"\0\1default\0k").prepare(ballot, now_ms, 500)
    for number in range(20):
        registers.get(b"\0\1default\0other%d" % number)
    lower = Ballot(ballot_make((now_ms + 300) << 16, 9, 1, 1))
    assert registers.get(b"\0\2default\0k").prepare(lower, now_ms, 500) is Verdict.DONE


def test_a_register_with_a_write_in_flight_is_not_evicted() -> None:
    """Otherwise the key would have two registers, and the outdated one would serve requests."""
    world = small(1)
    a = world.owners("k")[0]
    world.hold_disk(a)
    world.put("k", b"v", a)
    world.run()
    held = world.register(a, "k")
    assert held.pins
    for number in range(30):
        world.hosts[a].node.registers.get(world.row_key("k")[:2] + b"default\0other%d" % number)
    assert world.register(a, "k") is held
    world.release_disk(a)
    world.run()


def test_an_evicted_commit_is_written() -> None:
    """R12: a commit that is only in memory is written when its register is evicted."""
    world = small(1)
    a, b, _ = world.owners("k")
    put(world, b"v", a)
    settle(world)
    committed = world.register(b, "k").latest.committed_ballot
    assert committed
    for number in range(30):
        world.hosts[b].node.registers.get(world.row_key("k")[:2] + b"default\0other%d" % number)
    world.run()
    row = world.hosts[b].engine.load(world.row_key("k"))
    assert row is not None
    assert row.committed_ballot == committed


@pytest.mark.parametrize("seed", range(3))
def test_eviction_under_contention_keeps_every_invariant(seed: int) -> None:
    world = World(3, seed, limits=Limits(registers_max=1, cached_promises_max=1))
    rng = random.Random(seed)
    calls = [
        world.put(rng.choice(KEYS[:6]), b"%d" % number, rng.randrange(3)) if number % 3 else world.get(KEYS[number % 6])
        for number in range(200)
    ]
    for _ in range(100):
        world.run(0.02)
        world.invariants()
    assert all(call.kind in (m.Applied, m.ItemReply) for call in calls)


RECORD = Record(body_pack(Version(NO_BASE_BALLOT + bytes(16)), 0, 0, b"\0v"), b"")
BALLOTS = [Ballot(ballot_make(stamp << 16, 9, 1, stamp)) for stamp in range(5)]


def bare() -> tuple[Registers, MemoryEngine, list[Callable[[], None]]]:
    """Return a register cache, its storage engine, and the engine's pending callbacks."""
    callbacks: list[Callable[[], None]] = []
    engine = MemoryEngine(callbacks.append, pytest.fail)
    return Registers(engine, lambda key: True, lambda key: True, Limits(), NO_BALLOT), engine, callbacks


def committed_in_memory(count: int) -> tuple[Registers, MemoryEngine, list[Callable[[], None]]]:
    """Return a cache in which `count` keys, oldest first, have an overwrite whose commit is only in memory."""
    registers, engine, callbacks = bare()
    for number in range(count):
        register = registers.get(row_key(number))
        assert register.commit(BALLOTS[0], RECORD) is Verdict.DONE
        assert register.accept(BALLOTS[1], RECORD, NO_VERSION, BALLOTS[2]) is Verdict.DONE
        assert registers.commit(row_key(number), BALLOTS[1], NO_RECORD)[1] is Verdict.DONE
    return registers, engine, callbacks


def row_key(number: int) -> bytes:
    return b"\0\1default\0%06d" % number


def run(callbacks: list[Callable[[], None]]) -> None:
    while callbacks:
        callbacks.pop(0)()


@pytest.mark.slow
def test_unwritten_commits_are_bounded_and_the_oldest_are_written() -> None:
    """R12: otherwise readers of other keys would have to write them, one by one, on eviction."""
    registers, engine, callbacks = committed_in_memory(20_000)
    assert len(registers._dirty) <= 16_384
    run(callbacks)
    row = engine.load(row_key(0))
    assert row is not None
    assert row.committed_ballot == registers.get(row_key(0)).latest.committed_ballot
    assert engine.load(row_key(19_999)) is None
    assert not any(register.pins for register in registers._cache.values())


@pytest.mark.parametrize("has_space", [True, False])
@pytest.mark.parametrize("is_new", [True, False], ids=["small new value", "large overwrite"])
def test_first_and_large_commits_are_written_early_unless_the_disk_is_full(is_new: bool, has_space: bool) -> None:
    registers, engine, callbacks = bare()
    engine.groups.has_space = has_space
    for number in range(600):
        register = registers.get(row_key(number))
        if not is_new:
            register.commit(BALLOTS[0], RECORD)
        register.accept(
            BALLOTS[1], RECORD if is_new else Record(RECORD.body + bytes(1000), b""), NO_VERSION, BALLOTS[2]
        )
        registers.commit(row_key(number), BALLOTS[1], NO_RECORD)
    run(callbacks)
    assert (engine.load(row_key(0)) is not None) == has_space
    assert engine.load(row_key(599)) is None


def test_commits_of_large_values_leave_those_of_small_overwrites_unwritten() -> None:
    registers, engine, callbacks = committed_in_memory(1000)
    large = Record(RECORD.body + bytes(1000), b"")
    for number in range(1000, 1600):
        registers.get(row_key(number)).accept(BALLOTS[1], large, NO_VERSION, BALLOTS[2])
        registers.commit(row_key(number), BALLOTS[1], NO_RECORD)
    run(callbacks)
    assert engine.load(row_key(0)) is None
    assert engine.load(row_key(1000)) is not None


def test_a_commit_included_in_the_next_row_of_its_key_is_not_written_again() -> None:
    registers, _, callbacks = committed_in_memory(3)
    registers.on_put(registers.get(row_key(1)))
    registers.flush()
    assert [register.pins for register in registers._cache.values()] == [1, 1, 1]
    assert not registers._dirty
    run(callbacks)
    assert [register.pins for register in registers._cache.values()] == [0, 1, 0]


def test_a_commit_of_an_already_accepted_record_is_not_written_immediately() -> None:
    """R20: a read that proves a proposal chosen commits it locally with the accepted record."""
    registers, _, _ = committed_in_memory(1)
    register = registers.get(row_key(0))
    assert register.accept(BALLOTS[3], register.latest.committed, NO_VERSION, BALLOTS[4]) is Verdict.DONE
    assert registers.commit(row_key(0), BALLOTS[3], register.latest.accepted)[1] is Verdict.DONE
    assert register.is_dirty
    assert not register.pins


def test_flush_writes_every_unwritten_commit() -> None:
    registers, engine, callbacks = committed_in_memory(500)
    registers.flush()
    run(callbacks)
    assert sum(1 for _ in engine.scan(b"", b"\xff\xff")) == 500


def test_a_committed_key_is_listed_before_its_first_row_is_on_disk() -> None:
    """Two faster disks acknowledge a write before the local one. The client's next scan must still include the key."""
    registers, engine, callbacks = bare()
    for number in (1, 3):
        register = registers.get(row_key(number))
        register.accept(BALLOTS[1], RECORD, NO_VERSION, BALLOTS[2])
        registers.on_put(register)
        key_state = register.latest
        engine.put(row_key(number), key_state, sync=True, callback=partial(register.on_durable, key_state))
        if number == 1:
            run(callbacks)
    assert listed(registers) == [row_key(1)], "a proposal is not listed"
    registers.commit(row_key(3), BALLOTS[1], NO_RECORD)
    assert listed(registers) == [row_key(1), row_key(3)]
    run(callbacks)
    assert listed(registers) == [row_key(1), row_key(3)], "no key is listed twice"
    registers.tick(0.0)
    assert not registers.scans.rowless


def test_a_repaired_key_is_listed_before_its_row_is_on_disk() -> None:
    registers, _, callbacks = bare()
    registers.commit(row_key(1), BALLOTS[1], RECORD)
    assert listed(registers) == [row_key(1)]
    run(callbacks)
    assert listed(registers) == [row_key(1)]


def listed(registers: Registers) -> list[bytes]:
    return [key for key, _ in registers.scans.rows(row_key(0), row_key(9))]
