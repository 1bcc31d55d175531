"""The input of `promises`: calls with the versions that their replies carried, and the faults around them.

Unlike an `Operation`, a `Call` has the version of a tombstone and of a `touch`. The versions order all states of a key,
so the checker can name the write that replaced another one without a search.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum
from math import inf
from typing import Final, Literal, NamedTuple

from kvclient.wire.values import NO_VERSION, Ballot, Version

Function = Literal["get", "put", "delete", "touch", "incr", "pop", "keep", "cas", "create", "drop"]
"""The kinds of call. "keep" is a put with `ttl="keep"`, and "drop" is a delete on condition of an ETag."""
Level = Literal["default", "once", "any", "two", "all", "quorum", "quorum once", "session", "strong"]
"""The level of a call. "once" means without retries; "any", "two" and "all" give W or R."""
Outcome = Literal["applied", "refused", "not applied", "unknown"]

ONE_COPY: Final = ("default", "once", "any")
"""The levels that need only one replica."""
BOUND_S: Final = 10.0
"""The time for which the default level may miss a write that a reachable, current replica holds (R185)."""
DELETES: Final = ("delete", "pop", "drop")
DEPENDENT: Final[tuple[Function, ...]] = ("touch", "incr", "pop", "keep", "cas", "create", "drop")
"""The calls whose effect depends on the state that their quorum sees. They are always strong."""


class Found(NamedTuple):
    """The state of a key that a call read or acted on."""

    value: int | None
    """None if the key was absent."""
    version: Version | None
    """None if the reply does not reveal it."""


@dataclass(slots=True)
class Call:
    """One call as its client observed it. Every value is written only once."""

    client: str
    key: str
    f: Function
    level: Level
    began_s: float
    ended_s: float = inf
    outcome: Outcome = "unknown"
    """A read that succeeded counts as applied. A call that changed nothing because of the key's state is refused."""
    value: int | None = None
    """The value to write or, once an increment is acknowledged, its sum."""
    ttl_s: float = 0.0
    version: Version = NO_VERSION
    """The version that an acknowledged write created."""
    found: Found | None = None
    deadline_s: float = inf
    """The time after which no node starts a round for a strong write whose outcome is unknown (R24)."""
    error: str = ""
    is_invalid: bool = False
    """Whether the error was `InvalidRequest`."""
    is_final: bool = False
    """True for the read that shows which version survived, after all faults have ended."""

    @property
    def is_strong(self) -> bool:
        """Whether the call goes through consensus, if it is a write."""
        return self.level in ("strong", "session")

    @property
    def is_acknowledged_write(self) -> bool:
        """Whether the call is a write that is known to have been applied."""
        return self.f != "get" and self.outcome == "applied"

    @property
    def received(self) -> Version:
        """The greatest version that the reply gave to the client."""
        return max(self.version, (self.found and self.found.version) or NO_VERSION)

    def __str__(self) -> str:
        text = f"{self.client}: {self.level} {self.f}"
        text += f"({self.value})" if self.value is not None else ""
        text += f" with a TTL of {self.ttl_s:g} s" if self.ttl_s else ""
        text += f" -> {self.outcome}" if self.f != "get" or self.outcome != "applied" else ""
        if self.found is not None:
            text += f", found {'no key' if self.found.value is None else self.found.value}"
        return text + (f" ({self.error})" if self.error else "")


class Kind(Enum):
    """What an outage does to the cluster. The first three affect one node."""

    UNREACHABLE = "killed or frozen"
    CUT_OFF = "cut off from its peers, but not from clients"
    SLOW = "slow, but reachable"
    TWO_DOWN = "two nodes are down"
    FULL_DISK = "a disk is full"
    OTHER = "any other fault"


class Outage(NamedTuple):
    """A period with a fault."""

    kind: Kind
    began_s: float
    ended_s: float
    recovered_s: float
    """The time by which connections are open again and hints are delivered."""


class Purge(NamedTuple):
    """A tombstone that a replica has settled (R35)."""

    version: Version
    ballot: Ballot
    anchored_ms: int
    """The Unix time at which that replica anchored it."""
    settled_s: float


@dataclass(frozen=True)
class Conditions:
    """What a harness knows about a run, apart from its calls."""

    outages: Sequence[Outage] = ()
    spread_s: float = 0.5
    """The time within which a write reaches all replicas of a healthy cluster."""
    detect_s: float = 2.0
    """The time within which nodes and clients notice an outage."""
    clocks_wrong_s: float = inf
    """The time from which clocks may be wrong."""
    is_purged: bool = False
    """Whether a tombstone that is not in `purges` may have been purged. Only the final read may follow that."""
    purges: Mapping[str, Sequence[Purge]] = field(default_factory=dict)
    """The purges of each key, in order."""
    stored_s: Mapping[int, float] = field(default_factory=dict)
    """When each value first reached a disk, as far as the harness can tell."""
    is_lost: Callable[[Call], bool] = lambda write: False
    """Returns whether all copies of an eventual write may have been lost with a disk, a hint or a page cache."""
    full_s: Sequence[tuple[float, float]] = ()
    """The periods in which the store evicts and is near its budget (R131)."""
    held_s: Callable[[Call], float] = lambda write: inf
    """Returns since when a reachable, current replica has held a write with healthy links, if the harness knows."""
    replicas: int = 0
    q2: int = 0
    """The store's N and Q2. N is 0 if a node or client of an earlier release takes part, so R178 does not hold."""

    def copies(self, call: Call) -> int:
        """Return how many replicas have answered `call`."""
        majority = self.replicas // 2 + 1
        by_level = {"two": 2, "all": self.replicas, "quorum": majority, "quorum once": majority}
        return self.q2 if call.is_strong else by_level.get(call.level, 1)

    def must_follow(self, call: Call, earlier: Call) -> bool:
        """Return whether R31 or R178 orders the eventual `call` after `earlier`, a write that had been acknowledged."""
        count, n = self.copies(call), self.replicas
        if call.is_strong or not 0 < n < 2 * count or count + self.q2 <= n:
            return False
        return earlier.is_strong or 2 * self.copies(earlier) > n

    def may_evict(self, began_s: float, ended_s: float) -> bool:
        """Return whether an eviction may have begun in a period."""
        return any(from_s < ended_s and began_s < until_s for from_s, until_s in self.full_s)

    def during(self, began_s: float, ended_s: float) -> list[Outage]:
        """Return the outages that affect any part of a period."""
        return [outage for outage in self.outages if outage.began_s < ended_s and began_s < outage.recovered_s]
