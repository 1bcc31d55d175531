"""Keep the garbage collector's pauses short during a chaos run.

The clients share a process with their history. After ten minutes, a full collection of it takes about as long as a
call's timeout, and the verdict would blame the cluster for the calls that fail meanwhile.
"""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import contextmanager

_OLDEST_GENERATION = 2


@contextmanager
def kept_short() -> Iterator[None]:
    """Exempt the survivors of each full collection from later ones, until the block ends."""

    def freeze(phase: str, details: dict[str, int]) -> None:
        if phase == "stop" and details["generation"] == _OLDEST_GENERATION:
            gc.freeze()

    gc.callbacks.append(freeze)
    try:
        yield
    finally:
        gc.callbacks.remove(freeze)
        gc.unfreeze()
