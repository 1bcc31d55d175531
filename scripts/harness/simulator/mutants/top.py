"""Mutants that attribute calls wrongly (R264)."""

from __future__ import annotations

from kvnode.server.top import recorder
from scripts.harness.simulator.patching import Patcher


def batch_counts_as_one_call(patch: Patcher) -> None:
    patch.setattr(recorder, "calls_in", lambda reply: 1)


def only_samples_can_be_slow(patch: Patcher) -> None:
    """Never advance the time with which each call's start is compared."""
    on_reply = recorder.Recorder.on_reply

    def without_time(self: recorder.Recorder, *arguments: object) -> None:
        self.now_s = 0.0
        on_reply(self, *arguments)  # type: ignore[arg-type]

    patch.setattr(recorder.Recorder, "on_reply", without_time)
