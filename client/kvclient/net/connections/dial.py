"""Connecting to one address and performing the handshake, with a specific error for each kind of failure."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable

from kvclient.errors import AccessDenied, ConfigError, NotConnected
from kvclient.net.addressing.addresses import Address
from kvclient.net.addressing.credentials import Credentials
from kvclient.net.addressing.happy_eyeballs import race
from kvclient.net.addressing.resolver import ResolveError, resolve
from kvclient.net.addressing.tls import TlsError
from kvclient.net.connections.connection import NodeConnection
from kvclient.wire import codes


async def dial(
    address: Address, cluster: str, credentials: Credentials, timeout_s: float, on_change: Callable[[], None]
) -> NodeConnection:
    """Connect, perform the handshake, and return the connection; `link.welcomed` holds the node's WELCOME fields.

    The name lookup and the connection may each take `timeout_s`. Raises NotConnected with the reason. Its `retryable`
    is True if the failure may be temporary. Its cause is AccessDenied if the node has rejected the credentials,
    TlsError if either side has rejected the other's TLS, and UnknownHost if the name does not exist. The last two
    are retryable, because a certificate may be about to be replaced, and a container's name exists only while it runs.
    """
    try:
        hosts = await resolve(address.host, timeout_s)
    except ResolveError as error:
        raise NotConnected(f"the host of {address} {error}") from error
    deadline_s = asyncio.get_running_loop().time() + timeout_s

    async def attempt(host: str) -> NodeConnection:
        left_s = max(0.0, deadline_s - asyncio.get_running_loop().time())
        link = NodeConnection(address, cluster, on_change, credentials.hello_fields)
        return await handshake(link, credentials, host, left_s, timeout_s)

    if len(hosts) == 1:
        return await attempt(hosts[0])
    outcome = await race(hosts, attempt, lambda late: late.close("another address of the host connected first"))
    if isinstance(outcome, list):
        raise outcome[-1]  # a failed handshake says more than another address's immediate refusal
    return outcome


async def handshake(
    link: NodeConnection, credentials: Credentials, host: str, left_s: float, timeout_s: float
) -> NodeConnection:
    """Connect `link` to the IP address `host`, and complete the handshake within `left_s`.

    `timeout_s` is the time limit for all addresses together. It is used only in error messages.
    """
    address = link.address
    succeeded = False
    try:
        async with asyncio.timeout(left_s):
            protocol = credentials.wrap_tls(link)
            await link.loop.create_connection(lambda: protocol, host, address.port)
            await asyncio.wait((link.welcomed, link.lost), return_when=asyncio.FIRST_COMPLETED)
        if link.is_open:
            succeeded = True
            return link
        unusable = NotConnected(f"{address} is not a usable node: {link.lost.result()}")
        unusable.retryable = not link.is_refused
        if link.goodbye_code == codes.DENIED:
            raise unusable from AccessDenied(str(unusable))
        raise unusable from (link.error if isinstance(link.error, TlsError) else None)
    except ConfigError as error:  # a certificate file may be in the middle of being replaced
        raise NotConnected(str(error)) from error
    except TimeoutError as error:
        what = "accepted the connection but did not complete the handshake" if link.is_accepted else "did not respond"
        raise NotConnected(f"{address} {what} within {timeout_s:g} seconds: check the address") from error
    except ConnectionRefusedError as error:
        refused = NotConnected(f"connection refused by {address} (is the node up?)")
        refused.all_refused = True
        raise refused from error
    except OSError as error:
        reason = os.strerror(error.errno) if error.errno else error
        raise NotConnected(f"{address} cannot be reached: {reason} (is the node up?)") from error
    finally:
        if not succeeded:
            link.close("the handshake failed")
