"""Makes small what would take too long or too many: what a purge waits for, where deletes are purged, and what a key
remembers, in some runs.  Minutes of the product are moments here, and a thousand clients are three.

Decides: which waits and bounds are smaller, and by how much.  Safety rests on none of them: R24 lets an outcome be
forgotten by the time of a ballot, whatever the margin; the others only say when something is tried (again).
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

from kvclient.ops import watch
from kvnode.core.model import dedup
from kvnode.rebalance import reconfiguration
from kvnode.repair import purge, row_scanner
from scripts.harness.simulator.patching import Patcher
from scripts.harness.simulator.watchers import WAIT_S

KEPT_MS: Final = 500
"""How long outcomes are kept beyond their deadlines, in place of `window.KEEP_AFTER_DEADLINE_MS`."""
_WAITS: Final[tuple[tuple[Any, str, float], ...]] = (
    (dedup, "KEEP_AFTER_DEADLINE_MS", KEPT_MS),
    (purge, "_QUIET_S", 0.2),
    (purge, "_RETRY_S", 1.0),
    (purge, "_ANSWER_S", 1.0),
    (row_scanner, "_FIRST_S", 0.3),
)
CROWDED_AFTER_MS: Final = 20


@contextmanager
def hastened(*, is_purged: bool, outcomes: int = 0) -> Iterator[None]:
    """While the context lasts let waits be short if deletes are purged, and each key remember so many outcomes, half of
    them beyond their deadlines (0: as many as ever)."""
    smaller = [(watch, "WAIT_S", WAIT_S), (reconfiguration, "_STEP_S", 0.05), *(_WAITS if is_purged else ())]
    if outcomes:
        smaller += [(dedup, "ENTRIES_MAX", outcomes), (dedup, "KEPT_LATE_MAX", outcomes // 2)]
        smaller += [(dedup, "CROWDED_AFTER_MS", CROWDED_AFTER_MS)]
    with Patcher() as patch:
        for module, name, small in smaller:
            patch.setattr(module, name, small)
        yield


def kept_ms(*, is_purged: bool) -> int:
    """Return how long outcomes are kept beyond their deadlines in such a run."""
    return KEPT_MS if is_purged else dedup.KEEP_AFTER_DEADLINE_MS
