"""A replica with a tiny cache behaves like one that keeps every register in memory and uses no shortcut.

A seeded series of messages goes to a node, and to a plain `Register` for each key. The node evicts registers, caches
digests, stores deltas, inserts new rows past its cache, and lists keys by their headers and around gaps. Its disk
advances in single steps, so digests and pages are also checked while rows are being written.
"""

from __future__ import annotations

import random
from collections import Counter
from itertools import count
from typing import Any

import pytest
from support.world import EPOCH, World

from kvclient.wire.bitmaps import to_bitmap
from kvclient.wire.values import NO_BALLOT, NO_VERSION, TOMBSTONE, Ballot, Version, body_is_absent, body_pack
from kvnode.config import Limits, StoreConfig
from kvnode.core.model.hlc import timestamp_from_ms
from kvnode.core.model.record import EMPTY_KEY_STATE, NO_ENTRY, NO_RECORD, Entry, KeyState, Record, entry_make
from kvnode.core.model.row_key import partition_of
from kvnode.core.model.version import ballot_make, version_base_ballot, version_eventual, version_strong
from kvnode.core.paxos.register import Digest, Register
from kvnode.server import messages as m
from kvnode.server.cluster.validation import parse_promise, to_key_state
from kvnode.server.coordinator.count import count_keys
from kvnode.server.coordinator.page import PageReader
from kvnode.server.replica import live_rows
from kvnode.server.replica.live_rows import LiveRows
from kvnode.server.storage import row_delta
from scripts.harness.simulator.page_check import check_page
from scripts.harness.simulator.replica_state import ReplicaState, has_expired, shown_body
from scripts.harness.simulator.shortcut_check import ShortcutCheck, compare_digest

pytestmark = pytest.mark.patches
STEPS = 300
SCANS = (
    m.SCAN_VALUES,
    m.SCAN_VALUES | m.SCAN_UNDECIDED,
    m.SCAN_VALUES | m.SCAN_HEADERS | m.SCAN_UNDECIDED,
    m.SCAN_VALUES | m.SCAN_HEADERS | m.SCAN_MARKS,
    m.SCAN_VALUES | m.SCAN_HEADERS | m.SCAN_SIZES,
    0,
)


class Replica:
    """Node 0 of a world whose clock is frozen, the link of a peer, and the plain registers."""

    index = 1

    def __init__(self, seed: int) -> None:
        self.rng = rng = random.Random(seed)
        limits = Limits(registers_max=rng.choice((1, 2, 4, 8)))
        self.world = World(2, store=StoreConfig("default", replicas=2), limits=limits, is_repair_held=True)
        self.world.hold_disk(0)
        self.plain: dict[bytes, Register] = {}
        self.replies: list[Any] = []
        self.reached: Counter[str] = Counter()
        self._now_ms, self._numbers = self.world.now_ms(), iter(range(1, 10_000))
        self._attach()

    def _attach(self) -> None:
        host = self.world.hosts[0]
        self.node, self.registers = host.node, host.node.registers
        self.state = ReplicaState(self.registers, host.engine.disk)
        self.check = ShortcutCheck(self.registers, host.engine.disk)
        self.check.attach(self.reached)

    def send(self, message: Any) -> bool:
        self.replies.append(message)
        return True

    def ask(self, message: Any) -> list[Any]:
        """Pass a message to the node, and return the replies that did not wait for its disk."""
        self.replies = []
        self.node.on_batch(self, [message])
        return self.replies

    # -- what the peer sends

    def _key(self, *, is_new: bool = False) -> bytes:
        if is_new or not self.plain:
            # The keys share a few partitions, and so their gaps and floors.
            drawn = (self.world.row_key(f"k{self.rng.randrange(10_000)}") for _ in count())
            key = next(key for key in drawn if key[1] < 3 and key not in self.plain)
            self.plain[key] = Register(EMPTY_KEY_STATE, NO_BALLOT)
            return key
        return self.rng.choice(list(self.plain)[-6:])

    def _timestamp(self) -> int:
        return timestamp_from_ms(self._now_ms + 1) + next(self._numbers)

    def _ballot(self) -> Ballot:
        return ballot_make(self._timestamp(), 5, 1, 1)

    def _body(self, version: Version, *, is_delete: bool) -> bytes:
        content = TOMBSTONE if is_delete else b"\0" + version[-20:] + self.rng.randbytes(self.rng.choice((1, 700, 700)))
        return body_pack(
            version, 0 if is_delete else self.rng.choice((0, 0, self._now_ms, self._now_ms + 1)), 1, content
        )

    def _entry(self, key: bytes) -> Entry:
        base = version_base_ballot(self.plain[key].latest.committed.version)
        body = self._body(version_eventual(base, self._timestamp(), 7), is_delete=self.rng.random() < 0.5)
        return entry_make(body, absent=not base)

    def prepare(self) -> None:
        key, ballot = self._key(), self._ballot()
        plain = self.plain[key]
        known = self.rng.choice((plain.latest.committed_ballot, plain.latest.committed_ballot, NO_BALLOT))
        may_be_short = self.check.may_shorten_promise(key, known)
        durable = _records(self.state.durable(key))
        plain.promised = ballot
        for reply in self.ask(m.PrepareBatch(-1, EPOCH, [(key, ballot, known)])):
            if isinstance(reply, m.Promise):
                assert _records(to_key_state(parse_promise(reply))) == _records(plain.latest) == durable
            elif isinstance(reply, m.BatchReply) and reply.acks != [None]:
                assert may_be_short, "a short promise hides a part of the row"

    def accept(self) -> None:
        key, ballot, following = self._key(), self._ballot(), self._ballot()
        record = Record(self._body(version_strong(ballot, 0), is_delete=self.rng.random() < 0.6), b"")
        self.plain[key].accept(ballot, record, NO_VERSION, following)
        item = (key, ballot, record.body, b"", NO_VERSION, following, NO_BALLOT)
        self.ask(self.rng.choice((m.Accept(1, EPOCH, *item), m.AcceptBatch(-1, EPOCH, [item]))))

    def commit(self) -> None:
        key = self._key()
        if ballot := self.plain[key].latest.accepted_ballot:
            self.plain[key].commit(ballot, NO_RECORD)
            self.ask(m.Commits(EPOCH, [key, ballot]))

    def write(self) -> None:
        key = self._key()
        self.plain[key].store(entry := self._entry(key))
        self.ask(self.rng.choice((m.Entry(1, EPOCH, key, entry), m.Entries(1, EPOCH, [key], [entry], 0))))

    def repair(self, key: bytes = b"") -> None:
        key, ballot = key or self._key(is_new=self.rng.random() < 0.5), self._ballot()
        if self.rng.random() < 0.3:  # a peer has found the key absent
            self.ask(m.ReadBatch(-1, EPOCH, [(key,)]))
        record = Record(self._body(version_strong(ballot, 0), is_delete=self.rng.random() < 0.2), b"")
        if self.rng.random() < 0.25:
            ballot, record = NO_BALLOT, NO_RECORD
        self.plain[key].commit(ballot, record)
        entry = self._entry(key) if not ballot or self.rng.random() < 0.3 else NO_ENTRY
        if entry:
            self.plain[key].store(entry)
        self.ask(m.Hints(1, EPOCH, [key, ballot, record.body, b"", entry]))
        self.rng.choice((self.read_digest, self.read_digest, self.repair, lambda key: None))(key)

    def purge(self) -> None:
        """Take a tombstone through the three steps of its purge, and let a peer read it after each."""
        for key, plain in list(self.plain.items())[-6:]:
            known = plain.latest.committed_ballot
            if plain.latest.committed.is_tombstone and plain.holds_just(known):
                self._pass_ms(self.node.view.settle_after_ms(key) + 10_000)
                self.drain()
                ballot = self._ballot()
                for step in (m.PURGE_PROMISE, m.PURGE_SETTLE, m.PURGE_REMOVE):
                    self.ask(m.PurgeStep(1, EPOCH, step, ballot, [(key, known)]))
                    for _ in range(self.rng.randrange(3)):
                        self.step_disk()
                        self.ask(m.ReadBatch(-1, EPOCH, [(key,)]))
                self.plain[key] = Register(EMPTY_KEY_STATE, NO_BALLOT)
                return

    def _pass_ms(self, elapsed_ms: int) -> None:
        self.world.set_clock(0, self.world.hosts[0].clock.offset_ms + elapsed_ms)
        self._now_ms = self.world.now_ms()

    # -- what the node does

    def step_disk(self) -> bool:
        """Let the disk complete what it has begun, and return whether there was anything."""
        is_busy = bool(self.world.held_disks[0])
        self.world.release_disk(0)
        self.world.hold_disk(0)
        self.world.run()
        return is_busy

    def drain(self) -> None:
        """Wait for the disk, and compare the whole state of some keys."""
        while self.step_disk():
            pass
        for key in {self._key(): None for _ in range(3)}:
            assert _records(self.state.durable(key)) == _records(self.plain[key].latest)
            if self.rng.random() < 0.3:
                (promise,) = self.ask(m.Read(1, EPOCH, key, m.READ_STATE))
                assert _records(to_key_state(parse_promise(promise))) == _records(self.plain[key].latest)

    def restart(self) -> None:
        """Kill the node once its disk is idle, and repeat the commits, which it may have had only in memory."""
        self.drain()
        self.world.hosts[0].engine.disk.sync()
        self.world.crash(0)
        self.world.restart(0, offset_ms=self.world.hosts[0].clock.offset_ms + 10_000)  # beyond its promise ceiling
        self.world.hold_disk(0)
        self._attach()
        self._now_ms = self.world.now_ms()
        for key, plain in self.plain.items():
            if plain.latest.committed_ballot:
                self.ask(m.Commits(EPOCH, [key, plain.latest.committed_ballot]))

    # -- the reads

    def read_digest(self, key: bytes = b"") -> None:
        key = key or self._key()
        is_idle = not self.world.held_disks[0]
        (reply,) = self.ask(m.ReadBatch(-1, EPOCH, [(key,)]))
        if is_idle:
            compare_digest(key, reply.acks[0], self.plain[key].latest, Digest(reply.acks[0]).floor)

    def _scan(self, options: int, limit: int) -> m.Scan:
        partitions = self.rng.choice((range(16), range(3), (0, 2), [int.from_bytes(self._key()[:2])]))
        confirming = to_bitmap(self.rng.sample(range(16), 10)) if self.rng.random() < 0.5 else b""
        prefix, after = self.rng.choice(("", "k")), self.rng.choice(("", "", "k3", "k6"))
        return m.Scan(0, "default", prefix, list(partitions), after, limit, options, confirming=confirming)

    def list_page(self) -> None:
        options = (
            self.rng.choice(SCANS) | self.rng.choice((0, m.SCAN_REVERSE)) | self.rng.choice((0, m.SCAN_SHARED_LIMIT))
        )
        scan = self._scan(options, self.rng.choice((3, 100, 100)))
        reader = PageReader(self.registers, scan, self._now_ms)
        check_page(reader, reader.read(), self.state, scan, self._now_ms)

    def count_page(self) -> None:
        scan = self._scan(m.SCAN_COUNT, 1)
        scan.after = ""
        keys = [key for key in self.plain if partition_of(key) in scan.partitions]
        bodies = {key: shown_body(self.state.durable(key)) for key in keys}
        live = {key for key, body in bodies.items() if not body_is_absent(body) and not has_expired(body, self._now_ms)}
        reading = LiveRows(self.registers)
        counted = count_keys(self.registers, reading, scan, self._now_ms, False, []).keys
        reading.finish()
        assert sum(not self.state.may_be_unlisted(key) for key in live) <= counted <= len(live)


def _records(state: KeyState | None) -> KeyState:
    """Return `state` without its promise, which a node need not store."""
    assert state is not None
    return state._replace(promised=NO_BALLOT)


WEIGHTS = {
    Replica.prepare: 3,
    Replica.accept: 4,
    Replica.commit: 5,
    Replica.write: 4,
    Replica.repair: 3,
    Replica.purge: 2,
    Replica.step_disk: 6,
    Replica.drain: 4,
    Replica.restart: 0.2,
    Replica.read_digest: 10,
    Replica.list_page: 7,
    Replica.count_page: 1,
}


@pytest.mark.parametrize("seed", range(48))
def test_digests_promises_and_pages_are_those_of_plain_registers(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(live_rows, "RUN_MIN", 1)  # a single tombstone makes a gap
    replica = Replica(seed)
    for step in replica.rng.choices(list(WEIGHTS), list(WEIGHTS.values()), k=STEPS):
        step(replica)
    assert replica.reached, "no peer has read a row with a delta, or one that was arriving"


def test_a_digest_has_its_floor_while_another_row_is_being_dropped() -> None:
    """Such a digest is not cached, and so takes a path of its own."""
    replica = Replica(0)
    absent, dropped = replica.world.row_key("absent"), replica.world.row_key("dropped")
    replica.registers.floors[absent[:2]] = floor = ballot_make(timestamp_from_ms(1), 5, 1, 1)
    replica.registers.drop(dropped)
    compare_digest(absent, replica.registers.digest_for_peer(absent), EMPTY_KEY_STATE, floor)


@pytest.mark.parametrize("seed", range(4))
def test_a_delta_gives_the_whole_state_on_its_own_row_and_changes_no_other(seed: int) -> None:
    """R95."""
    rng, key = random.Random(seed), b"\0\0store\0key"
    contents = [b"", b"\0small", *(b"\0" + rng.randbytes(row_delta.SHARED_BYTES_MIN) for _ in range(2))]

    def draw() -> KeyState:
        promised, *ballots = (ballot_make(rng.randrange(1, 3), 1, 1, 1) for _ in range(4))
        bodies = [body_pack(version_strong(each, 0), rng.randrange(3), 1, rng.choice(contents)) for each in ballots]
        accepted, committed = (
            (each, Record(body, rng.choice((b"", rng.randbytes(77))))) if rng.random() < 0.7 else (NO_BALLOT, NO_RECORD)
            for each, body in zip(ballots, bodies[:2], strict=False)
        )
        overlay = entry_make(bodies[2], absent=rng.random() < 0.5) if rng.random() < 0.5 else NO_ENTRY
        return KeyState(promised, *accepted, *committed, overlay, rng.random() < 0.3)

    def identity(state: KeyState) -> tuple[bytes, ...]:
        return state.promised, state.accepted_ballot, state.committed_ballot, state.overlay[1:45]

    rows = [draw() for _ in range(40)]
    deltas = [(row, state, delta) for row in rows for state in rows[:8] if (delta := row_delta.encode(row, state))]
    assert deltas
    for row, state, delta in deltas:
        assert row_delta.apply(key, row, delta) == state
        assert all(row_delta.apply(key, other, delta) is other for other in rows if identity(other) != identity(row))
