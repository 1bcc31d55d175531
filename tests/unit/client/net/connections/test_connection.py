"""Connecting, reconnecting, failure detection, and the errors for servers that are not kvnode nodes."""

from __future__ import annotations

import asyncio
import gc
import logging
from typing import Any

import pytest
from support.scripted_cluster import with_w_1
from unit.name_server import name_server

import kvclient
from kvclient import first_connection
from kvclient.net.addressing.addresses import Address
from kvclient.net.connections import connection, liveness
from kvclient.net.routing import pool
from kvclient.ops.watches import watch
from kvclient.wire import codes, frames
from kvclient.wire.handshake import MIN_RELEASE, MIN_VERSION, VERSION
from kvnode.local.plan import free_ports
from kvnode.server import messages as m


async def fake_server(greeting: bytes) -> asyncio.Server:
    """Start a server that responds to any input with `greeting` and then sends nothing more."""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(1)
        writer.write(greeting)
        await reader.read()
        writer.close()

    return await asyncio.start_server(serve, "127.0.0.1", free_ports(1)[0])


def get_port(server: asyncio.Server) -> int:
    return int(server.sockets[0].getsockname()[1])


def framed(message: Any) -> bytes:
    return frames.encode([message], 1 << 20)


@pytest.mark.parametrize(
    ("greeting", "reason"),
    [
        (b"HTTP/1.1 400 Bad Request\r\n\r\n", "it is an HTTP server"),
        (b"SSH-2.0-OpenSSH_9.6\r\n", "exceeds the limit"),
        (b"\x00\x00\x00\x04junk", "wrong shape"),
        (framed(m.Page(1, [], 0)), "unexpected Page message"),
        (framed(m.Welcome({})), "it uses protocol None"),
        (framed(m.Welcome({"protocol": 99})), "it uses protocol 99, but this client uses 1"),
        (framed(m.Welcome({"protocol": 1})), f"a release before {MIN_RELEASE}; upgrade the nodes"),
        (
            framed(m.Welcome({"protocol": 1, "version": MIN_VERSION - 1})),
            f"a release before {MIN_RELEASE}; upgrade the nodes",
        ),
        (framed(m.Welcome({"protocol": 1, "version": MIN_VERSION})), "lacks the field 'cluster'"),
        (framed(("hello", 1)), "wrong shape"),
        (framed(m.Goodbye("protocol", "this node speaks 2, you speak 1")), "this node speaks 2, you speak 1"),
    ],
)
async def test_a_server_that_is_not_a_node_raises_not_connected_with_the_reason(greeting: bytes, reason: str) -> None:
    server = await fake_server(greeting)
    with pytest.raises(kvclient.NotConnected, match=f"127.0.0.1:{get_port(server)} is not a usable node: .*{reason}"):
        await kvclient.connect(f"127.0.0.1:{get_port(server)}")
    server.close()


@pytest.mark.parametrize("code", [codes.DENIED, codes.PROTOCOL_ERROR])
async def test_a_watch_waits_for_a_cluster_that_refuses_its_first_connection_for_a_while(
    cluster: Any, kv: kvclient.Kv, monkeypatch: pytest.MonkeyPatch, code: str
) -> None:
    """A node may have yet to reload a new token, or may have given up on the handshake of a client that was paused."""
    await kv.put("k", 1)
    server = await fake_server(framed(m.Goodbye(code, "not now")))
    detours = [Address("127.0.0.1", get_port(server))]
    dial = pool.dial
    monkeypatch.setattr(pool, "dial", lambda address, *rest: dial(detours.pop() if detours else address, *rest))
    monkeypatch.setattr(first_connection, "RETRY_S", 0.001)
    async with kvclient.connect(cluster.nodes[0].address, lazy=True, consistency="strong") as lazy:
        assert (await anext(lazy.watch("k", wait_for_cluster=True))).value == 1
    server.close()


async def test_a_server_that_never_responds_raises_not_connected() -> None:
    server = await fake_server(b"")
    with pytest.raises(kvclient.NotConnected, match=r"did not complete the handshake within 0\.05 seconds"):
        await kvclient.connect(f"127.0.0.1:{get_port(server)}", connect_timeout=0.05)
    server.close()


async def test_the_connection_refused_error_names_every_address() -> None:
    server = await fake_server(b"")
    port = get_port(server)
    server.close()
    await server.wait_closed()
    with pytest.raises(kvclient.NotConnected, match=rf"127\.0\.0\.1:{port}.*localhost:{port}"):
        await kvclient.connect(f"127.0.0.1:{port},localhost:{port}").once()


async def test_all_refused_is_set_only_if_every_address_refuses_the_connection() -> None:
    closed, other = await fake_server(b""), await fake_server(b"HTTP/1.1 400 Bad Request\r\n\r\n")
    refusing, http = (f"127.0.0.1:{get_port(server)}" for server in (closed, other))
    closed.close()
    await closed.wait_closed()
    for addresses, expected in (([refusing], True), ([refusing, http], False)):
        with pytest.raises(kvclient.NotConnected) as failed:
            await kvclient.connect(addresses).once()
        assert failed.value.all_refused is expected
    other.close()


async def test_an_unresolvable_host_is_reported_as_such() -> None:
    with (
        name_server(),
        pytest.raises(kvclient.NotConnected, match=r"nowhere\.invalid:7401 does not resolve") as refused,
    ):
        await kvclient.connect("nowhere.invalid:7401").once()
    assert "connection refused" not in str(refused.value)
    assert not refused.value.all_refused


async def test_connect_waits_for_a_cluster_that_is_still_starting(cluster: Any) -> None:
    node = cluster.nodes[0]
    await node.stop()
    with pytest.raises(kvclient.NotConnected, match="connection refused"):
        await kvclient.connect(node.address, connect_timeout=0.2)
    waiting = asyncio.ensure_future(kvclient.connect(node.address, connect_timeout=60)._open())
    await asyncio.wait((waiting,), timeout=0.3)
    assert not waiting.done()
    await node.start()
    await (await waiting).close()


@pytest.mark.parametrize("is_refused", [False, True])
async def test_the_next_ip_address_is_tried_while_the_first_is_unresponsive(cluster: Any, is_refused: bool) -> None:
    """RFC 8305: the first and the last address accept the connection but never respond."""
    port = cluster.nodes[0].port
    silent = [await asyncio.start_server(lambda *_: None, f"127.0.0.{last}", port) for last in (2, 3)]
    if is_refused:
        silent[0].close()

    with name_server({"kvnode.example": [f"127.0.0.{last}" for last in (2, 1, 3)]}):
        async with kvclient.connect(f"kvnode.example:{port}", connect_timeout=60) as kv:
            await kv.put("k", 1)
    for server in silent:
        server.close()


async def test_a_cluster_with_another_name_is_rejected(cluster: Any) -> None:
    with pytest.raises(kvclient.NotConnected, match="its cluster is 'test', not 'production'"):
        await kvclient.connect(cluster.nodes[0].address, cluster="production")


@pytest.mark.parametrize(
    "changes",
    [
        {"preference": [[0, 1, 9]] * 8},
        {"preference": []},
        {"partitions": 0, "preference": []},
        {"nodes": [["n1", "127.0.0.1"]]},
        {"nodes": 7},
        {"stores": {"default": 7}},
        {"limits": {}},
    ],
)
async def test_an_inconsistent_welcome_is_rejected(cluster: Any, changes: dict[str, Any]) -> None:
    cluster.nodes[0].welcome_changes = changes
    with pytest.raises(kvclient.NotConnected):
        await kvclient.connect(cluster.nodes[0].address)


async def test_one_seed_discovers_all_nodes_and_requests_go_to_the_primary(cluster: Any) -> None:
    async with kvclient.connect(cluster.nodes[1].address) as kv:
        users = kv.store("users")
        for key in map(str, range(40)):
            await users.get(key)
            assert cluster.primary(key, "users").requests[-1].name == b"users\0" + key.encode()
    assert all(node.requests for node in cluster.nodes)
    assert [len(node.hellos) for node in cluster.nodes] == [1, 1, 1]


async def test_a_node_with_two_addresses_gets_one_connection(cluster: Any) -> None:
    node = cluster.nodes[0]
    async with kvclient.connect([f"localhost:{node.port}", node.address]) as kv:
        await kv.put("k", 1)
        while len(node.peers) > 1:  # the second is closed after its handshake identifies the node
            await asyncio.sleep(0)
        assert kv._pool.links[node.name].is_open


async def test_a_down_node_is_skipped_and_reconnected_and_both_are_logged(
    cluster: Any, kv: kvclient.Kv, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG, "kvclient")
    node = cluster.primary("k")
    await kv.put("k", 1)
    await node.stop()
    await kv.get("k")
    assert (await kv.get("k")).value == 1
    await node.start()
    while node.name not in kv._pool.links:
        await kv._pool.wait_for_change(5)
    before = len(node.requests)
    assert (await kv.get("k")).value == 1
    assert len(node.requests) == before + 1
    logged = [(record.levelname, record.getMessage()) for record in caplog.records]
    assert any(level == "INFO" and f"connection to {node.name}" in text for level, text in logged)
    assert any(level == "DEBUG" and "request for 'default/k' did not succeed" in text for level, text in logged)
    assert any(level == "INFO" and f"connected to {node.name}" in text for level, text in logged)


async def test_calls_raise_not_connected_when_all_nodes_are_down(cluster: Any, kv: kvclient.Kv) -> None:
    fresh = kv.new_operation_id()
    await cluster.stop(kv)
    for options in ({}, {"create": True}, {"operation_id": fresh}):
        with pytest.raises(kvclient.NotConnected) as refused:
            await kv.put("k", 1, timeout=0.1, **options)
        assert refused.value.outcome == "not applied"
    with pytest.raises(kvclient.NotConnected):
        await kv.get("k", timeout=0.1)
    with pytest.raises(kvclient.NotConnected):
        _ = [item async for item in kv.scan(timeout=0.1)]
    with pytest.raises(kvclient.NotConnected):
        kv.new_operation_id()
    with pytest.raises(kvclient.OutcomeUnknown):  # another client may have sent this id
        await kv.put("k", 1, operation_id=str(fresh), timeout=0.1)


async def test_a_call_waits_for_a_node_to_come_back(cluster: Any, kv: kvclient.Kv) -> None:
    await cluster.stop(kv)
    calls = [asyncio.ensure_future(kv.put("k", 1, create=True)), asyncio.ensure_future(kv.get("other"))]
    await asyncio.wait(calls, timeout=0.01)
    await cluster.nodes[0].start()
    assert (await calls[0]).value == 1
    assert await calls[1] is None


@pytest.mark.slow
async def test_a_node_gets_no_requests_until_it_is_serving(cluster: Any) -> None:
    node = cluster.primary("k")
    node.welcome_changes = {"serving": False}
    state = "joining"
    node.rule = lambda message: m.Result(message.number, {"state": state}) if type(message) is m.Status else None
    kv = await cluster.connect()
    await kv.put("k", 1)
    await node.received(1, m.Status)
    assert not node.kinds(m.Mutate)
    state = "serving"
    await node.received(2, m.Status)
    while not kv._pool.links[node.name].health.is_serving:
        await kv._pool.wait_for_change(5)
    await kv.put("k", 2)
    assert len(node.kinds(m.Mutate)) == 1


@with_w_1
async def test_an_unresponsive_node_is_skipped_until_it_responds(cluster: Any, kv: kvclient.Kv) -> None:
    """A paused node must not block calls until their deadline. The test drives the ticks manually."""
    node = cluster.primary("k")
    link = kv._pool.links[node.name]
    node.answers_pings = False
    node.rule = lambda message: node.HOLD
    read, write = asyncio.ensure_future(kv.get("k")), asyncio.ensure_future(kv.put("k", 1))
    await node.received(2)
    for _ in range(liveness.SUSPECT_TICKS + 3):
        link.tick()
    assert link.health.is_suspect
    assert await read is None
    assert not write.done()
    node.release()
    assert (await write).value == 1
    assert not link.health.is_suspect
    assert len(node.hellos) == 1


@with_w_1
async def test_a_node_that_stays_unresponsive_is_disconnected(cluster: Any, kv: kvclient.Kv) -> None:
    node = cluster.primary("k")
    link = kv._pool.links[node.name]
    node.answers_pings = False
    node.rule = lambda message: node.HOLD
    write = asyncio.ensure_future(kv.put("k", 1, exactly_once=False))
    await node.received(1)
    for _ in range(liveness.DEAD_TICKS + 3):
        link.tick()
    with pytest.raises(kvclient.OutcomeUnknown):
        await write


@pytest.mark.slow
@pytest.mark.parametrize("garbage", [b"\xff\xff\xff\xff", b"\x00\x00\x00\x01\xc1", framed(m.Status(1))])
async def test_garbage_closes_the_connection_and_the_client_recovers(
    cluster: Any, kv: kvclient.Kv, garbage: bytes
) -> None:
    node = cluster.primary("k")
    (peer,), link = node.peers, kv._pool.links[node.name]
    peer.transport.write(garbage)
    async with asyncio.timeout(30):
        await link.lost
        assert link.is_refused  # and not closed later, for silence
        while not node.peers - {peer} or peer in node.peers:
            await kv.get("k")
    await kv.put("k", 2, consistency="strong")
    assert (await kv.get("k")).value == 2


@pytest.mark.parametrize("kind", [m.Page, m.TimestampReply])
@with_w_1
async def test_an_unexpected_reply_type_makes_the_outcome_of_a_write_unknown(
    cluster: Any, kv: kvclient.Kv, kind: type[m.Message]
) -> None:
    reply: tuple[Any, ...] = {m.Page: ([], 0), m.TimestampReply: (bytes(45),)}[kind]
    cluster.everywhere(lambda message: kind(message.number, *reply) if type(message) is m.Write else None)
    with pytest.raises(kvclient.OutcomeUnknown):
        await kv.put("k", 1, exactly_once=False)


@pytest.mark.slow
async def test_large_values_in_flight_are_limited_and_put_many_throttles_itself(cluster: Any) -> None:
    cluster.limits["value_bytes_max"] = connection.LARGE_BYTES_MAX
    kv = await cluster.connect()
    node = cluster.primary("k")
    node.rule = lambda message: node.HOLD
    value = b"x" * (connection.LARGE_BYTES_MAX // 2 - 1)
    waiting = [asyncio.ensure_future(kv.put("k", value)) for _ in range(2)]
    await node.received(2)
    waiting.append(asyncio.ensure_future(kv.put("k", value)))
    small = asyncio.ensure_future(kv.put("k", 1))
    await node.received(3)
    assert kv._pool.links[node.name].has_waiting
    node.release()
    await asyncio.gather(*waiting, small)
    done = await kv.put_many({f"k{number}": value for number in range(12)})
    assert all(isinstance(item, kvclient.Item) for item in done.values())


@pytest.mark.slow
async def test_medium_values_wait_in_the_client_at_the_same_limit(cluster: Any, kv: kvclient.Kv) -> None:
    """R231: the node would reject them."""
    node, fitting = cluster.primary("k"), connection.LARGE_BYTES_MAX // 60_001
    node.rule = lambda message: node.HOLD
    calls = [asyncio.ensure_future(kv.put("k", bytes(60_000), timeout=60)) for _ in range(fitting + 5)]
    await node.received(fitting)
    link = kv._pool.links[node.name]
    assert len(link.requests.pending) == fitting
    node.release()
    await asyncio.gather(*calls)
    assert link.requests.large_write_bytes == 0


async def test_requests_of_one_loop_iteration_are_sent_in_one_write(cluster: Any, kv: kvclient.Kv) -> None:
    link = kv._pool.links["n1"]
    writes: list[bytes] = []
    deadline = link.loop.time() + 5

    class Spy:
        def write(self, data: bytes) -> None:
            writes.append(data)

        def close(self) -> None:
            pass

    real, link._transport = link._transport, Spy()  # type: ignore[assignment]
    for number in range(50):
        link.send_request(m.Get(0, b"default\0%d" % number, 0, 1, 5000, 0), deadline)
    await asyncio.sleep(0)
    link._transport = real
    assert len(writes) == 1
    (batch,) = frames.Decoder(1 << 20, m.reader(m.CLIENT_REQUESTS)).feed(writes[0])
    assert len(batch) == 50


async def test_only_requests_that_come_one_after_another_are_written_at_once(kv: kvclient.Kv) -> None:
    link = kv._pool.links["n1"]

    async def queued_after(count: int) -> int:
        deadline_s = link.loop.time() + 60
        replies = [link.send_request(m.Get(0, b"default\0k", 0, 1, 5000, 0), deadline_s) for _ in range(count)]
        queued = len(link._out)
        assert all(isinstance(reply, m.ItemReply) for reply in await asyncio.gather(*replies))
        return queued

    assert [await queued_after(count) for count in (1, 1, 1, 5, 5, 1, 1)] == [1, 0, 0, 4, 5, 1, 0]


async def test_watches_that_start_together_share_a_write(cluster: Any, kv: kvclient.Kv) -> None:
    cluster.everywhere(lambda message: cluster.nodes[0].HOLD)
    link = kv._pool.links["n1"]
    polls = [watch._poll(kv._context, link, m.Watch(0, b"default\0%d" % number, b"", 60_000)) for number in range(20)]
    tasks = [asyncio.ensure_future(poll) for poll in polls]
    await asyncio.sleep(0)
    queued = len(link._out)
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)
    assert queued == 20


async def test_requests_expire_in_deadline_order(cluster: Any, kv: kvclient.Kv) -> None:
    cluster.everywhere(lambda message: cluster.nodes[0].HOLD)
    order: list[str] = []

    async def call(key: str, timeout: float) -> None:
        with pytest.raises(kvclient.DeadlineExceeded):
            await kv.get("k", timeout=timeout)
        order.append(key)

    await asyncio.gather(call("late", 0.3), call("soon", 0.05), call("later", 0.5))
    assert order == ["soon", "late", "later"]


async def test_close_fails_requests_in_flight_and_is_idempotent(cluster: Any, kv: kvclient.Kv) -> None:
    cluster.everywhere(lambda message: cluster.nodes[0].HOLD)
    write = asyncio.ensure_future(kv.put("k", 1, consistency="strong"))
    read = asyncio.ensure_future(kv.get("k"))
    await cluster.primary("k").received(2)
    await kv.close()
    with pytest.raises(kvclient.OutcomeUnknown):
        await write
    with pytest.raises(kvclient.NotConnected, match="closed"):
        await read
    with pytest.raises(kvclient.NotConnected, match="closed"):
        await kv.put("k", 1)
    await kv.close()


@pytest.mark.slow
@pytest.mark.usefixtures("listed_tasks")
async def test_nothing_is_left_running_after_close(cluster: Any) -> None:
    before = asyncio.all_tasks()
    async with kvclient.connect(cluster.nodes[0].address) as kv:
        await kv.put("k", 1)
    assert asyncio.all_tasks() == before
    gc.collect()


@pytest.mark.slow
@pytest.mark.parametrize("code", [codes.IDLE, codes.DRAINED])
@with_w_1
async def test_an_idle_or_drained_goodbye_causes_no_error(cluster: Any, kv: kvclient.Kv, code: str) -> None:
    """R21: a request that crossed the GOODBYE was not executed, so even a non-retryable one is resent."""
    node = cluster.primary("k")
    node.rule = lambda asked: m.Goodbye(code, "goodbye") if type(asked) is m.Write else None
    await kv.put("k", 1, exactly_once=False)
    await node.received(1, m.Write)
    while not node.peers:
        await kv.get("k")
        await asyncio.sleep(0.01)


async def test_an_idle_client_reconnects_only_when_it_has_a_request(cluster: Any, kv: kvclient.Kv) -> None:
    greetings = [len(node.hellos) for node in cluster.nodes]
    for node in cluster.nodes:
        for peer in list(node.peers):
            peer.send(m.Goodbye(codes.IDLE, "another client needs the slot"))
    while len(kv._pool.idle_closed) < 3:
        await asyncio.sleep(0.01)
    assert [len(node.hellos) for node in cluster.nodes] == greetings
    kv.new_operation_id()
    assert (await kv.put("k", 1)).value == 1
    assert set(await kv.status()) == {"n1", "n2", "n3"}


async def test_server_time_is_never_underestimated() -> None:
    """This must hold however late the reply is read, or a lock could expire before its holder notices."""
    link = connection.NodeConnection(Address("n1", 1), "", lambda: None)
    now_s = link.loop.time()
    link.clock.learn(now_s - 6, now_s, 1_000_000)  # the reply was sent at once and read six seconds later
    assert link.clock.time_ms(link.loop.time()) >= 1_006_000


async def send_welcome(cluster: Any, kv: kvclient.Kv, **changes: Any) -> None:
    """Send a new WELCOME from the first node, and wait until the client has processed it."""
    (peer,) = cluster.nodes[0].peers
    peer.send(m.Welcome({**cluster.nodes[0].welcome(), **changes}))
    await kv.status()


async def test_a_later_welcome_updates_the_membership(cluster: Any, kv: kvclient.Kv) -> None:
    """R39: a membership change is transparent to the application."""
    assert cluster.nodes[0].hellos[0]["version"] == VERSION
    two = {"nodes": cluster.nodes[0].welcome()["nodes"][:2], "preference": [[1, 0]] * len(cluster.preference)}
    await send_welcome(cluster, kv, epoch=5, **two)
    assert kv._pool.table.names == ("n1", "n2")
    await send_welcome(cluster, kv, epoch=4)
    assert kv._pool.table.names == ("n1", "n2")
    await kv.put("k", 1, consistency="strong")
    assert cluster.nodes[1].kinds(m.Mutate)


@pytest.mark.parametrize("changes", [{"preference": [[9]]}, {"nodes": "n1"}, {"limits": {}}])
async def test_an_invalid_later_welcome_closes_the_connection_and_is_ignored(
    cluster: Any, kv: kvclient.Kv, changes: dict[str, Any]
) -> None:
    link, before = kv._pool.links["n1"], kv._pool.table
    await send_welcome(cluster, kv, epoch=5, **changes)
    assert (await link.lost).startswith(("it sent an invalid WELCOME update", "a message has the wrong shape"))
    assert kv._pool.table.names == before.names
