"""Nemeses that rotate certificates and the CA under load, following the steps in docs/how-to/secure.md (S7).

A step completes when every node has reloaded its files, so a node that is down or paused delays the next step. At the
end, each node must present its new certificate to a client that trusts only the current CA.
"""

from __future__ import annotations

import asyncio
import ssl
import time
from collections.abc import Callable
from typing import Final

from kvclient.net.addressing.tls import make_context
from kvnode import config as configuration
from kvnode.config import Config
from kvnode.local import statefile
from kvnode.local.fault_cluster import REQUEST_TIMEOUT_S
from kvnode.server.process.reloading import RELOADED
from kvnode.server.security import certificates
from scripts.harness.chaos.cluster import ChaosCluster, LocalError
from scripts.harness.chaos.nemeses.base import NO_FAILURES, FaultContext, nemesis

_POLL_S: Final = 0.5


@nemesis(NO_FAILURES, "certificates")
async def rotate_certs(ctx: FaultContext) -> None:
    """Give every node a new key and a certificate from the same CA, three times."""
    for _ in range(3):
        await _step(ctx, _reissue_all, "every node has a new certificate")
    await _check_presented(ctx)


@nemesis(NO_FAILURES, "certificates")
async def rotate_ca(ctx: FaultContext) -> None:
    """Rotate the CA in three steps: add a new CA, reissue all certificates, remove the old CA."""
    await _step(ctx, certificates.create_ca, "every node trusts the new CA")
    await _step(ctx, certificates.make, "every node has a certificate from the new CA")
    await _step(ctx, certificates.remove_old_cas, "the old CA is no longer trusted")
    await _check_presented(ctx)


def _reissue_all(config: Config) -> None:
    for node in config.nodes:
        config.pair(node.id)[0].unlink(missing_ok=True)
    certificates.make(config)


async def _step(ctx: FaultContext, change: Callable[[Config], object], message: str) -> None:
    """Apply `change` to the certificate files and reload until every node has read them. Raises
    LocalError on timeout.
    """
    cluster = ctx.cluster
    config = configuration.load(cluster.directory / statefile.CONFIG_FILE)  # includes nodes that joined later
    await asyncio.to_thread(change, config)
    before, began_s = _renewals(cluster), time.monotonic()
    while behind := [name for name, count in _renewals(cluster).items() if count == before.get(name)]:
        if time.monotonic() - began_s > REQUEST_TIMEOUT_S:
            raise LocalError(f"{', '.join(behind)} did not reload the certificates within {REQUEST_TIMEOUT_S:g} s")
        await cluster.reload()
        await asyncio.sleep(_POLL_S)
    ctx.log(message)
    await ctx.wait(0.28)


def _renewals(cluster: ChaosCluster) -> dict[str, int]:
    """Return the number of successful certificate reloads in each node's log."""
    logs = cluster.directory / statefile.LOGS
    return {name: (logs / f"{name}.log").read_text("utf-8", "replace").count(RELOADED) for name in cluster.names}


async def _check_presented(ctx: FaultContext) -> None:
    """Raise LocalError or OSError unless every node presents the certificate in its file.

    The check is skipped if another nemesis is running, because a node may then be down.
    """
    if not ctx.is_alone:
        return
    cluster = ctx.cluster
    context = make_context(ssl.PROTOCOL_TLS_CLIENT, str(cluster.config.ca))
    for name, (host, port) in zip(cluster.names, cluster.hosts, strict=True):
        _, writer = await asyncio.open_connection(host, port, ssl=context)
        presented = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
        writer.transport.abort()
        if presented != ssl.PEM_cert_to_DER_cert(cluster.config.pair(name)[0].read_text()):
            raise LocalError(f"{name} still presents its old certificate")
