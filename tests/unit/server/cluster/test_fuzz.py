"""Busy nodes survive well-formed messages with extreme field values, and can restart afterwards.

Whatever a client sends, it gets a reply or loses its connection, and other clients are served as before. A faulty node
can corrupt values, because the consensus protocol is not Byzantine fault tolerant, but at worst it makes another node
close the link. There is one deliberate exception: a node that sees two records with the same ballot knows that
consensus is broken, and stops.
"""

from __future__ import annotations

import itertools
from typing import Any

import msgpack  # type: ignore[import-untyped]
import pytest
from support.message_fuzzer import Fuzzer
from support.purge_steps import start_anti_entropy
from support.world import Call, World, name_of, put_over

from kvclient.wire.integers import operand_pack
from kvnode.core.paxos.register import ConflictingRecords
from kvnode.server import messages as m

pytestmark = pytest.mark.slow

SEEDS = range(20)
STEPS = 150
MERGING = {"counter": (m.ADD, b"\x015"), "set": (m.ADD, b'\x01["a"]'), "siblings": (m.PUT, b"\0v")}


@pytest.fixture(autouse=True)
def same_operation_ids(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make each seed give the same run, regardless of the tests that ran before."""
    monkeypatch.setattr("support.world._sequences", itertools.count(1))


class Fuzzed(World):
    """Four nodes, so that some requests are forwarded, with a workload of valid requests of every type."""

    def __init__(self, seed: int) -> None:
        self.fuzzer, self.is_hostile = Fuzzer(seed), False
        super().__init__(4, seed, merging=tuple(MERGING))
        start_anti_entropy(self)

    def attack(self) -> None:
        """Mix the valid workload with generated messages, and with partitions that leave replicas to repair."""
        self.is_hostile = True
        for step in range(STEPS):
            if step % 50 == 10:
                self.cut(0, 1)
            elif step % 50 == 30:
                self.reconnect(0, 1)
            self.work()
            self.send_generated()
            if self.rng.random() < 0.5:
                self.run(self.rng.choice((0.0, 0.0, 0.2)))
        self.run(6.0)
        self.is_hostile = False
        for index in range(4):
            self.crash(index)
            self.restart(index)
        for _ in range(STEPS // 5):
            self.work()
        self.run(6.0)
        self.invariants()

    def send_generated(self) -> None:
        raise NotImplementedError

    def work(self) -> None:
        rng = self.rng
        (key, other), at, store = rng.sample("abcdef", 2), rng.randrange(4), rng.choice(list(MERGING))
        name, seen = name_of(key), bytes(44)
        requests = (
            lambda: self.put(key, b"v", at, ttl_ms=rng.choice((0, 500))),
            lambda: self.delete(key, at),
            lambda: self.mutate(key, m.ADD, operand_pack(1, 0), at),
            lambda: self.mutate(key, m.TRANSACT, msgpack.packb(put_over("", b"t")), at),
            lambda: self.transact({key: b"t", other: None}, at),
            lambda: self.write(key, rng.choice((b"e", None)), at, w=rng.randrange(4)),
            lambda: self.request(at, m.Get, name, rng.randrange(2), 2, 5000, rng.randrange(2)),
            lambda: self.request(at, m.Merge, name_of(key, store), 2, 5000, *MERGING[store], 0, b""),
            lambda: self.request(at, m.Get, name_of(key, store), rng.randrange(2), 2, 5000, 0),
            lambda: self.write_stamped(key, at),
            lambda: self.request(at, m.SessionGet, name, seen, 5000, 0),
            lambda: self.request(at, m.Watch, name, seen, 1000),
            lambda: self.request(at, m.Scan, "default", "", list(range(16)), "", 10, rng.randrange(8)),
            lambda: self.request(at, m.Explain, name),
            lambda: self.request(at, m.Status),
            lambda: self.request(at, m.AntiEntropyRequest, 1, ""),
            lambda: self.request(
                at, m.ChangeMembership, rng.choice(("", "join", "leave", "apply")), "n4", "", m.CHANGE_DRY_RUN, b""
            ),
        )
        rng.choice(requests)()

    def write_stamped(self, key: str, at: int) -> None:
        call = self.request(at, m.GetTimestamp, name_of(key), 5000, b"")
        self.run()
        if call.kind is m.TimestampReply:
            self.write(key, b"s", at, stamp=call.reply.stamp, token=call.reply.stamp[1:])


class HostileClients(Fuzzed):
    """Fuzzes client requests. The nodes behave correctly, so no link between them may close."""

    def request(self, index: int, kind: type[m.Message], *fields: Any) -> Call:
        request = kind(1, *fields)
        self.fuzzer.learn(request)
        for _ in range(4 * self.is_hostile):
            self._send(index, self.fuzzer.mutate(request))
        return super().request(index, kind, *fields)

    def send_generated(self) -> None:
        self._send(self.rng.randrange(4), self.fuzzer.generate(self.rng.choice(m.CLIENT_REQUESTS)))

    def _send(self, index: int, request: Any) -> None:
        if type(request) is m.ChangeMembership:
            request.options |= m.CHANGE_DRY_RUN  # removing a node is a valid request, and would spoil the test
        self.hosts[index].node.on_batch(Call(request.number), [request])


class HostileNodes(Fuzzed):
    """Mutates messages between nodes in transit, so that wrong replies reach the rounds that wait for them."""

    ended = 0

    def _start(self, *arguments: Any) -> Any:
        host = super()._start(*arguments)
        host.node.rpcs.errors.on_internal_error = None  # a corrupted value may fail a request
        return host

    def post(self, source: int, target: int, message: Any) -> bool:
        self.fuzzer.learn(message)
        if self.is_hostile and self.rng.random() < 0.1:
            message = self.fuzzer.mutate(message)
        return super().post(source, target, message)

    def send_generated(self) -> None:
        source, target = self.rng.sample(range(4), 2)
        super().post(source, target, self.fuzzer.generate(self.rng.choice(m.BETWEEN_NODES)))

    def deliver(self, source: int, target: int) -> Any:
        try:
            return super().deliver(source, target)
        except m.MessageError:
            self.ended += 1
            self.cut(source, target)
            self.reconnect(source, target)
        except ConflictingRecords:
            self.crash(target)
            self.restart(target)
        return None


@pytest.mark.parametrize("seed", SEEDS)
def test_no_client_request_harms_a_node_or_a_link_between_nodes(seed: int) -> None:
    world = HostileClients(seed)
    world.attack()
    for key in "abcdef":
        call = world.put(key, b"afterwards", series=b"innocent")
        world.run(0.5)
        assert call.kind is m.Applied, call.reply
        assert world.read(key) == b"afterwards"


@pytest.mark.parametrize("seed", SEEDS)
def test_no_message_from_a_node_stops_another_node(seed: int) -> None:
    world = HostileNodes(seed)
    world.attack()
    assert world.ended, "the fuzzer must have produced a malformed message"
    calls = [world.request(index, m.Status) for index in range(4)]
    world.run(1.0)
    assert [call.reply.stats["state"] for call in calls] == ["serving"] * 4
