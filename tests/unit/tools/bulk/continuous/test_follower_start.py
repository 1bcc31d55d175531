"""A follower stops at its start if waiting cannot help, but one that has connected waits out the same failure."""

from __future__ import annotations

import asyncio
import logging
import socket
import ssl
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from unit.client.net.connections.test_connection import fake_server, get_port
from unit.name_server import name_server
from unit.tools.bulk.backup.test_backup import running

import kvclient
from kvclient import ConfigError
from kvclient.net.addressing.addresses import parse_seeds
from kvclient.net.addressing.credentials import Credentials
from kvclient.net.addressing.tls import make_context
from kvclient.net.connections.dial import dial
from kvnode.config import Config, local
from kvnode.local.plan import free_ports
from kvnode.server.security import certificates
from kvnode.tools.bulk.continuous import writer
from kvnode.tools.bulk.continuous.follower import Connect, Follower, Job
from kvnode.tools.bulk.continuous.increments import Increments

cluster = pytest.fixture(running, name="cluster")


class Waiting(Exception):
    """The follower has said that it waits, and tries again."""


@pytest.fixture(autouse=True)
def raise_instead_of_waiting(monkeypatch: pytest.MonkeyPatch) -> None:
    def warning(text: str, *arguments: object) -> None:
        raise Waiting(text % arguments)

    monkeypatch.setattr(logging.getLogger("kvnode.follower"), "warning", warning)


def secured(folder: Path) -> Config:
    """Return a cluster with a CA of its own."""
    config = local(1)
    config = replace(config, security=replace(config.security, certs=str(folder)))
    certificates.make(config)
    return config


@asynccontextmanager
async def addresses_of(kinds: Sequence[str], config: Config) -> AsyncIterator[list[str]]:
    """Yield an address for each kind of peer. A "node" has the certificate of one, and says nothing."""
    context = make_context(ssl.PROTOCOL_TLS_SERVER, str(config.ca), *map(str, config.pair("n1")))
    async with AsyncExitStack() as stack:
        node = await asyncio.start_server(lambda _, stream: stream.close(), "127.0.0.1", free_ports(1)[0], ssl=context)
        web = await fake_server(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        stack.callback(node.close)
        stack.callback(web.close)
        stack.enter_context(name_server())
        ports = {"node": get_port(node), "web": get_port(web), "down": free_ports(1)[0]}
        yield [f"127.0.0.1:{ports[kind]}" if kind in ports else f"{kind}.test:7401" for kind in kinds]


async def follow(path: Path, connect: Connect) -> None:
    with writer.opened(path) as file:
        await Follower(file, Job(1), Increments(file, 1.0)).run(connect)


@pytest.mark.parametrize(
    ("kinds", "has_other_ca", "error", "message"),
    [
        (["node"], True, ConfigError, "failed verification.*KVNODE_CA"),
        (["down", "node"], True, ConfigError, "failed verification.*KVNODE_CA"),
        (["web"], True, ConfigError, "does not use TLS"),
        (["web"], False, ConfigError, "an HTTP server.*correct the addresses"),
        (["typo", "web"], False, ConfigError, "does not resolve.*correct the addresses"),
        (["typo"], False, ConfigError, "does not resolve.*correct the addresses"),
        (["down"], True, Waiting, "connection refused"),
        (["typo", "web", "down"], False, Waiting, "connection refused"),
    ],
)
async def test_it_stops_at_its_start_unless_waiting_may_help(
    tmp_path: Path, kinds: list[str], has_other_ca: bool, error: type[Exception], message: str
) -> None:
    options = {"ca": str(secured(tmp_path / "other").ca)} if has_other_ca else {}
    async with addresses_of(kinds, secured(tmp_path / "own")) as addresses:
        with pytest.raises(error, match=message):
            await follow(tmp_path / "shop.db", lambda _: kvclient.connect(addresses, **options).once())


async def test_a_program_waits_for_a_certificate_that_is_being_replaced(tmp_path: Path) -> None:
    """Unlike the follower, `connect` tries again until its timeout if the failure is retryable."""
    own, other = secured(tmp_path / "own"), secured(tmp_path / "other")
    async with addresses_of(["node"], own) as addresses:
        with pytest.raises(kvclient.NotConnected, match="failed verification") as caught:
            await dial(parse_seeds(addresses).addresses[0], "", Credentials(ca=str(other.ca)), 5.0, lambda: None)
    assert caught.value.retryable


async def test_it_waits_at_its_start_for_name_servers_that_are_down(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def getaddrinfo(*_: Any, **__: Any) -> None:
        raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    with pytest.raises(Waiting, match="Temporary failure"):
        await follow(tmp_path / "shop.db", lambda _: kvclient.connect("node.test:7401").once())


@pytest.mark.parametrize("kind", ["node", "web", "typo"])
async def test_it_waits_once_it_has_connected(
    tmp_path: Path, cluster: Any, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    async def lose_the_nodes(*_: Any) -> None:
        pass

    monkeypatch.setattr(Follower, "_follow", lose_the_nodes)
    ca = str(secured(tmp_path / "other").ca)
    async with addresses_of([kind], secured(tmp_path / "own")) as addresses:
        attempts = [kvclient.connect(addresses, ca=ca), kvclient.connect(cluster.nodes[0].address)]
        with pytest.raises(Waiting):
            await follow(tmp_path / "shop.db", lambda _: attempts.pop().once())
