"""Names the clients that are too old to order their eventual writes with strong ones (R245)."""

from __future__ import annotations

import logging
from typing import Final

from kvclient.wire.client_messages import MIN_VERSION_OFFERS, PURPOSE_OPERATOR
from kvnode.server.net.connection import SocketLink

_LOGGED_MAX: Final = 256
_log: Final = logging.getLogger("kvnode")


def is_unprotected(link: SocketLink) -> bool:
    """Return whether the client of `link` neither converts its writes nor takes offered versions."""
    hello = link.greeting
    # An admin command writes no keys on such a connection, and names no version.
    return bool(hello.get("version", 1) < MIN_VERSION_OFFERS and hello.get("purpose") != PURPOSE_OPERATOR)


class OldClientLog:
    """Warns once for each address from which such a client connects, for at most `_LOGGED_MAX` addresses."""

    def __init__(self) -> None:
        self._logged: set[str] = set()

    def note(self, link: SocketLink) -> None:
        """Check a client that is being admitted."""
        if is_unprotected(link) and link.address not in self._logged and len(self._logged) < _LOGGED_MAX:
            self._logged.add(link.address)
            _log.warning(
                "a client at %s is older than 0.8, so strong writes can hide its puts; upgrade it", link.address
            )
