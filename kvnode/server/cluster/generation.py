"""The generation of this node's data directory: a durable counter that grows when the directory changes (R1, R44).

Other nodes remember the highest generation that this node has reported, and reject a directory with a lower one (see
`identity`). This detects a directory that was restored from a backup or a machine snapshot.

The node's start count (incarnation) is not enough for this. A backup of a running node has the current start count, but
lacks the promises and acknowledged writes that followed. The generation therefore grows with the writes that must not
be lost. These are the rows that are written before a reply, and the stored upper bound on Paxos promises.

- The first row after an idle second is written in the same group commit as the next generation. The row is not
  acknowledged before that generation is durable, and the other nodes receive the generation with the acknowledgement.
- Under continuous writes the generation grows once a second.

A restore goes undetected in two cases. In the first, no running node learned of the changes that the restore lost. In
the second, the directory changed for less than `PERIOD_S` after the backup, plus the time to report a generation. That
time is one tick, one sync, one message and the other node's sync.

The generation is a counter and not a timestamp, because a timestamp stops advancing when the clocks do. The cluster
time is stored alongside it (`on_put`).

Invariant: `durable` is on disk, and it is the only generation reported to other nodes, so a crash never makes a
directory look restored.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from kvnode.server.runtime import Clock
from kvnode.server.storage.engine import Engine

PERIOD_S: Final = 1.0
"""Minimum time between two increments of the data directory's generation counter.

Other nodes store each reported generation, which costs them one small row per second for each node that is being
written to.
"""
META: Final = "age"


class DirectoryGeneration:
    """Counts and stores the generation, which grows at most once per `PERIOD_S`."""

    def __init__(
        self, engine: Engine, clock: Clock, *, on_put: Callable[[], None], on_raised: Callable[[int], None]
    ) -> None:
        """Load the generation.

        `on_put` is called when a new generation is written, so that related values can join the same group commit.
        `on_raised` is called with each new generation once it is durable.
        """
        stored = engine.load_meta(META)
        self.found = int.from_bytes(stored, "big") if stored else 0
        """The generation when this process started."""
        self.durable = self.found
        self.is_noted = False
        """Whether data was written since the last increment, so that `tick` performs another when it is due."""
        self.commit_s = 0.0
        """Seconds that the latest write of the generation counter took to sync. It serves as a disk latency sample."""
        self._engine = engine
        self._clock = clock
        self._on_put = on_put
        self._on_raised = on_raised
        self._submitted = self.found
        self._next_s = clock.monotonic_s()

    def note(self) -> None:
        """Increment the generation. Call this before a durable write.

        If the counter grew less than `PERIOD_S` ago, the increment is postponed. The call may be skipped while
        `is_noted` is true.
        """
        now_s = self._clock.monotonic_s()
        if now_s >= self._next_s:
            self._increment(now_s)
        else:
            self.is_noted = True

    def tick(self, now_s: float) -> None:
        """Increment the generation if data was written and `PERIOD_S` has passed since it last grew."""
        if self.is_noted and now_s >= self._next_s:
            self._increment(now_s)

    def _increment(self, now_s: float) -> None:
        self.is_noted = False
        self._next_s = now_s + PERIOD_S
        self._submitted = generation = self._submitted + 1

        def on_durable() -> None:
            self.durable = generation
            self.commit_s = self._clock.monotonic_s() - now_s
            self._on_raised(generation)

        self._engine.put_meta(META, generation.to_bytes(8, "big"), sync=True, callback=on_durable)
        self._on_put()
