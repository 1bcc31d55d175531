"""Shrink the chunks between nodes, so that the simulator's short values are sent in chunks and get overtaken (R103)."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from kvnode.server.net import chunks, connection
from scripts.harness.simulator.patching import Patcher
from scripts.harness.simulator.scenario import Scenario

SEEDS_PER_USE: Final = 8
_DELAY_MS_MAX: Final = 5.0


@contextmanager
def small_chunks(scenario: Scenario) -> Iterator[None]:
    """In some scenarios, treat every message of 200 bytes as large for the duration of the context.

    Scenarios with long values or a canary are left out, because their values would need thousands of round trips.
    Scenarios with an evicting store and slow links are left out too, because their calls must succeed within a second.
    """
    has_canary = any(act.f == "canary" for acts in scenario.clients for act in acts)
    has_cache_on_slow_links = scenario.cluster.cache_bytes and scenario.cluster.delay_ms[1] > _DELAY_MS_MAX
    is_left_out = scenario.value_bytes or has_canary or has_cache_on_slow_links
    with Patcher() as patch:
        if scenario.seed % SEEDS_PER_USE == SEEDS_PER_USE - 1 and not is_left_out:
            patch.setattr(connection, "LARGE_BYTES", 200)
            patch.setattr(chunks, "CHUNK_BYTES", 100)
            patch.setattr(chunks, "WINDOW_MIN", 1)
            patch.setattr(chunks, "_WINDOW_MAX", 2)
        yield
