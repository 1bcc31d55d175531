"""An eventual put or delete, as its coordinator holds it. `lww` takes it through its states."""

from __future__ import annotations

from enum import Enum, auto

from kvclient.wire.values import NO_VERSION, Version, body_pack
from kvnode.core.model.hlc import timestamp_to_ms
from kvnode.core.model.record import entry_make
from kvnode.core.model.version import version_timestamp
from kvnode.server.cluster.view import Placement
from kvnode.server.coordinator.eventual.replication import PendingWrite
from kvnode.server.coordinator.request import Request


class State(Enum):
    """What a write does next. The request for a version has the first three states, and that with the value the rest.

    A request that does both keeps its version, and so skips CONFIRM_VERSION.
    """

    CHECK_BASE = auto()
    """Make sure that this replica knows the key's latest strong write."""
    QUERY_VERSIONS = auto()
    """Collect the versions of W replicas, if W is a majority."""
    ASSIGN_VERSION = auto()
    """Pick a greater version."""
    CONFIRM_VERSION = auto()
    """Make sure that the version which the client has sent builds on a real strong write."""
    TAKE_TURN = auto()
    """Let a running strong write finish, if this write cannot be converted."""
    REPLICATE = auto()
    """Send the write to all N replicas, and wait for W."""


class EventualWrite(PendingWrite):
    """A last-write-wins put or delete."""

    __slots__ = ("content", "min_queried", "only_needs_version", "stamp", "state", "token", "ttl_ms", "version")

    def __init__(
        self, request: Request, key: bytes, placement: Placement, deadline_s: float, w: int, token: Version
    ) -> None:
        PendingWrite.__init__(self, request, key, placement, deadline_s, w)
        self.state = State.CHECK_BASE
        self.only_needs_version = False
        """True for the first of a client's two requests, which has no value."""
        self.token = token
        """The greatest version that the write has seen, and must exceed. At first it is the client's (R50)."""
        self.stamp = b""
        """The encoded version with which the client has sent the write, if any."""
        self.version = NO_VERSION
        self.content = b""
        self.ttl_ms = 0
        self.min_queried = 0
        """The number of replicas whose versions the write must exceed even if W is no majority (R186)."""

    def replicas_to_query(self) -> int:
        """Return from how many replicas the write needs versions, or 0 if the local state is enough."""
        # A minority need not overlap the replicas of an earlier write, so its versions would guarantee nothing.
        is_majority = self.w > 1 and self.placement.voters.is_majority(self.w)
        return max(self.min_queried, self.w if is_majority else 0)

    def assign(self, version: Version, is_absent: bool) -> None:
        """Give the write its version, and store the encoded write in `entry`, ready to send to the replicas.

        `version` contains the ballot of the key's latest strong write. `is_absent` is true if the key has had no strong
        write, or if the latest one left it without a value.
        """
        self.version = version
        created_ms = timestamp_to_ms(version_timestamp(version))
        expires_ms = created_ms + self.ttl_ms if self.ttl_ms and self.content else 0
        self.entry = entry_make(body_pack(version, expires_ms, created_ms, self.content), absent=is_absent)
