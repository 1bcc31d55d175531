"""A closed connection discards the client's input for a limited time, and only a limited number of them do."""

from __future__ import annotations

import asyncio
import socket
from contextlib import ExitStack, closing

import pytest
import uvloop

from kvnode.dapr.http import lingering
from kvnode.dapr.http.lingering import LINGERING_MAX, LingeringSockets

pytestmark = pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])


@pytest.fixture(autouse=True)
def _no_timeout(monkeypatch):
    monkeypatch.setattr(lingering, "LINGER_S", 3600.0)


@pytest.fixture
def stack():
    with ExitStack() as opened:
        yield opened


async def closed_by_server(sockets, stack):
    """Return the client's end of a connection whose transport has sent a response and closed."""
    lost = asyncio.Event()

    class Closing(asyncio.Protocol):
        def connection_made(self, transport):
            self.transport = transport
            transport.write(b"bye")
            transport.close()

        def connection_lost(self, exc):
            sockets.add(self.transport)
            lost.set()

    client, server = socket.socketpair()
    stack.enter_context(client).settimeout(30)
    await asyncio.get_running_loop().connect_accepted_socket(Closing, server)
    await lost.wait()
    assert (client.recv(9), client.recv(9)) == (b"bye", b"")
    return client


def accepts_input(client):
    try:
        client.send(b"x")
    except ConnectionError:
        return False
    return True


def test_only_the_newest_sockets_linger(run, stack):
    async def check():
        with closing(LingeringSockets()) as sockets:
            clients = [await closed_by_server(sockets, stack) for _ in range(LINGERING_MAX + 2)]
            assert [accepts_input(client) for client in clients] == [False] * 2 + [True] * LINGERING_MAX
        assert not any(map(accepts_input, [*clients, await closed_by_server(sockets, stack)]))

    run(check())


def test_a_socket_that_its_client_has_closed_frees_its_place(run, stack):
    async def check():
        with closing(LingeringSockets()) as sockets:
            first = await closed_by_server(sockets, stack)
            for _ in range(2 * LINGERING_MAX):
                (await closed_by_server(sockets, stack)).close()
            assert accepts_input(first)

    run(check())


def test_a_client_that_never_stops_sending_is_disconnected(run, stack, monkeypatch):
    monkeypatch.setattr(lingering, "LINGER_S", 0.05)

    async def check():
        with closing(LingeringSockets()) as sockets:
            client = await closed_by_server(sockets, stack)
            async with asyncio.timeout(30):
                while accepts_input(client):
                    await asyncio.sleep(0.01)

    run(check())
