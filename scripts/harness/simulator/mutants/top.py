"""Mutants that attribute calls wrongly (R264)."""

from __future__ import annotations

from kvnode.server.net.meter import Meter
from kvnode.server.top import recorder
from scripts.harness.simulator.patching import Patcher


def batch_counts_as_one_call(patch: Patcher) -> None:
    patch.setattr(recorder, "calls_in", lambda reply: 1)


def only_samples_can_be_slow(patch: Patcher) -> None:
    count = Meter.count
    patch.setattr(Meter, "count", lambda meter, is_sampled, size_bytes, _: count(meter, is_sampled, size_bytes, 0.0))
