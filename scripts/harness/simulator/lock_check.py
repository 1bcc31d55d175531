"""Check distributed locks from the clients' point of view (R81).

No client may acquire a lock while another still considers its lease valid, no lease may outlast the lock's key, and
fencing tokens must increase. In the queue workload, waiters must also be served in order of arrival, and dead clients
must not delay them by more than one TTL.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from kvclient import Item, Lease
from scripts.harness.simulator.scenario import Scenario
from scripts.harness.simulator.violation import fail_check

QUEUE_TTL_MS: Final = 4000
"""The TTL of the queue workload's lock. It is long enough that a live client never misses a renewal."""
JOIN_S: Final = 1.0
"""Time within which a call joins the queue. Calls that start closer together may be served in either order."""
HAND_OVER_S: Final = 2.0
"""Time that a hand-over may take beyond one TTL: the lock key's extra lifetime, and the requests."""


def is_queue_workload(scenario: Scenario) -> bool:
    """Return whether a scenario guarantees the queue's order: its locks have long TTLs, and only clients fail."""
    ttls_ms = {act.ttl_ms for acts in scenario.clients for act in acts if act.f == "lock"}
    return ttls_ms == {QUEUE_TTL_MS} and all(fault.kind == "client" for fault in scenario.faults)


class QueueChecker:
    """Checks the order and the delay with which the waiters of one lock are served."""

    def __init__(self, deaths_s: Mapping[str, float]) -> None:
        """`deaths_s` is a live view of when each killed client died."""
        self._deaths_s = deaths_s
        self._arrivals_s: dict[str, float] = {}
        self._left_s = 0.0

    def arrive(self, name: str, now_s: float) -> None:
        """Record that client `name` has started to wait."""
        self._arrivals_s[name] = now_s

    def serve(self, name: str, now_s: float) -> None:
        """Record that client `name` has acquired the lock, and check that it was neither early nor late."""
        arrived_s = self._arrivals_s.pop(name)
        for other, since_s in self._arrivals_s.items():
            if other not in self._deaths_s and since_s + JOIN_S < arrived_s:
                fail_check("lock waiter was overtaken", f"{other} arrived {arrived_s - since_s:.1f} s before {name}")
        delay_s = now_s - max(arrived_s, self._left_s, *self._deaths_s.values())
        if delay_s > QUEUE_TTL_MS / 1000 + HAND_OVER_S:
            fail_check("lock waiter is served late", f"{name} waited {delay_s:.1f} s for a lock without a live holder")

    def leave(self, name: str, now_s: float) -> None:
        """Record that client `name` has released the lock or given up."""
        self._arrivals_s.pop(name, None)
        self._left_s = now_s


class LockChecker:
    """Tracks and checks the lock leases of one run."""

    def __init__(self) -> None:
        self.clocks_differ = False
        """True if clocks are unreliable. Two leases may then overlap briefly, and only fencing tokens order them."""
        self._leases: dict[str, list[tuple[str, Lease]]] = {}
        self.issued_before = 0
        """The greatest fencing token of the cluster from whose backup this one was restored."""
        self.count = 0
        """Total number of lock acquisitions."""
        self.queue: QueueChecker | None = None
        """Set in runs of the queue workload."""

    def enter(self, key: str, name: str, lease: Lease) -> None:
        """Record that client `name` acquired the lock `key`, and check the lease against earlier ones."""
        self.count += 1
        if lease.token <= self.issued_before:
            fail_check("fencing token is issued again", f"{key}: {name} has {lease.token}, as had the lost cluster")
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
