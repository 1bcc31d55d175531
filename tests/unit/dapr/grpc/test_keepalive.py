"""The gRPC server's HTTP/2 pings, as a client sees them on the wire."""

from __future__ import annotations

import asyncio

import pytest

from kvnode.dapr.grpc import server
from kvnode.dapr.settings import Bounds

SETTINGS, PING, GOAWAY, ACK = 4, 6, 7, 1


def frame(kind: int, flags: int = 0, payload: bytes = b"") -> bytes:
    return len(payload).to_bytes(3) + bytes([kind, flags]) + bytes(4) + payload


async def test_the_server_keeps_pinging_a_quiet_client_and_accepts_its_pings(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "KEEPALIVE_MS", 50)
    monkeypatch.setattr(server, "CLIENT_PING_MS_MIN", 1)
    served = server.make_server([], Bounds())
    port = served.add_insecure_port("127.0.0.1:0")
    await served.start()
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    try:
        writer.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(SETTINGS))
        pings = 0
        while pings < 6:  # by default, the client's fourth ping ends the connection
            head = await asyncio.wait_for(reader.readexactly(9), 60)
            kind, flags, payload = head[3], head[4], await reader.readexactly(int.from_bytes(head[:3]))
            assert kind != GOAWAY, payload
            if (kind, flags) == (SETTINGS, 0):
                writer.write(frame(SETTINGS, ACK))
            elif (kind, flags) == (PING, 0):
                pings += 1
                await asyncio.sleep(0.005)
                writer.write(frame(PING, 0, bytes(8)) + frame(PING, ACK, payload))
    finally:
        writer.close()
        await served.stop(None)
