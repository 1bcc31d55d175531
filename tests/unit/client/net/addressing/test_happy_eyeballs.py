"""A silent IP address delays the connection to a host's next address only briefly."""

import asyncio
import socket
import sys

import pytest
import uvloop

from kvclient.net.addressing import happy_eyeballs


@pytest.mark.skipif(sys.platform != "linux", reason="needs 127.0.0.2, and a full backlog that drops packets")
@pytest.mark.parametrize("run", [asyncio.run, uvloop.run])
def test_the_next_address_is_tried_while_the_first_drops_packets(run, monkeypatch):
    monkeypatch.setattr(happy_eyeballs, "STAGGER_S", 0.01)

    async def main(port):
        async with asyncio.timeout(30):
            _, writer = await happy_eyeballs.connect_to_any(["127.0.0.2", "127.0.0.1"], port, asyncio.open_connection)
        assert writer.get_extra_info("peername") == ("127.0.0.1", port)
        assert writer.get_extra_info("socket").getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
        writer.close()
        await writer.wait_closed()

    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        with socket.create_server(("127.0.0.2", port), backlog=0), socket.create_connection(("127.0.0.2", port)):
            run(main(port))


async def test_a_connection_that_a_cancelled_caller_cannot_take_is_closed():
    async def connect(address):
        caller.cancel()
        return address

    closed = []
    caller = asyncio.create_task(happy_eyeballs.race(["first", "second"], connect, closed.append))
    await asyncio.wait([caller])
    assert caller.cancelled()
    assert closed == ["first"]
