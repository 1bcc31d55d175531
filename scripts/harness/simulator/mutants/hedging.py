"""Mutants that mishandle the earlier attempts of a hedged write (R104)."""

from __future__ import annotations

from typing import Any

from kvclient.ops.requests.eventual_write import PutAttempts
from scripts.harness.simulator.patching import Patcher


def hedged_write_uses_both_timestamps(patch: Patcher) -> None:
    """Still send an eventual write with its overdue timestamp, after the hedge has obtained another."""

    def hedge(loop: PutAttempts, link: Any, late: Any) -> Any:
        return loop._failover.hedge(link, late, loop._send)

    patch.setattr(PutAttempts, "_hedge", hedge)
