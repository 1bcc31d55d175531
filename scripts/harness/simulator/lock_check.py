"""Who holds which lock, as its holders are told (R81).

Decides: that nobody enters while another has reason to believe that it is his, that nobody believes so for longer than
the key lives, and that tokens rise.
"""

from __future__ import annotations

from kvclient import Item, Lease
from scripts.harness.simulator.violation import broken


class Holders:
    """The locks of one run."""

    def __init__(self) -> None:
        self.clocks_differ = False
        """True: two may hold a lock for a moment, and tokens decide."""
        self._leases: dict[str, list[tuple[str, Lease]]] = {}
        self.count = 0
        """How often any lock was held."""

    def enter(self, key: str, name: str, lease: Lease) -> None:
        """Take notice that a client holds a lock."""
        self.count += 1
        leases = self._leases.setdefault(key, [])
        for other, held in leases:
            if held.token >= lease.token:
                broken("a token does not rise", f"{key}: {name} has {lease.token} after {other} had {held.token}")
            if not (held.lost or lease.lost or self.clocks_differ):
                broken("two hold a lock", f"{key}: {name} with token {lease.token}, {other} with {held.token}")
        leases.append((name, lease))

    def check_key(self, key: str, name: str, lease: Lease, until_ms: float, item: Item | None) -> None:
        """Check what stands there while a client holds a lock: his token, and for longer than he believed just before
        he read it, by the time of the cluster."""
        if lease.lost or self.clocks_differ:
            return
        if item is None or item.value["token"] != lease.token:
            broken("a lock is held of which its key does not tell", f"{key}: {name} with token {lease.token}, {item}")
        elif item.expires_at is not None and (late_ms := until_ms - item.expires_at.timestamp() * 1000) > 0:
            broken("a lock ends before its holder knows", f"{key}: {name} believes in it {late_ms:.0f} ms more")
