"""Admission: an invalid field is rejected before anything is sent, and a request is forwarded at most once (R66)."""

from __future__ import annotations

from typing import Any

import msgpack
import pytest
from support.fixed_schedules import catch, put, settle, trio, watch
from support.world import SERIES, Call, World, name_of

from kvclient.wire.values import TTL_MS_MAX
from kvnode.config import Limits, StoreConfig
from kvnode.core.acl import make_user
from kvnode.server import messages as m
from kvnode.server.coordinator.key_requests import PATHS
from scripts.harness.simulator.mutants.overload import values_in_flight_have_no_limit

NAME = name_of("k")
KIB = 1024
SMALL = Limits(value_bytes_max=KIB)


def spied() -> tuple[World, list[Any]]:
    """Return a world, and a list that records all further messages between its nodes."""
    world = World(3, limits=SMALL)
    return world, watch(world, *m.BETWEEN_NODES)


def refused(call: Call, world: World, sent: list[int]) -> None:
    world.run()
    assert (call.code, call.outcome) == ("invalid-request", "not applied")
    assert sent == []
    assert call.reply.text, "the error has a message"
    for index in range(3):
        assert not world.hosts[index].engine.load(world.row_key("k"))
        assert world.hosts[index].node.statistics.in_flight == 0


@pytest.mark.sampled(9)
@pytest.mark.parametrize(
    "name",
    [
        b"",
        b"default",
        b"default\0",
        b"\0k",
        b"default\0" + b"k" * 1025,
        b"s" * 129 + b"\0k",
        b"default\0\xff\xfe",
        b"\xff\0k",
        b"default\0\xed\xa0\x80",
    ],
)
@pytest.mark.parametrize("kind", ["get", "put", "write", "stamp", "explain"])
def test_an_invalid_name_is_rejected(kind: str, name: bytes) -> None:
    world, sent = spied()
    now = world.now_ms()
    request: tuple[Any, ...] = {
        "get": (m.Get, name, 1, 1, 1000, 0),
        "put": (m.Mutate, name, SERIES, 1, 1, 0, now, now + 1000, m.PUT, 0, "", b"\0v", 0, 0),
        "write": (m.Write, name, 1, 1000, b"\0v", 0, b"", b""),
        "stamp": (m.GetTimestamp, name, 1000, b""),
        "explain": (m.Explain, name),
    }[kind]
    call = world.request(0, *request)
    world.run()
    assert (call.code, call.outcome) == ("invalid-request", "not applied")
    assert sent == []


@pytest.mark.parametrize("strong", [0, 1])
@pytest.mark.parametrize(
    ("r", "timeout_ms"), [(-1, 1000), (4, 1000), (1 << 40, 1000), (1, 0), (1, -5), (1, 3_600_001), (1, 1 << 62)]
)
def test_a_get_with_an_invalid_field_is_rejected(strong: int, r: int, timeout_ms: int) -> None:
    world, sent = spied()
    refused(world.request(world.owners("k")[0], m.Get, NAME, strong, r, timeout_ms, 0), world, sent)


GOOD: dict[str, Any] = {
    "series": SERIES, "sequence": 5, "attempt": 1, "first_incomplete": 0, "issued": 0, "deadline": 1000,
    "action": m.PUT, "check": 0, "etag": "", "content": b"\0v", "ttl": 0, "w": 0,
}  # fmt: skip


def mutated(world: World, **fields: Any) -> Call:
    """Send a valid mutation with `fields` overridden. "issued" is relative to now, and "deadline" to "issued"."""
    mutation = GOOD | fields
    mutation["issued"] += world.now_ms()
    mutation["deadline"] += mutation["issued"]
    return world.request(world.owners("k")[0], m.Mutate, NAME, *mutation.values())


@pytest.mark.sampled(9)
@pytest.mark.parametrize(
    ("field", "value"),
    [
        *[("series", b""), ("series", b"1234567"), ("series", b"123456789")],
        *[("sequence", 0), ("sequence", -1), ("sequence", 1 << 63)],
        *[("attempt", 0), ("attempt", -1), ("first_incomplete", -1), ("first_incomplete", 6)],
        *[
            ("deadline", 0),
            ("deadline", -1),
            ("deadline", 3_600_001),
            ("issued", -(1 << 48)),
        ],
        *[("action", m.ADD), ("action", 4), ("action", -1), ("check", 5), ("check", -1)],
        *[("content", b""), ("content", b"\2v"), ("content", b"\xffv"), ("content", bytes(KIB + 2))],
        *[("ttl", -1), ("ttl", TTL_MS_MAX + 1), ("ttl", 1 << 62), ("w", -1), ("w", 4)],
    ],
)
def test_a_mutation_with_an_invalid_field_is_rejected(field: str, value: Any) -> None:
    world, sent = spied()
    refused(mutated(world, **{field: value}), world, sent)


@pytest.mark.parametrize(("ahead_ms", "code"), [(0, ""), (3_600_000, ""), (3_600_001, "clock-skew")])
def test_a_mutation_issued_far_in_the_future_fails_with_clock_skew(ahead_ms: int, code: str) -> None:
    """R4: the client got its time from another node, so one of the two clocks is wrong; it retries elsewhere."""
    world, _ = spied()
    call = mutated(world, issued=ahead_ms)
    world.run()
    assert call.refusal == (code, "not applied", 0) if code else call.kind is m.Applied


@pytest.mark.sampled(7)
@pytest.mark.parametrize(
    "packed",
    [
        b"",
        b"\xc1",
        b"\x91",
        msgpack.packb([]),
        msgpack.packb({}),
        msgpack.packb(7),
        msgpack.packb([[m.PUT, 0, "", b"\0v"]]),
        msgpack.packb([[m.PUT, 0, b"", b"\0v", 0]]),
        msgpack.packb([[m.PUT, 0, "", b"\0v", True]]),
        msgpack.packb([[m.TRANSACT, 0, "", b"\0v", 0]]),
        msgpack.packb([[m.ADD, 0, "", bytes(15), 0]]),
        msgpack.packb([[m.ADD, 0, "", bytes(16), -1]]),
        msgpack.packb([[m.PUT, 9, "", b"\0v", 0]]),
        msgpack.packb([[m.PUT, 0, "", b"", 0]]),
        msgpack.packb([[m.PUT, 0, "", b"\7v", 0]]),
        msgpack.packb([[m.PUT, 0, "", bytes(KIB + 2), 0]]),
        msgpack.packb([[m.PUT, 0, "", b"\0v", -1]]),
        msgpack.packb([[m.DELETE, 0, "", b"", 0]] * 4097),
        msgpack.packb([[m.DELETE, 0, "", b"", 0]]) + b"\0",
        b"\x91" * 2000,
        msgpack.packb({1: {2: 3}}) * 3,
    ],
)
def test_a_malformed_transaction_is_rejected(packed: bytes) -> None:
    world, sent = spied()
    refused(world.mutate("k", m.TRANSACT, packed), world, sent)


@pytest.mark.parametrize(
    ("w", "timeout_ms", "content", "ttl_ms", "token", "stamp"),
    [
        (-1, 1000, b"\0v", 0, b"", b""),
        (4, 1000, b"\0v", 0, b"", b""),
        (1, 0, b"\0v", 0, b"", b""),
        (1, 3_600_001, b"\0v", 0, b"", b""),
        (1, 1000, b"\2v", 0, b"", b""),
        (1, 1000, bytes(KIB + 2), 0, b"", b""),
        (1, 1000, b"\0v", -1, b"", b""),
        (1, 1000, b"\0v", TTL_MS_MAX + 1, b"", b""),
        (1, 1000, b"\0v", 0, b"token", b""),
        (1, 1000, b"\0v", 0, bytes(45), b""),
        (1, 1000, b"\0v", 0, b"", b"stamp"),
        (1, 1000, b"\0v", 0, b"", bytes(44)),
        (1, 1000, b"\0v", 0, b"", bytes(46)),
    ],
)
def test_an_eventual_write_with_an_invalid_field_is_rejected(
    w: int, timeout_ms: int, content: bytes, ttl_ms: int, token: bytes, stamp: bytes
) -> None:
    world, sent = spied()
    refused(
        world.request(world.owners("k")[0], m.Write, NAME, w, timeout_ms, content, ttl_ms, token, stamp), world, sent
    )


@pytest.mark.parametrize(
    ("prefix", "partitions", "limit"), [("", [16], 10), ("", [-1], 10), ("", [0], 0), ("", [0], 1001)]
)
def test_a_scan_with_an_invalid_field_is_rejected(prefix: str, partitions: list[int], limit: int) -> None:
    world, sent = spied()
    refused(world.request(0, m.Scan, "default", prefix, partitions, "", limit, 1), world, sent)


# -- forwarding


def outsider() -> tuple[World, int, tuple[int, ...]]:
    """Return a five-node world with three replicas per key, a node that is not a replica of "k", and the replicas."""
    world = World(5, store=StoreConfig("default", replicas=3))
    owners = world.owners("k")
    return world, next(index for index in range(5) if index not in owners), owners


def test_a_non_replica_forwards_every_type_of_request() -> None:
    world, outside, owners = outsider()
    assert put(world, b"v", outside).kind is m.Applied
    assert world.read("k", outside) == b"v"
    settle(world)
    written = world.write("k", b"w", outside)
    weak = world.get("k", outside, strong=False)
    explained = world.request(outside, m.Explain, NAME)
    stamp = world.request(outside, m.GetTimestamp, NAME, 1000, b"")
    world.run()
    assert [call.kind for call in (written, weak, explained, stamp)] == [
        m.Applied,
        m.ItemReply,
        m.Result,
        m.TimestampReply,
    ]
    assert world.hosts[outside].engine.load(world.row_key("k")) is None
    assert owners


def test_a_request_is_forwarded_to_the_first_replica_that_is_up() -> None:
    world, outside, owners = outsider()
    world.crash(owners[0])
    forwards = catch(world, m.Forward)
    world.put("k", b"v", outside)
    assert [target for _, target, _ in forwards.messages] == [owners[1]]


def test_a_request_fails_immediately_if_no_replica_is_up() -> None:
    world, outside, owners = outsider()
    for index in owners:
        world.crash(index)
    call = world.put("k", b"v", outside)
    assert (call.code, call.outcome) == ("quorum-unreachable", "not applied")


@pytest.mark.parametrize(
    "kind",
    [
        pytest.param("put", marks=pytest.mark.reaches("forwarded-write-unanswered")),
        "write",
        pytest.param("get", marks=pytest.mark.reaches("forwarded-read-unanswered")),
    ],
)
def test_a_link_lost_after_forwarding_makes_a_write_unknown_but_not_a_read(kind: str) -> None:
    world, outside, owners = outsider()
    catch(world, m.ForwardReply)
    senders = {"put": lambda: world.put("k", b"v", outside), "write": lambda: world.write("k", b"v", outside)}
    call = senders.get(kind, lambda: world.get("k", outside))()
    world.run()
    world.cut(outside, owners[0])
    assert call.outcome == ("not applied" if kind == "get" else "unknown")


@pytest.mark.parametrize("kind", ["put", "get"])
def test_a_request_forwarded_to_a_silent_replica_fails_soon_after_its_deadline(kind: str) -> None:
    world, outside, owners = outsider()
    with world.silenced(owners[0]):
        call = (
            world.put("k", b"v", outside, timeout_ms=500) if kind == "put" else world.get("k", outside, timeout_ms=500)
        )
        world.run(0.9)
        assert call.outcome == ("unknown" if kind == "put" else "not applied")


@pytest.mark.parametrize(("are_cut_off", "code"), [(False, ""), (True, "quorum-unreachable")])
def test_a_joining_node_forwards_only_to_current_replicas_even_if_suspected(are_cut_off: bool, code: str) -> None:
    """R41: the current replicas serve clients. A joining node would reply that it has no copy."""
    world = World(4)
    record = world.hosts[0].node.view.membership
    joint = record._replace(number=2, ring=record.ring._replace(nodes=record.ring.nodes[:3]), next=record.ring)
    for host in world.hosts:
        host.node.view.adopt(joint)
    key = next(key for key in map(str, range(99)) if 3 in world.owners(key))
    world.hosts[3].node.peers.health_table.suspected = 0b0111
    for other in range(3) if are_cut_off else ():
        world.cut(3, other)
    call = world.put(key, b"v", 3)
    world.run()
    assert call.code == code


def test_a_request_is_forwarded_only_once() -> None:
    world, outside, _ = outsider()
    other = next(index for index in range(5) if index not in (*world.owners("k"), outside))
    replies = watch(world, m.ForwardReply)
    world.post(other, outside, m.Forward(9, m.Get(1, NAME, 1, 1, 1000, 0)))
    world.run()
    [(_, _, forwarded)] = replies
    assert (forwarded.number, forwarded.answer.code) == (9, "not-connected")


# -- limits and node states


def test_a_node_at_its_request_limit_rejects_immediately() -> None:
    world = World(3, limits=Limits(requests_in_flight_max=16))
    a = world.owners("k")[0]
    catch(world, m.PrepareBatch)
    open_ = [world.put("k", b"v", a) for _ in range(16)]
    refused_ = world.put("k", b"v", a)
    assert (refused_.code, refused_.outcome) == ("overloaded", "not applied")
    assert all(call.reply is None for call in open_)


class Connection(Call):
    """A client's link that carries many requests."""

    def __init__(self, user: str = "") -> None:
        super().__init__(0, user=make_user(user, [("admin", "", "")]) if user else None)
        self.codes: dict[int, str] = {}

    def send(self, message: Any) -> bool:
        assert message.number not in self.codes, "a request got two replies"
        self.codes[message.number] = getattr(message, "code", "ok")
        return True


@pytest.mark.parametrize("tenants", ["users", "connections", "forwarded"])
def test_at_the_request_limit_a_quiet_tenant_displaces_the_newest_request_of_the_busy_one(tenants: str) -> None:
    """R135."""
    world = World(3, limits=Limits(requests_in_flight_max=16))
    host = world.hosts[0]
    admission = host.node.admission
    busy, quiet = (Connection(name if tenants == "users" else "") for name in ("busy", "quiet"))
    admission.on_request(Connection(), m.Get(1, NAME, 0, 0, 1000, 0))
    admission._backlog.until_s = 0.0  # the time slice is used up
    for number in range(1, 18):
        get = m.Get(number, NAME, 0, 0, 1000, 0)
        if tenants == "forwarded":
            admission.on_forward(busy, m.Forward(number, get))
        else:
            admission.on_request(busy, get)
    assert list(busy.codes) == [17]
    admission.on_request(quiet, m.Get(1, NAME, 0, 0, 1000, 0))
    assert (list(busy.codes), quiet.codes) == ([17, 16], {})
    world.run()
    assert (sorted(busy.codes), quiet.codes) == (list(range(1, 18)), {1: "ok"})
    assert tenants == "forwarded" or [number for number, code in busy.codes.items() if code != "ok"] == [17, 16]
    assert host.node.statistics.in_flight == len(admission._backlog) == 0


def full_node(*queued: int) -> tuple[Any, list[Connection]]:
    """Return the admission of a node at its request limit, and a connection for each of the queue lengths."""
    admission = World(3, limits=Limits(requests_in_flight_max=sum(queued))).hosts[0].node.admission
    admission.on_request(Connection(), m.Get(1, NAME, 0, 0, 1000, 0))
    admission._backlog.until_s = 0.0
    links = [Connection() for _ in queued]
    for link, count in zip(links, queued, strict=True):
        for number in range(count):
            admission.on_request(link, m.Get(number, NAME, 0, 0, 1000, 0))
    return admission, links


def test_a_flood_of_expensive_requests_displaces_no_more_than_its_share() -> None:
    """R135. They wait in the second set of queues, so their tenant's queue in the first set stays empty."""
    admission, (reader,) = full_node(10)
    flood = Connection()
    for number in range(20):
        admission.on_request(flood, m.Status(number))
    assert admission._backlog._quick.count >= flood.requests > 0
    assert reader.requests == admission._backlog._quick.count


def test_every_busy_tenant_that_keeps_sending_is_displaced() -> None:
    """R135. At the limit no queue grows, so the rejections must show which one is the longest."""
    admission, busy = full_node(10, 10)
    quiet = [Connection() for _ in range(12)]
    for number, link in enumerate(quiet, 100):
        for each in busy:
            admission.on_request(each, m.Get(number, NAME, 0, 0, 1000, 0))
        admission.on_request(link, m.Get(1, NAME, 0, 0, 1000, 0))
    assert [link.codes for link in quiet] == [{}] * 12
    assert [link.requests for link in busy] == [4, 4]


def test_a_large_value_that_is_rejected_displaces_nothing() -> None:
    """R135."""
    admission, (busy,) = full_node(10)
    admission._statistics.value_bytes_in_flight = 1 << 40
    admission._statistics.large_bytes_in_flight = 1 << 40
    admission.on_request(large := Connection(), m.Write(1, NAME, 1, 1000, bytes(100 * KIB), 0, b"", b""))
    assert (large.codes, busy.codes) == ({1: "overloaded"}, {})


def test_expensive_requests_are_served_by_user_however_many_connections_one_has() -> None:
    """R135."""
    world, order = World(3), []
    links = [Connection(name) for name in ("busy", "busy", "busy", "busy", "quiet")]
    for link in links:
        link.send = lambda _, link=link: order.append(link.user.name) or True  # type: ignore[method-assign]
        world.hosts[0].node.admission.on_request(link, m.Status(1))
    world.run(0.1)
    assert order == ["busy", "busy", "quiet", "busy", "busy"]


def test_a_node_that_is_not_serving_rejects_requests() -> None:
    world, a, _, _ = trio()
    world.hosts[a].node.admission.is_serving = False
    for call in (world.put("k", b"v", a), world.get("k", a), world.write("k", b"v", a), world.request(a, m.Status)):
        assert (call.code, call.outcome) == ("not-connected", "not applied")
    world.hosts[a].node.admission.is_serving = True
    assert put(world, b"v", a).kind is m.Applied


@pytest.mark.reaches("recovery-outlasts-request", "write-builds-on-entry")
def test_no_request_stays_in_flight_after_partitions() -> None:
    world = World(3, limits=Limits(commit_delay_s=0.02))  # so that the next requests overtake a commit
    a, b, c = world.owners("k")
    for number in range(30):
        world.put("k", b"%d" % number, number % 3, timeout_ms=500)
        world.get("k", number % 3, timeout_ms=500)
        world.write("k", b"%d" % number, number % 3, w=number % 4, timeout_ms=500)
        if number == 10:
            world.cut(a, b)
        if number == 20:
            world.cut(a, c)
        world.run(0.01)
    world.run(3.0)
    assert [host.node.statistics.in_flight for host in world.hosts] == [0, 0, 0]
    assert [len(host.node.strong._queues) for host in world.hosts] == [0, 0, 0]


@pytest.mark.parametrize(("attempt", "is_final"), [(1, 1), (2, 0)])
def test_a_rejection_is_final_only_for_the_first_attempt(attempt: int, is_final: int) -> None:
    """R21: limits differ between nodes and over time, so an earlier attempt may have been applied elsewhere."""
    world, _ = spied()
    call = world.put("k", bytes(KIB + 1), attempt=attempt)
    world.run()
    assert call.refusal == ("invalid-request", "not applied", is_final)


def test_the_rejection_of_a_write_with_a_timestamp_is_not_final() -> None:
    """R25: the same version may have been applied when it was sent earlier."""
    world, _ = spied()
    call = world.write("k", bytes(KIB + 1), stamp=bytes(45))
    world.run()
    assert call.refusal == ("invalid-request", "not applied", 0)


def test_large_values_in_flight_are_limited_by_their_total_size() -> None:
    """Each value is sent to every replica, so together they must fit into the outboxes."""
    world = World(3, limits=Limits(outbox_bytes_max=1 << 20))
    a = world.owners("k")[0]
    calls = [world.put(f"k{number}", b"v" * 100_000, a) for number in range(8)]
    assert {call.code for call in calls if call.reply} == {"overloaded"}
    small = world.put("small", b"v", a)
    world.run()
    assert small.kind is m.Applied, "R135"
    outcomes = [call.kind for call in calls]
    assert 0 < outcomes.count(m.Applied) < 8
    again = world.put("k0", b"v" * 100_000, a)
    world.run()
    assert again.kind is m.Applied
    assert world.hosts[a].node.statistics.value_bytes_in_flight == 0


@pytest.mark.parametrize("where", ["running", "queued", "forwarded"])
@pytest.mark.parametrize("value_bytes", [20_000, 60_000, 100_000])
def test_values_count_as_in_flight_at_any_size_wherever_they_wait(where: str, value_bytes: int) -> None:
    """R231"""
    world = World(4, limits=Limits(outbox_bytes_max=1 << 20))
    at = next(index for index in range(4) if (index in world.owners("k")) is (where != "forwarded"))
    node = world.hosts[at].node
    if where == "queued":
        node.admission._backlog._arm()
    calls = [world.put("k", bytes(value_bytes), at) for _ in range(2_400_000 // value_bytes)]
    admitted = [call for call in calls if call.reply is None]
    is_large = value_bytes > 65_536
    assert len(admitted) - 1 == (1 << 18 if is_large else 2 << 20) // value_bytes
    others = [world.put("k", bytes(size), at) for size in (1, 2000 if is_large else 100_000)]
    world.run(1.0)
    assert {call.kind for call in (*admitted, *others)} == {m.Applied}
    assert node.statistics.value_bytes_in_flight == node.statistics.large_bytes_in_flight == 0


@pytest.mark.patches
def test_a_node_without_a_limit_of_bytes_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    values_in_flight_have_no_limit(monkeypatch)
    with pytest.raises(AssertionError):
        test_values_count_as_in_flight_at_any_size_wherever_they_wait("running", 60_000)


@pytest.mark.patches
def test_overload_rejections_are_flushed_before_other_work() -> None:
    world = World(3)
    node, flushed = world.hosts[0].node, []

    class Client(Call):
        is_full = False

        def flush(self) -> None:
            flushed.append(self.code)

    node.admission._backlog.sheds = lambda _: True  # type: ignore[method-assign]
    for is_shedding in (False, True):
        node.admission._backlog.is_shedding = is_shedding
        client = Client(1)
        assert node.on_requests(client, [m.Get(1, NAME, 0, 0, 1000, 0)]) == 1  # type: ignore[arg-type]
    assert flushed == ["overloaded"]


@pytest.mark.parametrize("kind", m.CLIENT_REQUESTS)
def test_every_request_has_exactly_one_handler(kind: type[m.Message]) -> None:
    keyless = World(3).hosts[0].node.admission._keyless
    assert [*PATHS, *keyless, m.CancelWatch].count(kind) == 1
