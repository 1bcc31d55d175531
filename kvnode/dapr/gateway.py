"""The gateway process: an HTTP server and a gRPC server that share one client of the cluster.

The process listens first and reports "not ready" while it connects to the cluster, which it retries indefinitely. It
then serves until SIGTERM, SIGINT or an allowed shutdown request. To stop, it reports "not ready" again, finishes the
in-flight requests and closes the client.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import logging
import signal
from collections.abc import Callable
from dataclasses import replace
from functools import partial

from kvnode.dapr import errors
from kvnode.dapr.admission import Admission
from kvnode.dapr.connect import connect_with_retry
from kvnode.dapr.grpc.service import Runtime, serving
from kvnode.dapr.http import openapi, pages, uvicorn_check
from kvnode.dapr.http.app import NO_ROUTE, Api
from kvnode.dapr.http.dashboard import Console, Dashboard
from kvnode.dapr.http.health import QuorumHealth
from kvnode.dapr.metadata import GatewayMetadata
from kvnode.dapr.served_stores import ServedStores
from kvnode.dapr.settings import GatewaySettings
from kvnode.dapr.state import States
from kvnode.dapr.tls import ServerCertificate
from kvnode.util import logs

_log = logging.getLogger("kvnode.dapr")


async def run(settings: GatewaySettings, console: Console | None = None) -> None:
    """Run the gateway until SIGTERM or SIGINT, then drain and stop. Prints one line once it is ready.

    Raises:
        AddressError: The gateway cannot listen on one of its addresses.
        ConfigError: The TLS certificate or the installed uvicorn cannot be used.
        kvclient.InvalidRequest: A store's settings are out of range.
    """
    stopped = asyncio.Event()
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stopped.set)
    loop.add_signal_handler(signal.SIGHUP, _log.info, "SIGHUP ignored: certificates are reloaded for each connection")

    def announce(http: str, grpc: str) -> None:
        gc.collect()
        gc.freeze()
        addresses = f"{'HTTPS' if settings.tls else 'HTTP'} on {http} and gRPC on {grpc}"
        logs.announce(logs.readiness_line("gateway", logs.SERVES, addresses))

    await serve(settings, stopped, announce, console)


async def serve(
    settings: GatewaySettings,
    stopped: asyncio.Event,
    announce: Callable[[str, str], None],
    console: Console | None = None,
) -> None:
    """Run the gateway until `stopped` is set, then finish the in-flight requests.

    The callback `announce` receives the HTTP and gRPC addresses once the gateway has connected to the cluster. The web
    dashboard is disabled if `console` is None.
    """

    def stop() -> None:
        if settings.ignore_shutdown:
            return
        if not settings.allow_shutdown:
            raise errors.no_shutdown()
        stopped.set()

    await uvicorn_check.verify()
    from kvnode.dapr.http.server import serving_http  # the import needs a uvicorn that has passed the check

    certificate = ServerCertificate(*settings.tls) if settings.tls else None
    served = ServedStores(settings.stores, settings.app_id)
    settings = replace(settings, stores=served)
    gateway_metadata = GatewayMetadata(settings)
    document = partial(openapi.document, served, has_token=bool(settings.token))
    admission = Admission(settings.bounds)
    dashboard = Dashboard(settings, console, admission) if console else None
    http_api = Api(settings, gateway_metadata, stop, pages.make_app(document, NO_ROUTE, dashboard), admission)
    grpc_api = Runtime(gateway_metadata, stop)
    async with (
        contextlib.AsyncExitStack() as cleanup,
        serving_http(http_api, settings, admission, certificate, stopped) as (http, http_address),
        serving(grpc_api, settings, admission, certificate) as grpc_address,
    ):
        kv = await connect_with_retry(settings.seeds, settings.cluster, stopped)
        if kv is not None:
            # Close the client after the servers have stopped, because in-flight requests need it.
            cleanup.push_async_callback(kv.close)
            served.follow(kv)
            states = States(kv, settings)
            http_api.begin(states, QuorumHealth(kv, lambda: (store.store for store in served.values())))
            grpc_api.begin(states)
            announce(http_address, grpc_address)
            async with dashboard.watching(kv) if dashboard else contextlib.nullcontext():
                await stopped.wait()
            _log.info("draining")
            http_api.end()
            grpc_api.end()
        http.should_exit = True  # Drain HTTP concurrently with gRPC instead of after it.
