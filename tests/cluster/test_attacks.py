"""Attacks by an untrusted local client on real processes with default settings (S1, S4, S8, S9, S11).

`test_security.py` covers node impersonation, and `tests/dapr/test_attacks_on_http.py` covers attacks from web pages.
"""

from __future__ import annotations

import os
import socket
import struct
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import psutil
import pytest
from support.gateways import Http, make_settings, run_gateway
from support.message_fuzzer import UNTYPED_VALUES, Fuzzer
from support.real_clusters import RealCluster, kvnode, run_cluster

from kvclient.wire import codes
from kvclient.wire.frames import Decoder, encode
from kvclient.wire.handshake import FROM_NODE, PROTOCOL_VERSION, VERSION
from kvnode.server import messages as m

pytestmark = pytest.mark.slow

MIB = 1 << 20
HELLO = {"protocol": PROTOCOL_VERSION, "cluster": "", "role": "client", "version": VERSION, "token": ""}


class RawClient:
    """A raw socket client that sends messages without validating them."""

    def __init__(self, connection: socket.socket, hello: dict[str, Any]) -> None:
        self.socket = connection
        self._decoder = Decoder(16 * MIB, m.reader(m.HANDSHAKES, m.HEARTBEATS, m.CLIENT_REPLIES))
        self._inbox: deque[Any] = deque()
        self.greeting = self.request(m.Hello(hello))

    def send(self, *messages: m.Message) -> None:
        self.socket.sendall(encode(list(messages), 16 * MIB))

    def receive(self) -> Any:
        """Return the next message, except a health update, which a node on a busy machine may send at any time."""
        while not self._inbox:
            if not (data := self.socket.recv(MIB)):
                raise ConnectionResetError
            messages = (message for batch in self._decoder.feed(data) for message in batch)
            self._inbox.extend(message for message in messages if type(message) is not m.HealthUpdate)
        return self._inbox.popleft()

    def request(self, message: m.Message) -> Any:
        self.send(message)
        return self.receive()

    def put(self, name: bytes, content: bytes) -> None:
        assert type(self.request(m.Write(1, name, 3, 30_000, content, 0, b"", b""))) is m.Applied


Dial = Callable[..., RawClient]


@pytest.fixture(scope="module")
def attacked(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RealCluster]:
    """A three-node cluster started with the common umask 022."""
    before = os.umask(0o022)
    try:
        with run_cluster(tmp_path_factory.mktemp("attacked") / "cluster") as running:
            yield running
    finally:
        os.umask(before)


@pytest.fixture
def dial(attacked: RealCluster) -> Iterator[Dial]:
    """A function that connects to a node (default: the first). Afterwards, no node may have restarted or
    had an error.
    """
    with ExitStack() as sockets:

        def connect(at: int = 0, **changes: Any) -> RawClient:
            node = attacked.config.nodes[at]
            return RawClient(
                sockets.enter_context(socket.create_connection((node.host, node.port), 60)), HELLO | changes
            )

        yield connect
        sockets.close()
        for at in range(3):
            stats = connect(at).request(m.Status(1)).stats
            assert (stats["state"], stats["incarnation"], stats["defects"]) == ("serving", 1, 0)


def test_client_cannot_impersonate_a_node_by_replaying_its_welcome(dial: Dial) -> None:
    """S1"""
    result = dial(1).greeting.fields
    assert not result.keys() & {"incarnation", "process", "found", "age", "placing", "types", "bound"}
    assert dial(**{name: result.get(name, 0) for name in FROM_NODE}, role="node").greeting.code == codes.DENIED


@pytest.mark.parametrize("command", [("node", "n1"), ("gateway",), ("up",)], ids=" ".join)
def test_non_loopback_address_is_rejected_without_explicit_security(tmp_path: Path, command: tuple[str, ...]) -> None:
    """S4"""
    file = tmp_path / "cluster.toml"
    file.write_text(
        '[cluster]\nname = "open"\ndata_dir = "data"\n[stores.default]\nreplicas = 1\n'
        '[[nodes]]\nid = "n1"\nhost = "192.0.2.1"\nport = 7401\n'
    )
    result = kvnode(*command, "--config", str(file))
    assert result.returncode == 2
    assert '[security] clients = "local"' in result.stderr


def test_data_and_exports_are_accessible_only_to_their_owner(attacked: RealCluster, tmp_path: Path) -> None:
    """S8"""
    attacked.kvnode("export", "--output", str(export := tmp_path / "out.jsonl"))
    assert [path.stat().st_mode & 0o777 for path in (attacked.directory, export)] == [0o700, 0o600]


def test_invalid_json_value_affects_only_reads_of_that_key(attacked: RealCluster, dial: Dial) -> None:
    """S9"""
    client = dial()
    client.put(b"default\0a", b"\x01\xff\xfe")
    client.put(b"default\0b", b'\x011},{"key":"c","data":"forged"')
    client.put(b"default\0c", b'\x01"good"')
    for command in (["export"], ["scan", "--values"], ["scan", "--json"]):
        result = attacked.kvnode(*command)
        assert result.returncode == 0, result.stderr
        assert "good" in result.stdout
    assert "Traceback" not in attacked.kvnode("get", "a").stderr
    with run_gateway(make_settings(attacked)) as gateway, Http(gateway) as http:
        items = http.post("/v1.0/state/statestore/bulk", json={"keys": ["b", "c"]}).json()
    assert [(item["key"], item.get("data"), "error" in item) for item in items] == [
        ("b", None, True),
        ("c", "good", False),
    ]


def test_other_client_is_served_during_a_frame_of_scans(dial: Dial) -> None:
    """S11 (a): the first scan does not see the other client's write, but a later one does."""
    busy, other = dial(), dial()
    busy.send(*(m.Write(n, b"heavy\0k%d" % n, 1, 30_000, b"\0v", 0, b"", b"") for n in range(500)))
    for _ in range(500):
        busy.receive()
    partitions = list(range(len(busy.greeting.fields["preference"])))
    busy.send(*(m.Scan(n, "heavy", "", partitions, "", 1000, 0) for n in range(300)))
    pages = (answer for answer in (busy.receive() for _ in range(300)) if type(answer) is m.Page)
    assert next(pages).rows[0][0] != "a"
    other.put(b"heavy\0a", b"\0v")
    assert any(page.rows[0][0] == "a" for page in pages)


@pytest.mark.parametrize("what", ["unread replies", "unfinished frames"])
def test_memory_buffered_for_all_clients_is_bounded(attacked: RealCluster, dial: Dial, what: str) -> None:
    """S11 (b): the clients try to make the node buffer at least four times the limit.

    Resident memory is only an upper bound on the buffers. It includes the copies made to encode a reply.
    """
    size, process = 8 * MIB - 64, psutil.Process(attacked.node("n1").pid)
    dial().put(b"large\0k", bytes(size))
    before = process.memory_info().rss
    for _ in range(64):
        client = dial()
        with suppress(ConnectionError):
            if what == "unread replies":
                client.send(*(m.Get(n, b"large\0k", 0, 1, 30_000, 0) for n in range(8)))
                client.socket.recv(1)
            else:
                client.socket.sendall((size + 1).to_bytes(4, "big") + bytes(size))
    assert process.memory_info().rss - before < 2 * attacked.config.limits.clients_bytes_max


@pytest.mark.parametrize("name", HELLO)
def test_hello_with_wrong_field_type_is_rejected(dial: Dial, name: str) -> None:
    for value in UNTYPED_VALUES:
        if type(value) is not type(HELLO[name]):
            assert dial(**{name: value}).greeting.code == "protocol"


def test_a_broken_tls_record_from_a_connection_that_is_already_reset_does_not_stop_a_node(
    attacked: RealCluster, dial: Dial
) -> None:
    node, before = attacked.config.nodes[0], attacked.node("n1").pid
    attacked.control("pause", "n1")
    try:
        with socket.create_connection((node.host, node.port)) as connection:
            connection.sendall(b"\x16\x03\x01\x00\x05hello")
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    finally:
        attacked.control("resume", "n1")
    client = dial()
    for _ in range(5):
        assert type(client.request(m.Ping(1))) is m.Pong
    assert attacked.node("n1").pid == before


def test_requests_with_extreme_values_do_not_crash_a_node(dial: Dial) -> None:
    """`test_fuzz.py` fuzzes more thoroughly; this test adds sockets, the fair queue and RocksDB."""
    fuzzer, client = Fuzzer(0), dial()
    now_ms, name = client.greeting.fields["time_ms"], b"fuzzed\0k"
    fuzzer.learn(m.Mutate(1, name, bytes(8), 1, 1, 0, now_ms, now_ms + 30_000, m.PUT, 0, "", b"\0v", 0, 0))
    fuzzer.learn(m.Write(1, name, 1, 1000, b"\0v", 0, b"", b""))
    fuzzer.learn(m.Get(1, name, 1, 1, 1000, 0))
    fuzzer.learn(m.Scan(1, "fuzzed", "", [], "", 10, 0))
    for _ in range(100):
        client.send(*map(fuzzer.generate, (*m.CLIENT_REQUESTS, m.Ping)))
        while type(client.receive()) is not m.Pong:
            pass
    dial().put(b"fuzzed\0afterwards", b"\0v")
