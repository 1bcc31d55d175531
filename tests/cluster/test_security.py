"""Authentication and authorization on real processes (S1-S7, S12)."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import socket
import ssl
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import psutil
import pytest
from support.real_clusters import RealCluster, run_cluster
from unit.server.net.harness import NODE

import kvclient
import kvclient.sync
from kvclient.net.addressing.tls import make_context
from kvclient.wire import codes
from kvclient.wire.frames import Decoder, encode
from kvclient.wire.handshake import PROTOCOL_VERSION, VERSION
from kvclient.wire.lock_keys import queue_key
from kvnode import config as configuration
from kvnode.config import Config
from kvnode.config.security import Rule, UserConfig
from kvnode.server import messages as m
from kvnode.server.security import certificates
from kvnode.server.security.authentication import hash_token
from kvnode.tools.admin import probe
from kvnode.util import files

pytestmark = pytest.mark.slow

TOKEN = "marked-token-that-must-be-nowhere"
USERS = {
    "admin": UserConfig(may=(Rule("admin"),)),
    "shop": UserConfig((hash_token(TOKEN),), (Rule("write", "orders", "eu-"), Rule("read", "users"))),
}
READ = m.reader(m.HANDSHAKES, m.CLIENT_REPLIES, m.BETWEEN_NODES)


@pytest.fixture(autouse=True)
def private() -> Iterator[None]:
    """Use the command line's umask, so that key files created by these tests are private too."""
    before = os.umask(files.UMASK)
    yield
    os.umask(before)


def pair(config: Config, name: str) -> tuple[str, str, str]:
    """Return the paths of the CA, the certificate and the key."""
    cert, key = config.pair(name)
    return str(config.ca), str(cert), str(key)


def credentials_for(config: Config, name: str) -> dict[str, str]:
    """Return the arguments of `connect` for a user with a certificate."""
    return dict(zip(("ca", "cert", "key"), pair(config, name), strict=True))


# -- nodes


class Raw:
    """A raw connection to a node that can send arbitrary messages."""

    def __init__(self, address: str, context: ssl.SSLContext | None) -> None:
        host, _, port = address.rpartition(":")
        self.socket = socket.create_connection((host, int(port)), timeout=20)
        if context is not None:
            self.socket = context.wrap_socket(self.socket)
        self._decoder = Decoder(1 << 24, READ)

    def send(self, *messages: m.Message) -> None:
        self.socket.sendall(encode(list(messages), 1 << 24))

    def receive(self) -> list[Any]:
        """Return the next messages, or an empty list if the connection was closed or reset.

        Health updates are left out, because a node on a busy machine may send one at any time.
        """
        with suppress(ssl.SSLError, ConnectionError):
            while data := self.socket.recv(1 << 20):
                messages = [message for batch in self._decoder.feed(data) for message in batch]
                if messages := [message for message in messages if type(message) is not m.HealthUpdate]:
                    return messages
        return []


def other(config: Config, folder: Path, **changes: Any) -> Config:
    """Return a configuration with its own CA and certificates."""
    made = replace(config, data_dir=folder, **changes)
    certificates.make(made)
    return made


def signed(config: Config, folder: Path, days: int = 1) -> tuple[str, str, str]:
    """Issue another certificate for n1 from the cluster's CA, valid for `days` days."""
    folder.mkdir(parents=True)
    for path in (config.ca, config.ca.with_suffix(".key")):
        (folder / path.name).write_bytes(path.read_bytes())
    own = replace(config, security=replace(config.security, certs=str(folder)))
    certificates.make(own, days=days)
    return pair(own, "n1")


IMPOSTORS: dict[str, Callable[[Config, Path], tuple[str, ...]]] = {
    "no certificate": lambda config, folder: (str(config.ca),),
    "different CA": lambda config, folder: pair(other(config, folder), "n1"),
    "expired": lambda config, folder: signed(config, folder / "expired", days=-1),
    "another cluster's": lambda config, folder: signed(replace(config, cluster_name="other"), folder / "other"),
    "a user's": lambda config, folder: pair(config, "shop"),
    "another node's": lambda config, folder: pair(config, "n2"),
}


@pytest.fixture(scope="module")
def guarded(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RealCluster]:
    """Three nodes shared by the tests in this module that do not modify the cluster."""
    with run_cluster(tmp_path_factory.mktemp("guarded") / "cluster", users=USERS) as running:
        yield running


def node_hello(cluster: RealCluster, name: str = "n1", **changes: Any) -> m.Hello:
    """Return a HELLO that claims to be from a node, with a higher directory generation than any real one."""
    stats = {"cluster": cluster.config.cluster_name, "name": name, "node_id": 7, "incarnation": 1 << 31, "process": 1}
    stats |= {"version": VERSION, "epoch": 1, "found": 1 << 62, "age": 1 << 62}
    stats = NODE | stats
    return m.Hello({"protocol": PROTOCOL_VERSION, "role": "node", **stats, **changes})


@pytest.mark.parametrize("what", ["no TLS", *IMPOSTORS])
def test_a_peer_without_a_valid_node_certificate_is_rejected(guarded: RealCluster, tmp_path: Path, what: str) -> None:
    """S1, S2: the messages that follow its HELLO are ignored too."""
    context = None
    if what != "no TLS":
        context = make_context(ssl.PROTOCOL_TLS_CLIENT, *IMPOSTORS[what](guarded.config, tmp_path))
        context.verify_mode = ssl.CERT_NONE
    raw = Raw(guarded.addresses[1], context)
    try:
        raw.send(node_hello(guarded), m.Goodbye("identity", "you are a copy"))
    except ssl.SSLError, ConnectionError:  # the handshake was rejected
        pass
    else:
        assert [message.code for message in raw.receive()] in ([], [codes.DENIED])
    with kvclient.sync.connect(guarded.addresses, **credentials_for(guarded.config, "admin"), timeout=30) as kv:
        assert kv.get("absent", r=3) is None  # a node that believed the GOODBYE would have stopped


def test_an_impostor_is_logged_once(guarded: RealCluster) -> None:
    """S12"""
    log = guarded.directory / "logs/n3.log"
    for number in range(100):  # within a second of another rejection, it is counted but not logged
        raw = Raw(guarded.addresses[2], None)
        raw.send(node_hello(guarded, name := f"impostor-{number}-"))
        raw.receive()
        time.sleep(0.2)
        if notes := [line for line in log.read_text().splitlines() if name in line and line.startswith("{")]:
            break
    assert [json.loads(note)["event"] for note in notes] == ["refused"]


def test_an_authenticated_peer_is_checked_against_its_known_identity(guarded: RealCluster) -> None:
    """R1. This also shows that the test above would notice an admitted impostor."""
    raw = Raw(guarded.addresses[1], make_context(ssl.PROTOCOL_TLS_CLIENT, *pair(guarded.config, "n1")))
    raw.send(node_hello(guarded))
    assert [message.code for message in raw.receive()] == ["candidate"]


def test_all_nodes_serve_and_restart_after_impostor_attempts(guarded: RealCluster) -> None:
    """R1: no impostor's identity was recorded."""
    raw = Raw(guarded.addresses[2], None)
    raw.send(node_hello(guarded))
    raw.receive()
    guarded.control("restart", "n1")
    result = json.loads(guarded.kvnode("status", "--json").stdout)
    assert [node["state"] for node in result["nodes"]] == ["serving"] * 3


@pytest.mark.parametrize("data", [b"", b"\x16", b"\x16\x03\x01\x02\x00" + bytes(100), b"\x16" + os.urandom(5000)])
def test_an_aborted_handshake_does_not_affect_the_node(guarded: RealCluster, data: bytes) -> None:
    raw = Raw(guarded.addresses[0], None)
    raw.socket.sendall(data)
    raw.socket.close()
    with kvclient.sync.connect(guarded.addresses, **credentials_for(guarded.config, "admin")) as kv:
        kv.put("alive", 1, consistency="strong")


def test_a_corrupt_tls_record_after_goodbye_does_not_affect_the_node(guarded: RealCluster) -> None:
    """TLS tries to reply with an alert, but the node has already shut down its side of the connection."""
    raw = Raw(guarded.addresses[0], make_context(ssl.PROTOCOL_TLS_CLIENT, str(guarded.config.ca)))
    raw.send(node_hello(guarded))
    assert [message.code for message in raw.receive()] == [codes.DENIED]
    os.write(raw.socket.fileno(), b"\x17\x03\x03\x00\x20" + bytes(32))
    result = json.loads(guarded.kvnode("status", "--json").stdout)
    assert [node["state"] for node in result["nodes"]] == ["serving"] * 3


def test_a_node_with_an_unusable_or_wrong_certificate_fails_to_start(
    guarded: RealCluster, tmp_path: Path, command: Callable[..., subprocess.CompletedProcess[str]]
) -> None:
    config = other(guarded.config, tmp_path)
    config = replace(
        config, nodes=tuple(replace(node, host="192.0.2.1") for node in config.nodes)
    )  # a local cluster would regenerate the certificates
    file = tmp_path / "cluster.toml"
    file.write_text(config.to_toml())
    cert, key = config.pair("n1")
    cert.write_bytes(config.pair("n2")[0].read_bytes())
    result = command("node", "n1", "--config", str(file))
    assert result.returncode == 2, result.stderr
    assert "cannot be used" in result.stderr
    key.write_bytes(config.pair("n2")[1].read_bytes())
    assert "was issued for kvnode://local/node/n2" in command("node", "n1", "--config", str(file)).stderr
    key.chmod(0o644)
    assert f"chmod 600 {key}" in command("node", "n1", "--config", str(file)).stderr


# -- users


async def test_a_user_who_may_write_only_the_prefix_of_a_lock_waits_in_its_queue(guarded: RealCluster) -> None:
    """R81"""
    tokens: dict[int, int] = {}

    async def take(number: int) -> None:
        async with (
            kvclient.connect(guarded.addresses, **credentials_for(guarded.config, "shop")) as kv,
            kv.store("orders").lock("eu-", ttl=10) as lease,
        ):
            tokens[number] = lease.token

    async with kvclient.connect(guarded.addresses, **credentials_for(guarded.config, "shop")) as kv:
        orders, waiters = kv.store("orders"), []
        async with asyncio.timeout(60), orders.lock("eu-", ttl=10):
            for number in range(3):
                waiters.append(asyncio.ensure_future(take(number)))
                async for queue in orders.watch(queue_key("eu-")):
                    if queue is not None and len(queue.value) > number:
                        break
        await asyncio.wait_for(asyncio.gather(*waiters), 60)
    assert tokens[0] < tokens[1] < tokens[2]


def test_a_user_can_do_exactly_what_the_access_rules_allow(guarded: RealCluster) -> None:
    """S4-S6: the rules apply equally to certificate and token authentication."""
    with kvclient.sync.connect(guarded.addresses, **credentials_for(guarded.config, "admin")) as kv:
        kv.store("users").put("ada", 1, consistency="strong")
    for how in (credentials_for(guarded.config, "shop"), {"ca": str(guarded.config.ca), "token": TOKEN}):
        with kvclient.sync.connect(guarded.addresses, **how) as kv:
            orders, users = kv.store("orders"), kv.store("users")
            for consistency in ("strong", "eventual"):
                orders.put("eu-1", 1, consistency=consistency)
                with pytest.raises(kvclient.AccessDenied, match='user "shop" may not write "us-1" of store "orders"'):
                    orders.put("us-1", 1, consistency=consistency)
                assert users.get("ada", consistency=consistency).value == 1
                with pytest.raises(kvclient.AccessDenied):
                    users.delete("ada", consistency=consistency)
            assert [item.key for item in orders.scan(prefix="eu-")] == ["eu-1"]
            with pytest.raises(kvclient.AccessDenied, match='may not read all of store "orders"'):
                list(orders.scan())
            with orders.lock("eu-lock", ttl=5):  # no rule covers the key of the fencing token counter
                pass
            with pytest.raises(kvclient.AccessDenied):
                kv.get("eu-1")
            with pytest.raises(kvclient.AccessDenied):
                orders.explain("us-1")


@pytest.mark.parametrize(
    ("how", "why"),
    [
        (lambda config: {}, "requires TLS"),
        (lambda config: {"ca": str(config.ca)}, "requires authentication"),
        (lambda config: {"ca": str(config.ca), "token": "wrong"}, "this token"),
        (lambda config: {**credentials_for(config, "admin"), "token": TOKEN}, "do not belong to the same user"),
    ],
)
def test_a_client_without_valid_credentials_gets_a_helpful_error(
    guarded: RealCluster, how: Callable[[Config], dict[str, str]], why: str
) -> None:
    with pytest.raises(kvclient.NotConnected, match=why):
        kvclient.sync.connect(guarded.addresses, connect_timeout=20, **how(guarded.config))


def test_a_client_sends_its_token_only_to_a_node(guarded: RealCluster) -> None:
    """S5: a user certificate from the same CA must not be accepted as a node's."""
    context = make_context(ssl.PROTOCOL_TLS_SERVER, *pair(guarded.config, "shop"))
    received: list[bytes] = []

    async def main() -> None:
        async def listen(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            received.append(await reader.read())

        async with await asyncio.start_server(listen, "127.0.0.1", 0, ssl=context) as server:
            port = server.sockets[0].getsockname()[1]
            with pytest.raises(kvclient.NotConnected):
                await kvclient.connect(f"127.0.0.1:{port}", ca=str(guarded.config.ca), token=TOKEN).once()

    asyncio.run(main())
    assert not any(received)


def test_tokens_and_values_do_not_leak_into_logs_status_or_process_lists(guarded: RealCluster) -> None:
    with kvclient.sync.connect(guarded.addresses, ca=str(guarded.config.ca), token=TOKEN) as kv:
        kv.store("orders").put("eu-1", "a marked value")
        result = guarded.kvnode("status", "--json").stdout
    processes = subprocess.run(["ps", "axeww"], capture_output=True, text=True, check=False).stdout
    written = [path.read_text("utf-8", "replace") for path in (guarded.directory / "logs").iterdir()]
    written.append((guarded.directory / "cluster.toml").read_text())
    assert hash_token(TOKEN) in written[-1], "the search must cover the cluster file"
    for text in (result, processes, *written):
        assert TOKEN not in text
        assert "a marked value" not in text


def audit_entries(cluster: RealCluster, event: str = "") -> list[dict[str, Any]]:
    """Return the audit log entries of all nodes, optionally filtered by event."""
    lines = [line for log in cluster.directory.glob("logs/n*.log") for line in log.read_text().splitlines()]
    notes = [json.loads(line) for line in lines if line.startswith('{"time"')]
    return [note for note in notes if event in ("", note["event"])]


def extra_connections(cluster: RealCluster) -> int:
    """Return how many extra connections the nodes have admitted, which they do only after authentication."""
    return sum(node["slots"]["extra"] for node in json.loads(cluster.kvnode("status", "--json").stdout)["nodes"])


def open_sockets() -> set[tuple[Any, Any]]:
    connections = psutil.Process().net_connections("tcp")
    return {(each.laddr, each.raddr) for each in connections if each.status == psutil.CONN_ESTABLISHED}


def test_direct_connections_are_authenticated(guarded: RealCluster) -> None:
    with kvclient.sync.connect(guarded.addresses, **credentials_for(guarded.config, "admin")) as kv:

        def call() -> None:
            for value in range(10):
                assert kv.put("over-tls", value, consistency="strong") == kv.get("over-tls", consistency="strong")

        until_s = time.monotonic() + 60
        call()
        while not extra_connections(guarded):
            assert time.monotonic() < until_s, "no direct connection was admitted"
            call()
        call()
        before = open_sockets()
        call()
        assert before <= open_sockets(), "a call broke its connection"


def test_connections_for_large_values_are_authenticated(guarded: RealCluster) -> None:
    with kvclient.sync.connect(guarded.addresses, **credentials_for(guarded.config, "admin")) as kv:
        assert kv.put("over-tls", bytes(1 << 20), consistency="strong") == kv.get("over-tls", consistency="strong")


async def test_the_audit_log_records_admissions_and_denials(guarded: RealCluster) -> None:
    """S12"""
    how = {"ca": str(guarded.config.ca), "token": TOKEN}
    async with kvclient.connect(guarded.addresses, **how) as kv:
        with pytest.raises(kvclient.AccessDenied):
            await kv.get("secret")
    await until(lambda: any(note["user"] == "shop" for note in audit_entries(guarded, "denied")))
    notes = audit_entries(guarded)
    assert {(note["event"], note["user"]) for note in notes if note.get("user") == "shop"} >= {("admitted", "shop")}
    assert any(note["event"] == "denied" and note["address"] == "127.0.0.1" for note in notes)


def test_a_node_audits_its_start_before_it_announces_that_it_serves(tmp_path: Path) -> None:
    """S12. A single node waits for no peer, so it serves as soon as it listens."""
    with run_cluster(tmp_path / "cluster", nodes=1, users=USERS) as cluster:
        before, announcement, _ = (cluster.directory / "logs/n1.log").read_text().partition("kvnode n1 serves on")
    assert announcement
    assert '"event": "started", "clients": "users"' in before


# -- changes without a restart (S7)


def reload(cluster: RealCluster, config: Config) -> None:
    file = cluster.directory.parent / "edited.toml"
    file.write_text(config.to_toml())
    done = cluster.kvnode("reload", "--config", str(file))
    assert not done.returncode, done.stderr


async def until(is_true: Callable[[], Any]) -> None:
    async with asyncio.timeout(120):
        while not is_true():
            await asyncio.sleep(0.05)


async def test_a_removed_user_is_disconnected_on_reload(tmp_path: Path) -> None:
    with run_cluster(tmp_path / "cluster", users=USERS) as cluster:
        kv = await kvclient.connect(cluster.addresses, ca=str(cluster.config.ca), token=TOKEN)
        await until(lambda: len(kv._pool.links) == 3)
        await asyncio.to_thread(reload, cluster, replace(cluster.config, users={"admin": USERS["admin"]}))
        await until(lambda: not kv._pool.links)
        with pytest.raises(kvclient.KvError):
            await kv.store("orders").put("eu-1", 1, timeout=1)
        await kv.close()


async def test_a_waiting_watch_learns_nothing_after_its_rule_is_removed(tmp_path: Path) -> None:
    with run_cluster(tmp_path / "cluster", nodes=1, users=USERS) as cluster:
        async with await kvclient.connect(cluster.addresses, **credentials_for(cluster.config, "admin")) as admin:
            shop = await kvclient.connect(cluster.addresses, ca=str(cluster.config.ca), token=TOKEN)
            link, deadline_s = shop._pool.links["n1"], asyncio.get_running_loop().time() + 60
            name, epoch = b"users\0ada", shop._pool.table.epoch
            subscribed = await link.send_request(m.WatchPrefix(0, name, epoch, 0, 60_000), deadline_s)
            polls = m.Watch(0, name, b"", 60_000), m.WatchPrefix(0, name, epoch, subscribed.subscription, 60_000)
            replies = [link.send_request(poll, deadline_s) for poll in polls]
            await shop.status()  # the node reads the requests of a connection in order, so both polls now wait

            users = USERS | {"shop": replace(USERS["shop"], may=())}
            await asyncio.to_thread(reload, cluster, replace(cluster.config, users=users))
            await until(lambda: audit_entries(cluster, "reloaded"))
            await admin.store("users").put("ada", "secret")
            assert [getattr(reply, "code", reply) for reply in await asyncio.gather(*replies)] == [codes.DENIED] * 2
            await shop.close()


async def test_a_reload_applies_valid_changes_and_never_disables_authentication(tmp_path: Path) -> None:
    with run_cluster(tmp_path / "cluster", nodes=1, users=USERS) as cluster:
        config, log = cluster.config, cluster.directory / "logs/n1.log"
        assert [note["clients"] for note in audit_entries(cluster, "started")] == ["users"]
        kv = await kvclient.connect(cluster.addresses, ca=str(config.ca), token=TOKEN)
        pid = json.loads(cluster.kvnode("status", "--json").stdout)["nodes"][0]["pid"]

        opened = replace(config, users={}, security=replace(config.security, clients="open"))
        (cluster.directory / "cluster.toml").write_text(opened.to_toml())
        assert "cannot be applied by a reload" in cluster.kvnode("reload", "n1").stderr
        os.kill(pid, signal.SIGHUP)
        await until(lambda: "cannot be applied by a reload" in log.read_text())
        with pytest.raises(kvclient.AccessDenied):
            await kv.get("secret")

        config.pair("n1")[0].write_text("broken")
        reload(cluster, replace(config, users={"admin": USERS["admin"]}))
        await until(lambda: not kv._pool.links and audit_entries(cluster, "reloaded"))
        assert [note["what"] for note in audit_entries(cluster, "reloaded")] == [["users"]]
        await kv.close()


async def test_a_hello_delayed_until_its_ca_is_retired_is_rejected(tmp_path: Path) -> None:
    with run_cluster(tmp_path / "cluster", nodes=1, users=USERS, handshake_timeout_s=60.0) as cluster:
        config = cluster.config
        old = make_context(ssl.PROTOCOL_TLS_CLIENT, *pair(config, "admin"))
        old.verify_mode = ssl.CERT_NONE
        waiting = Raw(cluster.addresses[0], old)
        certificates.create_ca(config)
        certificates.make(config)
        certificates.remove_old_cas(config)
        reload(cluster, config)
        await until(lambda: audit_entries(cluster, "reloaded"))

        assert not Raw(cluster.addresses[0], old).receive()
        await until(lambda: audit_entries(cluster, "refused"))
        assert audit_entries(cluster, "refused")[0]["address"] == "127.0.0.1", "S12: failed handshakes are audited too"
        waiting.send(m.Hello({"protocol": PROTOCOL_VERSION, "version": VERSION, "role": "client", "cluster": ""}))
        assert [message.code for message in waiting.receive()] == [codes.DENIED]


def test_a_down_node_does_not_hide_another_nodes_rejection(
    guarded: RealCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    addresses = [("127.0.0.1", guarded.config.nodes[0].port), ("127.0.0.1", 1)]
    leave = m.ChangeMembership(1, "leave", "n2", "", 0, b"")
    monkeypatch.setenv("KVNODE_CA", str(guarded.config.ca))
    monkeypatch.setenv("KVNODE_TOKEN", TOKEN)
    with pytest.raises(kvclient.AccessDenied, match='do = "admin"'):
        asyncio.run(probe.change(addresses, "", leave))
    monkeypatch.setenv("KVNODE_TOKEN", "wrong")
    with pytest.raises(probe.ProbeError, match="this token"):
        asyncio.run(probe.change(addresses, "", leave))


async def test_certificate_and_ca_rotation_under_load_causes_no_errors(tmp_path: Path) -> None:
    with run_cluster(tmp_path / "cluster", users=USERS) as cluster:
        config, done, stop = cluster.config, [0, 0], asyncio.Event()

        async def write(kv: kvclient.Kv, at: int, consistency: Any) -> None:
            while not stop.is_set():
                await kv.put(f"k{at}", done[at], consistency=consistency, timeout=60)
                done[at] += 1

        async def go_on() -> None:
            """Wait until both writers have made enough writes to use every current connection."""
            before = list(done)
            await until(lambda: all(now > earlier + 20 for now, earlier in zip(done, before, strict=True)))

        async with (
            kvclient.connect(cluster.addresses, **credentials_for(config, "admin")) as kv,
            asyncio.TaskGroup() as group,
        ):
            group.create_task(write(kv, 0, "strong"))
            group.create_task(write(kv, 1, "eventual"))
            for step in (("--new-ca",), (), ("--end-old-ca",)):
                await go_on()
                before = config.ca.read_bytes(), config.pair("n1")[0].read_bytes()
                result = await asyncio.to_thread(cluster.kvnode, "certs", *step)
                assert not result.returncode, result.stderr
                assert before != (config.ca.read_bytes(), config.pair("n1")[0].read_bytes())
                await asyncio.to_thread(reload, cluster, config)
            await go_on()
            config.pair("n1")[0].write_text("broken")
            await asyncio.to_thread(reload, cluster, config)
            log = cluster.directory / "logs/n1.log"
            await until(lambda: "reload failed, keeping the previous settings" in log.read_text())
            await go_on()
            stop.set()


def test_a_local_cluster_creates_its_certificates_silently(
    tmp_path: Path, command: Callable[..., subprocess.CompletedProcess[str]]
) -> None:
    """S3"""
    config = configuration.local(1, tmp_path / "data")
    with run_cluster(tmp_path / "data", nodes=1) as cluster:
        assert cluster.config.ca == config.ca
        assert config.ca.with_suffix(".key").stat().st_mode & 0o777 == 0o600
        assert "certs" not in (cluster.directory / "logs/n1.log").read_text()


def test_a_backup_requires_an_admin_user(guarded: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KVNODE_TOKEN", TOKEN)
    done = guarded.kvnode("backup", str(tmp_path / "backup.gz"))
    assert (done.returncode, list(tmp_path.iterdir())) == (4, [])
    assert 'it requires a rule with do = "admin"' in done.stderr


LEFT_OPEN = """
import asyncio, atexit, os, uvloop, kvclient
kv = kvclient.connect({addresses!r}, **{credentials!r}, lazy=True, timeout=30, connect_timeout=30)
for loop in asyncio.new_event_loop(), uvloop.new_event_loop():
    loop.set_debug(False)  # it would report slow callbacks
    loop.run_until_complete(kv.get("absent"))
    loop.call_soon(os._exit, 3)
    loop.close()
loop = asyncio.new_event_loop()
loop.set_debug(False)
atexit.register(loop.close)
loop.run_until_complete((lock := kv.lock("left-open", ttl=600)).acquire())
"""


def test_a_client_with_tls_that_is_left_open_ends_quietly_and_keeps_its_lock(guarded: RealCluster) -> None:
    """R228"""
    credentials = credentials_for(guarded.config, "admin")
    program = LEFT_OPEN.format(addresses=guarded.addresses, credentials=credentials)
    ended = subprocess.run([sys.executable, "-X", "dev", "-c", program], capture_output=True, text=True, timeout=120)
    assert (ended.returncode, ended.stderr) == (0, "")
    with kvclient.sync.connect(guarded.addresses, **credentials, timeout=30) as kv:
        assert kv.get("left-open", consistency="strong").value["token"] > 0
