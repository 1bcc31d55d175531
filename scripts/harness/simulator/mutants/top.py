"""Mutants that attribute calls wrongly (R264, R296)."""

from __future__ import annotations

from kvnode.server.net.meter import Meter
from kvnode.server.top import recorder, report
from scripts.harness.simulator.patching import Patcher


def batch_counts_as_one_call(patch: Patcher) -> None:
    patch.setattr(recorder, "calls_in", lambda reply: 1)


def only_samples_can_be_slow(patch: Patcher) -> None:
    count = Meter.count
    patch.setattr(Meter, "count", lambda meter, is_sampled, size_bytes, _: count(meter, is_sampled, size_bytes, 0.0))


def past_keys_ignore_the_user(patch: Patcher) -> None:
    keys = report._keys
    patch.setattr(report, "_keys", lambda minutes, user: keys(minutes, None))
