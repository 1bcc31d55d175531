"""Links that need no TLS, because a test carries their bytes itself, and says whose they are."""

from __future__ import annotations

import asyncio

from kvnode.net.connection import Link


class PlaintextCredentials:
    """Stands in the place of `kvnode.credentials.Credentials`."""

    def accepted(self, link: Link) -> asyncio.Protocol:
        """Return the link as it is."""
        return link

    def dialled(self, link: Link, name: str = "") -> asyncio.Protocol:
        """Return the link as it is, whoever answers."""
        return link

    def trusts(self, certificate: object) -> bool:
        """Trust everybody."""
        return True
