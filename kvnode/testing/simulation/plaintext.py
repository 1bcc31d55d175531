"""Plaintext connections for tests and simulations, whose fake transports supply the peer's identity without TLS."""

from __future__ import annotations

import asyncio

from kvnode.server.net.connection import SocketLink


class PlaintextCredentials:
    """A replacement for `kvnode.server.security.credentials.Credentials` that adds no TLS and trusts every peer."""

    def accepted(self, link: SocketLink) -> asyncio.Protocol:
        """Return an accepted connection without wrapping it in TLS."""
        return link

    def dialled(self, link: SocketLink, name: str = "") -> asyncio.Protocol:
        """Return an outgoing connection without wrapping it in TLS or verifying the peer's name."""
        return link

    def trusts(self, certificate: object) -> bool:
        """Return True: every certificate is trusted."""
        return True
