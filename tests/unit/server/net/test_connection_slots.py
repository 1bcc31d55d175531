"""R128 and S11: who is admitted at the connection limits, and which connection makes room."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from unit.server.net.harness import CLIENT_HELLO, NODE_HELLO, ListenerFixture, open_listener, run_until

from kvnode.config.tables import SPARE_CONNECTIONS, FileLimit
from kvnode.core.acl import ADMIN, READ, make_user
from kvnode.server.messages import Goodbye, Hello, Ping, Pong, Status
from kvnode.server.net import connection_slots
from kvnode.server.net.connection_slots import SILENT_S

EXTRA = {**CLIENT_HELLO, "purpose": "extra"}
OPERATOR = {**CLIENT_HELLO, "purpose": "operator"}
SHOP, OTHER = (make_user(name, [(READ, "default", "")]) for name in ("shop", "other"))


async def rejection(server: ListenerFixture, hello: dict[str, Any] = CLIENT_HELLO) -> str:
    remote = await server.remote()
    await remote.send(Hello(hello))
    reply = await remote.receive()
    assert type(reply) is Goodbye
    assert reply.code == "overloaded"
    return reply.reason


def codes(server: ListenerFixture) -> list[str]:
    """Return the code with which each link that sent a HELLO has ended, or "" if it is open."""
    return [link.code for link in server.handler.links]


async def test_client_beyond_the_limit_gets_the_settings_name_but_nodes_are_admitted() -> None:
    async with open_listener(connections_max=8) as server:
        clients = [await server.client() for _ in range(8)]
        assert await rejection(server) == (
            "this node is at its limit of 8 clients; close unused clients, or raise connections_max = 8 in [limits]"
        )
        await server.client(NODE_HELLO)
        clients[0].hang_up()
        await server.handler.until(lambda: bool(server.handler.lost))
        await server.client()


async def test_rejection_names_the_file_limit_if_that_is_the_cause() -> None:
    async with open_listener(connections_max=8, file_limit=FileLimit(128, 21_640, 20_000)) as server:
        for _ in range(8):
            await server.client()
        assert "connections_max = 20000 needs 21640 open files, but the node may open only 128" in await rejection(
            server
        )
        assert server.listener.slots.stats()["files_needed"] == 21_640


async def test_idle_clients_that_ping_are_never_evicted() -> None:
    async with open_listener(connections_max=8) as server:
        clients = [await server.client() for _ in range(8)]
        for _ in range(3):
            server.timers.advance(SILENT_S / 2)
            await rejection(server)
            for client in clients:
                await client.send(Ping(1))
                assert type(await client.receive()) is Pong
        assert codes(server)[:8] == [""] * 8


async def test_each_new_client_replaces_another_silent_one_that_has_no_request() -> None:
    async with open_listener(connections_max=8) as server:
        clients = [await server.client() for _ in range(8)]
        server.handler.links[0].requests = 1
        server.timers.advance(SILENT_S + 2)
        await clients[1].send(Status(1))
        await server.handler.until(lambda: bool(server.handler.batches))
        await asyncio.gather(*(server.client() for _ in range(6)))
        await rejection(server)
        assert codes(server)[:8] == ["", "", *["idle"] * 6]
        assert (server.listener.connections, server.listener.turned_away) == (8, 7)


async def test_extra_connections_are_given_up_before_a_first_one_is_rejected() -> None:
    async with open_listener(connections_max=8) as server:
        for hello in [EXTRA] * 3 + [CLIENT_HELLO] * 5:
            await server.client(hello)
        await rejection(server, EXTRA)
        server.handler.links[0].requests = 1
        for _ in range(3):
            await server.client()
        await rejection(server)
        assert codes(server)[:3] == ["", "idle", "idle"], "a request in flight is not interrupted"
        server.handler.links[0].requests = 0
        server.timers.advance(1.0)
        assert codes(server)[0] == "idle"
        assert server.listener.slots.stats().items() >= {"clients": 8, "extra": 0}.items()


async def test_busy_extra_connections_exceed_the_limit_only_by_the_spare_slots(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection_slots, "SPARE_CONNECTIONS", 2)
    async with open_listener(connections_max=8) as server:
        for hello in [EXTRA] * 3 + [CLIENT_HELLO] * 8:
            await server.client(hello)
            server.handler.links[-1].requests = 1
        assert codes(server) == ["overloaded", *[""] * 10], "`idle` would claim that the request was not applied"


async def test_one_user_gets_half_of_the_slots_and_gives_up_its_own_extra_connections() -> None:
    async with open_listener(connections_max=8) as server:
        for user, hello in [(OTHER, EXTRA), (SHOP, EXTRA), *[(SHOP, CLIENT_HELLO)] * 4]:
            server.handler.user = user
            await server.client(hello)
        assert codes(server) == ["", "idle", "", "", "", ""]
        assert "limit of 4 clients of one user; close unused clients, or raise connections_max" in await rejection(
            server
        )
        server.handler.user = make_user("shop", [])  # its permissions were reloaded
        await rejection(server)
        server.handler.user = OTHER
        await server.client()
        assert server.listener.slots.stats().items() >= {"user_clients": 4, "user_clients_max": 4}.items()


@pytest.mark.sampled(1)
async def test_a_bounded_number_of_operators_is_admitted_beyond_the_limit() -> None:
    async with open_listener(connections_max=8) as server:
        for _ in range(8):
            await server.client()
        server.handler.user = SHOP
        await rejection(server, OPERATOR)
        server.handler.user = make_user("admin", [(ADMIN, "", "")])
        operators = [await server.client(OPERATOR) for _ in range(SPARE_CONNECTIONS)]
        await rejection(server, OPERATOR)
        operators[0].hang_up()
        await run_until(lambda: bool(server.handler.lost))
        await server.client(OPERATOR)
