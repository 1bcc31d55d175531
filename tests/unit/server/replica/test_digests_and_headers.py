"""A digest, header or scanned value stands for its row only while that is current and durable (R251, R252, R262)."""

from __future__ import annotations

import random
from collections import deque

import pytest
from support.fixed_schedules import Broken, Case, both_ways, claim

from kvclient.wire.values import NO_BALLOT, TOMBSTONE, body_pack
from kvnode.config import Limits
from kvnode.core.model.record import EMPTY_KEY_STATE, Record, entry_make
from kvnode.core.model.version import ballot_make, version_strong
from kvnode.core.paxos.register import Digest, digests_differ_only_in_floor, make_digest, visible_body
from kvnode.server import messages as m
from kvnode.server.coordinator.count import count_keys
from kvnode.server.coordinator.page import PageReader
from kvnode.server.replica.cached_register import memory_bytes
from kvnode.server.replica.live_rows import LiveRows
from kvnode.server.replica.register_cache import Registers
from kvnode.server.replica.scan_cache import ScanCache
from kvnode.server.storage.errors import DamagedRow
from kvnode.server.storage.memory import MemoryEngine
from scripts.harness.simulator.mutants import digests, headers
from scripts.harness.simulator.mutants.membership import dropped_row_is_read_until_its_removal
from scripts.harness.simulator.shortcut_check import ShortcutCheck
from scripts.harness.simulator.violation import Violation

KEY = b"\0\0s\0key"
OTHER = b"\0\0s\0other"


def ballot(time):
    return ballot_make(time, 1, 1, 1)


def state(time, size=10, expires_ms=0):
    body = body_pack(version_strong(ballot(time), 0), expires_ms, 1, bytes(1 + size))
    return EMPTY_KEY_STATE._replace(overlay=entry_make(body, absent=False))


class Replica:
    """A register cache on a disk that advances one step at a time."""

    def __init__(self, rows, registers_max=1, **limits):
        self.steps = deque()
        self.engine = MemoryEngine(self.steps.append, pytest.fail)
        for key, row in rows.items():
            self.engine.put(key, row, sync=True, callback=None)
        self.finish()
        limits = Limits(registers_max=registers_max, **limits)
        self.registers = Registers(self.engine, bool, bool, limits, NO_BALLOT)
        self._check = ShortcutCheck(self.registers, self.engine.disk)

    def finish(self, after_each=lambda: None):
        while self.steps:
            self.steps.popleft()()
            after_each()

    def write(self, row):
        register = self.registers.get(KEY)
        register.latest = row
        self.registers.write(register)

    def insert(self, row):
        register = self.registers.blank(KEY)
        register.latest = row
        self.registers.insert(register)

    def evict(self):
        self.registers.get(OTHER)
        assert self.registers.peek(KEY) is None

    def check_digest(self):
        try:
            self._check.check_digest(KEY, self.registers.digest_for_peer(KEY))
        except Violation as violation:
            raise Broken(str(violation)) from violation

    def check_header(self):
        try:
            self._check.check_header_of(KEY)
        except Violation as violation:
            raise Broken(str(violation)) from violation

    def page(self, options=m.SCAN_VALUES | m.SCAN_HEADERS, now_ms=0, confirming=b""):
        reader = PageReader(self.registers, m.Scan(0, "s", "", [0, 1], "", 9, options, confirming=confirming), now_ms)
        reader.read()
        return reader.rows

    def scan_twice(self):
        self.page(m.SCAN_VALUES)
        return self.page(m.SCAN_VALUES)

    def damage(self):
        self.engine.disk.rows[KEY] += b"?"


def a_key_is_written_and_evicted():
    replica = Replica({KEY: state(1)})
    replica.check_digest()
    replica.check_header()
    replica.write(state(2))
    replica.finish(replica.check_header)
    replica.check_digest()
    replica.evict()
    replica.check_digest()


def repair_inserts_a_key():
    replica = Replica({})
    replica.check_digest()
    replica.insert(state(1))
    replica.finish(replica.check_header)
    replica.check_digest()


def a_change_of_the_ring_drops_a_key():
    replica = Replica({KEY: state(1)})
    replica.check_digest()
    replica.registers.drop(KEY)
    replica.check_digest()
    replica.finish(replica.check_digest)
    assert replica.registers._digests.get(KEY) is not None


def another_key_of_the_partition_is_purged():
    replica = Replica({KEY: state(1), OTHER: state(1)})
    replica.check_digest()
    purged = replica.registers.get(OTHER)
    purged.floor = ballot(5)
    replica.registers.remove(purged)
    replica.finish(replica.check_digest)
    assert Digest(replica.registers.digest_for_peer(KEY)).floor == ballot(5)


def the_node_may_have_missed_writes():
    replica = Replica({KEY: state(1)})
    replica.registers.get(KEY)
    replica.registers.await_backlog(1)
    replica.check_header()


def a_delete_is_proposed_beside_a_large_row():
    replica = Replica({KEY: state(1, 20_000)})
    register = replica.registers.get(KEY)
    tombstone = Record(body_pack(version_strong(ballot(2), 0), 0, 1, TOMBSTONE), b"")
    register.latest = register.latest._replace(promised=ballot(2), accepted_ballot=ballot(2), accepted=tombstone)
    assert replica.registers.put_delta(register, True, lambda: register.on_durable(register.latest))
    replica.finish(replica.check_header)
    replica.evict()
    assert replica.page(m.SCAN_VALUES | m.SCAN_HEADERS | m.SCAN_UNDECIDED) == [("key", b"")]


def a_scanned_key_is_written_and_evicted():
    replica = Replica({KEY: state(1)})
    replica.scan_twice()
    replica.write(state(2))
    replica.finish()
    replica.evict()
    claim(replica.page(m.SCAN_VALUES) == [("key", visible_body(state(2)))], "the scan shows the new value")


def a_scanned_key_is_replaced_in_a_change_of_the_ring():
    replica = Replica({KEY: state(1)})
    replica.scan_twice()
    replica.registers.drop(KEY, state(2).overlay)
    replica.scan_twice()
    replica.finish()
    claim(replica.page(m.SCAN_VALUES) == [("key", visible_body(state(2)))], "the scan shows the kept write")


test_rule_holds, test_mutant_breaks_it = both_ways(
    [
        Case("R251", a_key_is_written_and_evicted, digests.digest_survives_a_write),
        Case("R251", repair_inserts_a_key, digests.digest_survives_bulk_repair),
        Case("R251", a_change_of_the_ring_drops_a_key, digests.digest_survives_a_drop),
        Case("R251", a_change_of_the_ring_drops_a_key, dropped_row_is_read_until_its_removal),
        Case("R251", another_key_of_the_partition_is_purged, digests.digest_misses_a_new_floor),
        Case("R252", a_key_is_written_and_evicted, headers.header_survives_a_write),
        Case("R252", a_key_is_written_and_evicted, headers.header_shows_an_unsynced_write),
        Case("R252", repair_inserts_a_key, headers.header_shows_an_unsynced_repair),
        Case("R252", the_node_may_have_missed_writes, headers.header_skips_recovery),
        Case("R252", a_delete_is_proposed_beside_a_large_row, headers.header_hides_a_delta),
        Case("R262", a_scanned_key_is_written_and_evicted, digests.scanned_value_survives_a_write),
        Case("R262", a_scanned_key_is_replaced_in_a_change_of_the_ring, digests.scanned_value_survives_a_drop),
        Case("R262", a_scanned_key_is_replaced_in_a_change_of_the_ring, digests.scanned_value_is_cached_during_a_drop),
    ]
)


@pytest.mark.parametrize(("registers_max", "size", "is_cached"), [(64, 10, True), (1, 10, False), (1, 40_000, True)])
def test_a_peers_read_caches_a_row_only_if_there_is_room_or_the_row_is_large(registers_max, size, is_cached):
    replica = Replica({KEY: state(1, size)}, registers_max)
    replica.check_digest()
    assert (replica.registers.peek(KEY) is not None) == is_cached


def test_the_row_is_read_once_for_repeated_digests():
    replica = Replica({KEY: state(1)})
    digest = replica.registers.digest_for_peer(KEY)
    replica.damage()
    assert replica.registers.digest_for_peer(KEY) == digest


def on_probation():
    replica = Replica({KEY: state(1)}, registers_max=8)
    for number in range(7):
        replica.registers.get(OTHER + b"%d" % number)
    replica.check_digest()
    assert replica.registers.peek(KEY).is_on_probation
    return replica


@pytest.mark.parametrize("use", ["none", "get", "write", "drop"])
def test_a_key_stays_cached_after_its_probation_only_if_this_node_has_used_it(use):
    replica = on_probation()
    registers = replica.registers
    if use == "write":
        replica.damage()  # the put that follows a version query does not read the row again
        replica.write(state(2, 5000))
    elif use != "none":
        getattr(registers, use)(KEY)
    replica.finish()
    for number in range(6):
        registers.digest_for_peer(KEY + b"%d" % number)
    assert (registers.peek(KEY) is not None) == (use in ("get", "write"))
    assert registers._probation._size_bytes == 4 * memory_bytes(KEY + b"0", EMPTY_KEY_STATE)
    replica.check_digest()


def test_digests_and_registers_share_the_limit_on_memory():
    keys = [KEY + b"%d" % number for number in range(600)]
    registers = Replica(dict.fromkeys(keys, state(1, 1000)), 1000, register_bytes_max=200_000).registers
    for key in keys[:150]:
        registers.get(key)
    for key in keys[150:]:
        registers.digest_for_peer(key)
        assert registers._digests.size_bytes <= 50_000
        assert registers._digests.size_bytes + registers._total_bytes <= 200_000
    assert registers._digests.get(keys[150]) is None
    assert registers._digests.get(keys[-100]) is not None


def test_unused_digests_give_their_memory_back_to_the_registers():
    registers = Replica({KEY: state(1)}).registers
    registers.digest_for_peer(KEY)
    assert registers._digests.size_bytes
    for number in range(200):
        registers.get(OTHER + b"%d" % number)
    assert not registers._digests.size_bytes


def test_only_the_floor_is_disregarded_in_a_comparison_of_digests():
    states = [EMPTY_KEY_STATE, state(1), state(2)]
    encoded = [(each, make_digest(each, floor)) for each in states for floor in (NO_BALLOT, ballot(1), ballot(2))]
    for one, local in encoded:
        for other, digest in encoded:
            assert digests_differ_only_in_floor(local, digest) == (one == other)
            assert not digests_differ_only_in_floor(local, digest[:-1])
            assert not digests_differ_only_in_floor(local, digest + b"\0")


def test_a_header_saves_the_read_but_a_damaged_row_is_never_returned():
    replica = Replica({KEY: state(1)})
    listed = replica.page()
    replica.damage()
    assert replica.page() == listed != []
    with pytest.raises(DamagedRow):
        replica.page(m.SCAN_VALUES)
    with pytest.raises(DamagedRow):
        replica.registers.digest_for_peer(KEY)


def test_a_header_expires_with_its_value():
    replica = Replica({KEY: state(1, expires_ms=50)})
    assert [len(replica.page(now_ms=now_ms)) for now_ms in (49, 50)] == [1, 0]


def test_a_confirming_node_without_stored_headers_loads_no_more_than_a_page_of_values():
    replica = Replica({KEY + b"%d" % number: state(1, 300_000) for number in range(8)})
    assert len(replica.page(m.SCAN_VALUES, confirming=b"\1")) == 8
    replica.engine.disk.headers = dict.fromkeys(replica.engine.disk.headers, b"")
    assert len(replica.page(m.SCAN_VALUES, confirming=b"\1")) == len(replica.page(m.SCAN_VALUES)) == 4
    assert len(replica.page()) == 8


def test_a_repeated_scan_reads_no_row_and_still_sees_the_expiry():
    replica = Replica({KEY: state(1, expires_ms=5)})
    rows = replica.scan_twice()
    replica.damage()
    assert replica.page(m.SCAN_VALUES, now_ms=4) == rows != []
    assert replica.page(m.SCAN_VALUES, now_ms=5) == []


def test_a_row_with_a_proposal_stays_undecided_in_repeated_scans():
    proposal = Record(visible_body(state(2)), b"")
    replica = Replica({KEY: state(1)._replace(promised=ballot(2), accepted_ballot=ballot(2), accepted=proposal)})
    replica.scan_twice()
    assert replica.page(m.SCAN_VALUES | m.SCAN_UNDECIDED) == [("key", b"")]


def with_proposal(row, body):
    return row._replace(promised=ballot(3), accepted_ballot=ballot(3), accepted=Record(body, b""))


VALUE = visible_body(state(1))
COMMITTED = EMPTY_KEY_STATE._replace(committed_ballot=ballot(1), committed=Record(VALUE, b""))


@pytest.mark.parametrize("row", [COMMITTED, state(1)], ids=["committed", "eventual"])
@pytest.mark.parametrize("option", [m.SCAN_UNDECIDED, m.SCAN_MARKS])
def test_a_proposal_that_repeats_the_visible_value_leaves_its_key_decided(row, option):
    """R71. The hedges of a finished put make such proposals, and a scan would pay a round trip to read the key."""
    assert Replica({KEY: with_proposal(row, VALUE)}).page(m.SCAN_VALUES | option) == [("key", VALUE)]


def test_a_proposal_of_the_same_content_with_another_version_is_undecided():
    replica = Replica({KEY: with_proposal(COMMITTED, visible_body(state(2)))})
    assert replica.page(m.SCAN_VALUES | m.SCAN_UNDECIDED) == [("key", b"")]


@pytest.mark.parametrize("needs_recovery", [NO_BALLOT, ballot(2)])
@pytest.mark.parametrize("accepted_ballot", [NO_BALLOT, ballot(2)])
@pytest.mark.parametrize("now_ms", [4, 5])
def test_a_scan_lists_a_register_as_it_lists_the_durable_row(now_ms, accepted_ballot, needs_recovery):
    row = state(1, expires_ms=5)
    if accepted_ballot:
        row = row._replace(promised=ballot(2), accepted_ballot=ballot(2), accepted=Record(visible_body(state(2)), b""))
    replica = Replica({KEY: row})
    options = m.SCAN_VALUES | m.SCAN_MARKS
    from_disk = replica.page(options, now_ms)
    replica.write(state(3))  # it is not durable yet
    replica.registers.get(KEY).needs_recovery = needs_recovery
    reader = PageReader(replica.registers, m.Scan(0, "s", "", [0, 1], "", 9, options), now_ms)
    reader.read()
    assert reader.rows == from_disk
    assert reader.unrecovered == ([KEY] if needs_recovery else [])


def full_cache():
    """Return a replica with 400 keys, whose cache is full with the first 60."""
    keys = [b"\0\0s\0%03d" % number for number in range(400)]
    replica = Replica(dict.fromkeys(keys, state(1, 1000)), registers_max=1000, register_bytes_max=105_000)
    for key in keys[:60]:
        replica.registers.get(key)
    return replica.registers, keys


def scan_from(registers, number, options=m.SCAN_SHARED_LIMIT):
    PageReader(registers, m.Scan(0, "s", "", [0, 1], f"{number:03d}", 10, m.SCAN_VALUES | options), 0).read()


@pytest.mark.parametrize(("passes", "options"), [(1, m.SCAN_SHARED_LIMIT), (3, 0)], ids=["short pages", "long scans"])
def test_a_scan_of_a_whole_store_evicts_no_key(passes, options):
    registers, keys = full_cache()
    for number in [*range(0, 400, 10)] * passes:
        scan_from(registers, number, options)
    assert all(map(registers.peek, keys[:60]))


def test_repeated_scans_borrow_half_of_the_cache_from_idle_keys_and_return_it():
    registers, keys = full_cache()
    for number in range(60, 390, 10):
        for key in keys[:10]:
            registers.get(key)
        scan_from(registers, number)
        scan_from(registers, number)
        assert all(map(registers.peek, keys[:10]))
        assert registers._total_bytes + registers.scanned.size_bytes <= 105_000
    assert 45_000 < registers.scanned.size_bytes <= 52_500
    for key in keys[10:200]:
        registers.get(key)
    assert registers.scanned.size_bytes == 0


def test_scans_alone_fill_only_an_eighth_of_the_cache():
    keys = [b"\0\0s\0%03d" % number for number in range(100)]
    registers = Replica(dict.fromkeys(keys, state(1, 1000)), registers_max=1000, register_bytes_max=80_000).registers
    for number in range(0, 100, 10):
        scan_from(registers, number)
        scan_from(registers, number)
    assert 8000 < registers.scanned.size_bytes <= 10_000


def test_the_name_cache_takes_its_memory_from_the_registers():
    keys = [b"\0\0s\0%03d" % number for number in range(100)]
    replica = Replica(dict.fromkeys(keys, state(1, 1000)), registers_max=1000, register_bytes_max=80_000)
    replica.engine.cached_names_bytes = lambda: 10_000
    replica.registers.tick(0.0)
    for key in keys:
        replica.registers.get(key)
    assert 60_000 < replica.registers._total_bytes < 73_000


def test_long_keys_count_towards_the_limit_of_the_cache():
    keys = [KEY + b"%01000d" % number for number in range(100)]
    registers = Replica(dict.fromkeys(keys[::2], state(1)), registers_max=1000, register_bytes_max=30_000).registers
    for key in keys:
        registers.get(key)
    assert 10_000 < sum(len(key) for key in keys if registers.peek(key)) <= 30_000


@pytest.mark.reaches("count-declines-large-values")
def test_a_node_declines_to_count_only_large_values_that_have_headers():
    def count(size, has_index=True):
        replica = Replica({b"\0%cs\0%02d" % (number % 2, number): state(1, size) for number in range(20)})
        replica.engine.has_index = has_index
        scan = m.Scan(0, "s", "", [0, 1], "", 1, m.SCAN_COUNT)
        counted = count_keys(replica.registers, LiveRows(replica.registers), scan, 0, False, [], may_decline=True)
        return counted.keys, counted.finished, counted.after

    assert count(100_000) == (0, 0, "")
    assert count(20_000) == count(100_000, has_index=False) == (20, 2, "")


@pytest.mark.parametrize("cause", ["loads", "overwrites"])
def test_the_cache_returns_to_its_limit_when_larger_values_replace_small_ones(cause):
    bytes_max = 3_000_000
    small = [b"\0\0t\0%04d" % number for number in range(4000)]
    larger = [b"\0\0s\0%03d" % number for number in range(200)]
    replica = Replica(dict.fromkeys(larger, state(1, 16_000)), registers_max=10_000, register_bytes_max=bytes_max)
    registers = replica.registers
    for key in small * 2:
        registers.get(key)
    for number, key in enumerate(larger):
        if cause == "loads":
            registers.get(key)
        else:
            register = registers.get(small[number])
            register.latest = state(1, 16_000)
            registers.write(register)
    replica.finish()
    for _ in range(3):
        registers.tick(0.0)
    assert registers._total_bytes <= bytes_max + (1 << 20)


def test_scans_that_seldom_meet_a_cached_value_rarely_add_one_until_some_repeat():
    rng = random.Random(1)
    cache = ScanCache(50_000)
    row = state(1, 1000)

    def count_added(keys, loads):
        drawn = (b"%d" % rng.choice(keys) for _ in range(loads))
        return sum(not cache.get(key) and cache.offer(key, row, 50_000) for key in drawn)

    assert count_added(range(2000), 5000) < 150
    count_added(range(-30, 0), 1000)
    assert all(cache.get(b"%d" % number) for number in range(-30, 0))
