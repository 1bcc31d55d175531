"""The durable ceiling up to which this node promises without a sync, and the ballots that it issues.

Decides: when the ceiling rises (R11).  Leaves to others: which time it is, what makes a ballot unique (`core.version`),
and the disk.

A promise at or below the ceiling needs no row of its own: after a restart every key's promise counts as at least the
ceiling.  It lies half of `max_offset` ahead of the time and is renewed, once half of that is used up, with the next
ballot that this node issues or promises, in a group that is written anyway.
"""

from __future__ import annotations

from typing import Final

from kvclient.wire.values import Ballot
from kvnode.cluster.generation import DirectoryGeneration
from kvnode.core.model.hlc import timestamp_from_ms, timestamp_to_ms
from kvnode.core.model.version import BallotIssuer, ballot_greatest_at
from kvnode.runtime import Clock
from kvnode.storage.engine import Engine

_META: Final = "ceiling"


class Ceiling:
    """Issues ballots, and knows which promises the disk vouches for already."""

    def __init__(
        self, engine: Engine, clock: Clock, issuer: BallotIssuer, max_offset_ms: int, age: DirectoryGeneration
    ) -> None:
        stored = engine.load_meta(_META)
        self.durable = int.from_bytes(stored, "big") if stored else 0
        """The ceiling, as a stamp."""
        self.restart_promise = ballot_greatest_at(self.durable) if stored else Ballot(b"")
        """Every promise of an earlier life counts as this one (R11)."""
        self._engine = engine
        self._clock = clock
        self._issuer = issuer
        self._reserve_ms = max(1, max_offset_ms // 2)
        self._age = age
        self._renewing = False

    def ballot(self, seen: Ballot, now_ms: int) -> tuple[Ballot, Ballot]:
        """Return a new ballot above `seen` and the one that follows it."""
        if timestamp_to_ms(self.durable) - now_ms <= self._reserve_ms // 2:
            self.renew(now_ms)
        ballot = self._issuer.issue(timestamp_from_ms(now_ms), seen)
        return ballot, self._issuer.follow(ballot)

    def covers(self, ballot: Ballot) -> bool:
        """Return whether a promise of `ballot` is safe without a sync of its own (R11)."""
        return int.from_bytes(ballot[:8], "big") <= self.durable

    def renew(self, now_ms: int) -> None:
        """Raise the ceiling with the group that is open, unless that is under way: what comes next needs no sync.

        `now_ms`: the time of a ballot that was just issued or promised.  This node's own clock alone could raise it by
        years, and after a restart every key would have promised that much.
        """
        ceiling = timestamp_from_ms(min(now_ms, self._clock.wall_ms()) + self._reserve_ms)
        if self._renewing or ceiling <= self.durable:
            return
        self._renewing = True

        def on_durable() -> None:
            self._renewing = False
            self.durable = ceiling

        self._age.note()
        self._engine.put_meta(_META, ceiling.to_bytes(8, "big"), sync=True, callback=on_durable)
