"""A client sends no request to another account's server on a port of its own local cluster (S19)."""

from __future__ import annotations

import errno
import os
import select
import socket
import struct
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from support.accounts import OTHER_UID, UNPRIVILEGED_UID, needs_ipv6
from support.scripted_cluster import set_hedging
from support.skips import needs_root

import kvclient
import kvclient.sync
from kvclient.net.addressing import own_ports, socket_owners
from kvclient.net.addressing.addresses import Address
from kvclient.net.addressing.credentials import ANONYMOUS
from kvclient.net.connections.dial import dial
from kvnode.server import messages as m
from kvnode.tools.admin import probe

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")

Ends = tuple[socket.socket, socket.socket]


@pytest.fixture
def data_dir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The directory of a local cluster, in a home directory of the test's own."""
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / "data").mkdir()
    return tmp_path / "data"


@pytest.fixture
def ends(data_dir: Path, request: pytest.FixtureRequest) -> Iterator[Ends]:
    """The client's and the server's socket of a connection to a recorded port."""
    host = getattr(request, "param", "127.0.0.1")
    with socket.create_server((host, 0), family=socket.AF_INET6 if ":" in host else socket.AF_INET) as listener:
        port = listener.getsockname()[1]
        own_ports.record([port], data_dir)
        with socket.create_connection((host, port)) as client, listener.accept()[0] as server:
            yield client, server


def refusal(client: socket.socket) -> str:
    return own_ports.why_untrusted(client, client.getpeername()[1])


def pretend_owner(monkeypatch: pytest.MonkeyPatch, owner: int | None) -> None:
    for lookup in ("ask_kernel", "read_tables"):
        monkeypatch.setattr(socket_owners, lookup, lambda *_: owner)


@needs_root
@pytest.mark.parametrize("ends", ["127.0.0.1", pytest.param("::1", marks=needs_ipv6)], indirect=True)
def test_a_server_must_belong_to_the_owner_of_the_cluster(ends: Ends, data_dir: Path) -> None:
    client, server = ends
    assert not refusal(client)
    os.fchown(server.fileno(), UNPRIVILEGED_UID, -1)
    assert f"(user id {UNPRIVILEGED_UID}) listens on the port of your local cluster in {data_dir};" in refusal(client)
    os.chown(data_dir, UNPRIVILEGED_UID, -1)  # as if sudo had kept the home directory of the cluster's owner
    assert not refusal(client)


@pytest.mark.parametrize("owner", [0, 1000, None], ids=["Docker's proxy", "an own tunnel", "a firewall rule or WSL"])
def test_a_forwarder_is_accepted(ends: Ends, monkeypatch: pytest.MonkeyPatch, owner: int | None) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    pretend_owner(monkeypatch, owner)
    assert not refusal(ends[0])


def test_without_netlink_the_tables_name_the_owner(ends: Ends, monkeypatch: pytest.MonkeyPatch) -> None:
    def forbidden(*_: object) -> int:
        raise OSError(errno.EAFNOSUPPORT, "no netlink")

    pretend_owner(monkeypatch, OTHER_UID)
    monkeypatch.setattr(socket_owners, "ask_kernel", forbidden)
    assert f"user id {OTHER_UID}" in refusal(ends[0])


@pytest.mark.parametrize("how", ["closed", "reset", "closed and forgotten"])
def test_a_server_that_has_ended_the_connection_is_refused(
    ends: Ends, monkeypatch: pytest.MonkeyPatch, how: str
) -> None:
    client, server = ends
    port = server.getsockname()[1]
    if how == "reset":
        server.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    elif how == "closed and forgotten":
        pretend_owner(monkeypatch, None)
    server.close()
    select.select([client], [], [], 30)
    assert "before its account was checked" in own_ports.why_untrusted(client, port)


def test_a_link_ends_with_its_cluster(ends: Ends, data_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pretend_owner(monkeypatch, OTHER_UID)
    data_dir.rmdir()
    assert not refusal(ends[0])
    own_ports.record([7401], data_dir.parent)
    assert os.listdir(Path.home() / ".local/state/kvnode/ports") == ["7401"]


def test_nothing_is_written_to_the_home_of_another_account(data_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: OTHER_UID)
    own_ports.record([7401], data_dir)
    assert os.listdir(Path.home()) == ["data"]


@pytest.mark.remedy("listens on the port of your local cluster")
async def test_clients_and_commands_refuse_another_account_until_the_link_is_deleted(
    cluster: Any, data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = cluster.nodes[0]
    own_ports.record([node.port], data_dir)
    pretend_owner(monkeypatch, OTHER_UID)
    with pytest.raises(probe.ProbeError, match=f"user id {OTHER_UID}"):
        await probe.request("127.0.0.1", node.port, "", m.Status(1), 30)
    with pytest.raises(kvclient.NotConnected, match=f"user id {OTHER_UID}") as refused:
        await dial(Address("127.0.0.1", node.port), "", ANONYMOUS, 30, lambda: None)
    assert refused.value.retryable  # the program must reconnect once its own cluster has started
    assert not node.requests

    os.unlink(str(refused.value).partition("or delete ")[2].removesuffix(" if you trust that account"))
    async with await kvclient.connect(node.address) as kv:
        assert node.name in kv._pool.links


def test_a_thread_of_the_sync_client_checks_its_own_connection(
    served: Any, data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = served.primary("k")
    with kvclient.sync.connect(node.address) as kv:
        set_hedging(kv, is_allowed=False)
        own_ports.record([node.port], data_dir)
        pretend_owner(monkeypatch, OTHER_UID)
        until_s = time.monotonic() + 60
        while len(node.hellos) < 2 or any(peer.is_extra for peer in node.peers.copy()):
            kv.get("k")
            assert not node.extra_requests
            assert time.monotonic() < until_s
