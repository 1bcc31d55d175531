"""The gateway's HTTP server: uvicorn, with the limits of `connection_limits`."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterator

import uvicorn
from starlette.types import ASGIApp

from kvnode.dapr.admission import Admission
from kvnode.dapr.http.connection_limits import ConnectionLimiter
from kvnode.dapr.listen import BACKLOG, listen
from kvnode.dapr.settings import GatewaySettings
from kvnode.dapr.tls import ServerCertificate

DRAIN_TIMEOUT_S = 10
"""Seconds that in-flight requests have to finish at shutdown.

This is enough because a request to the cluster takes at most 5 seconds.
"""


class Server(uvicorn.Server):
    """A uvicorn server that installs no signal handlers, because the gateway handles the signals."""

    @contextlib.contextmanager
    def capture_signals(self) -> Iterator[None]:
        """Leave the signal handlers unchanged."""
        yield


@contextlib.asynccontextmanager
async def serving_http(
    api: ASGIApp,
    settings: GatewaySettings,
    admission: Admission,
    certificate: ServerCertificate | None,
    stopped: asyncio.Event,
) -> AsyncIterator[tuple[uvicorn.Server, str]]:
    """A context manager that runs the HTTP server, and yields a tuple of the server and its address.

    On exit, it waits for in-flight requests. If the server fails, `stopped` is set, and the server's exception is
    raised on exit.
    """
    limiter = ConnectionLimiter(admission, certificate)
    sockets = listen(settings.host, settings.http_port, "http_port")
    server = Server(configure(api, limiter))
    serving = asyncio.get_running_loop().create_task(server.serve(sockets), name="http")
    serving.add_done_callback(lambda _: stopped.set())
    host, port = sockets[0].getsockname()[:2]
    with limiter:
        try:
            yield server, f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        finally:
            server.should_exit = True
            await serving


def configure(api: ASGIApp, limiter: ConnectionLimiter) -> uvicorn.Config:
    """Return the configuration with which uvicorn serves `api` within the limits of `limiter`."""
    return uvicorn.Config(
        api,
        http=limiter.protocol,  # type: ignore[arg-type]  # uvicorn accepts any protocol factory.
        ws="none",
        loop="none",
        lifespan="off",
        interface="asgi3",
        proxy_headers=False,
        server_header=False,
        access_log=False,
        log_config=None,
        backlog=BACKLOG,
        timeout_keep_alive=round(limiter.bounds.keep_alive_s),
        timeout_graceful_shutdown=DRAIN_TIMEOUT_S,
    )
