"""Track when the certificates that users present expire, for STATUS and the metrics (S7).

A node cannot see its users' files. It counts the certificate of every open connection, and the one that each user
presented last, because a nightly job is rarely connected. It keeps one entry for each user of the cluster file.
"""

from __future__ import annotations

import ssl
from collections.abc import Container, Iterable, Mapping
from typing import Any

from kvclient.wire.status import NodeStatus
from kvnode.server.net.connection import SocketLink
from kvnode.server.security import expiry


class UserCertificates:
    """The validity periods of the users' certificates that are in use at one node."""

    def __init__(self) -> None:
        self._latest: dict[str, tuple[str, str]] = {}

    def note(self, user: str, certificate: Mapping[str, Any]) -> None:
        """Record the certificate of a client that was just admitted, if it has one."""
        if certificate:
            self._latest[user] = _period(certificate)

    def keep_only(self, users: Container[str]) -> None:
        """Forget the users that were removed from the cluster file."""
        self._latest = {user: period for user, period in self._latest.items() if user in users}

    def add_to(self, stats: NodeStatus, links: Iterable[SocketLink], now_s: float) -> None:
        """Extend `stats`, which covers the node's own certificate, to those of the users."""
        # Thousands of links share a few certificates, so duplicates are removed before the dates are parsed.
        connected = {(link.user.name, _period(link.certificate)) for link in links if link.user and link.certificate}
        for user, period in sorted(connected.union(self._latest.items())):
            begins_s, ends_s = map(ssl.cert_time_to_seconds, period)
            if ends_s < now_s:  # no client can use it now, and a retired program must not raise the alert forever
                continue
            stats["certificate_ends_s"] = min(ends_s, stats.get("certificate_ends_s", ends_s))
            if expiry.ends_soon(begins_s, ends_s, now_s):
                days = round((ends_s - now_s) / expiry.DAY_S, 1)
                expiring = stats.setdefault("user_certificate_days", {})
                expiring[user] = min(days, expiring.get(user, days))


def _period(certificate: Mapping[str, Any]) -> tuple[str, str]:
    return certificate["notBefore"], certificate["notAfter"]
