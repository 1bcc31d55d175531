"""What the links of all clients make a node hold: answers that are not read, and frames that are not finished.

Decides: who must go when that is more than `clients_bytes_max` together: who holds most.  Leaves to others: what a
single link may hold (`connection`), and nodes, whose links have bounds of their own and are not counted here.

A link is weighed when it holds much (a large answer, a long frame), and each second: so what many links hold in small
parts, less than `BATCH_BYTES` each, may exceed the bound until then.
"""

from __future__ import annotations

from kvnode.net.connection import Link


class Held:
    """The bytes of every client's link."""

    def __init__(self, bytes_max: int) -> None:
        self.total_bytes = 0
        self._bytes_max = bytes_max
        self._links: dict[Link, int] = {}

    def weigh(self, link: Link) -> None:
        """Count what a link holds now; if that is too much for all together, disconnect who holds most."""
        held_bytes = link.held_bytes if link.is_open else 0
        self.total_bytes += held_bytes - self._links.pop(link, 0)
        if held_bytes:
            self._links[link] = held_bytes
        while self.total_bytes > self._bytes_max:
            largest = max(self._links, key=self._links.__getitem__)
            self.total_bytes -= self._links.pop(largest)
            largest.abort(
                "overloaded", f"the clients of this node hold more than {self._bytes_max} bytes of its memory"
            )
