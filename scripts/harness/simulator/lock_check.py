"""Check distributed locks from the clients' point of view (R81).

No client may acquire a lock while another still considers its lease valid, no lease may outlast the lock's key, and
fencing tokens must increase.
"""

from __future__ import annotations

from kvclient import Item, Lease
from scripts.harness.simulator.violation import fail_check


class LockChecker:
    """Tracks and checks the lock leases of one run."""

    def __init__(self) -> None:
        self.clocks_differ = False
        """True if clocks are unreliable. Two leases may then overlap briefly, and only fencing tokens order them."""
        self._leases: dict[str, list[tuple[str, Lease]]] = {}
        self.count = 0
        """Total number of lock acquisitions."""

    def enter(self, key: str, name: str, lease: Lease) -> None:
        """Record that client `name` acquired the lock `key`, and check the lease against earlier ones."""
        self.count += 1
        leases = self._leases.setdefault(key, [])
        for other, held in leases:
            if held.token >= lease.token:
                fail_check(
                    "fencing token did not increase", f"{key}: {name} has {lease.token} after {other} had {held.token}"
                )
            if not (held.lost or lease.lost or self.clocks_differ):
                fail_check(
                    "two clients hold a lock", f"{key}: {name} with token {lease.token}, {other} with {held.token}"
                )
        leases.append((name, lease))

    def check_key(self, key: str, name: str, lease: Lease, until_ms: float, item: Item | None) -> None:
        """Check a lock's key as read by its holder: it must contain the holder's token and expire no earlier than
        `until_ms`.

        `until_ms` is the end of the lease in cluster time, as the holder computed it just before the read.
        """
        if lease.lost or self.clocks_differ:
            return
        if item is None or item.value["token"] != lease.token:
            fail_check("lock key lacks the holder's token", f"{key}: {name} with token {lease.token}, {item}")
        elif item.expires_at is not None and (late_ms := until_ms - item.expires_at.timestamp() * 1000) > 0:
            fail_check("lease outlasts the lock key", f"{key}: the lease of {name} ends {late_ms:.0f} ms later")
