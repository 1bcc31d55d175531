"""A follower among the clients, and the check that each of its points equals the whole read of its snapshot (R263)."""

from __future__ import annotations

import random
import tempfile
from collections import Counter
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import cached_property
from pathlib import Path

import kvclient
from kvnode.tools.bulk.backup.snapshot import NoSnapshot
from kvnode.tools.bulk.continuous import writer
from kvnode.tools.bulk.continuous.comparison import Comparison
from kvnode.tools.bulk.continuous.draft import Draft
from kvnode.tools.bulk.continuous.increments import Increments
from kvnode.tools.bulk.continuous.point import Scope
from kvnode.tools.bulk.continuous.whole_read import read_whole
from scripts.harness.simulator.scenario import Action, Scenario
from scripts.harness.simulator.violation import fail_check

_DISCARDED = 0.1
"""The fraction of the drafts that are not stored, as on a full disk."""


def with_follower(rng: random.Random, scenario: Scenario, count: int) -> Scenario:
    """Add a client that takes `count` points, some in quick succession and some spread over the faults."""
    pauses_ms = (sum(act.pause_ms for act in acts) for acts in scenario.clients)
    span_ms = max(300.0, *pauses_ms, *(fault.at_ms for fault in scenario.faults))
    acts = tuple(
        Action(
            "point",
            ("point",),
            timeout_ms=5000,
            pause_ms=round(rng.uniform(0, rng.choice((10.0, 4 * span_ms / count))), 3),
            option="discard" if rng.random() < _DISCARDED else "",
        )
        for _ in range(count)
    )
    return replace(scenario, clients=(*scenario.clients, acts))


class PointCheck(ExitStack):
    """Stores points in a real file, which lasts as long as this context manager."""

    def __init__(self) -> None:
        super().__init__()
        self.counts: Counter[str] = Counter()
        """The points that were read "whole", and those that were read as increments and "compared"."""

    @cached_property
    def file(self) -> writer.Writer:
        """The continuous backup."""
        folder = self.enter_context(tempfile.TemporaryDirectory())
        file = self.enter_context(writer.opened(Path(folder, "points.db")))
        file.reader.db.execute("PRAGMA synchronous = OFF")
        return file

    @cached_property
    def source(self) -> Increments:
        """What reads the points."""
        return Increments(self.file, pace=1.0)

    async def operate(self, kv: kvclient.Kv, *, is_stored: bool = True) -> None:
        """Take one point, unless faults prevent that. Raises Violation if it differs from its snapshot."""
        with suppress(NoSnapshot), ExitStack() as drafts:

            def begin(*, is_whole: bool) -> Draft:
                drafts.close()
                return drafts.enter_context(self.file.drafting(Scope("sim", {}), is_whole=is_whole))

            async with self.source.taken(kv, 0.0, lambda seconds: None) as taken:
                reading = await self.source.read(kv, taken, begin)
                draft = reading.draft
                if not is_stored:
                    return
                point = draft.commit(taken.time_ms, 1000)
                drafts.close()
                self.source.note_stored(reading, point)
                if draft.is_whole:
                    self.counts["whole"] += 1
                    return
                comparison = Comparison(self.file.reader, point)
                await read_whole(kv, taken, 1.0, comparison.add)
                if taken.is_intact:
                    self.counts["compared"] += 1
                    if difference := comparison.difference():
                        fail_check("point differs from its snapshot", f"point {point.number}: {difference}")
