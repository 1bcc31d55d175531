"""Follows a schedule of random faults on real nodes, in a thread of its own."""

from __future__ import annotations

import asyncio
import random
import threading
import time
from collections.abc import Iterable
from contextlib import ExitStack
from typing import Any, Final

from kvnode.faults import call_faults
from kvnode.faults.schedule import CALLS, chosen_kinds, partitioning, schedule
from kvnode.local.process_faults import ProcessFaults

KINDS: Final = ("kill", "pause", "partition")
"""The faults of real nodes, which are the default."""
CALM_S: Final = (1.0, 3.0)
"""Shortest and longest pause between the faults of real nodes, in seconds. It leaves healthy calls to compare with."""
CALM_WITH_CALLS_S: Final = (4.0, 8.0)
"""The same if calls get faults too. A line needs several calls to meet them all, and makes few during an outage."""
FAULT_S: Final = (0.5, 8.0)
"""Shortest and longest duration of a fault of real nodes, in seconds. The long ones outlast the default timeout."""
RECOVERY_S: Final = 1.0
"""How long `Chaos` waits after its faults end, so that clients reconnect."""


class Chaos:
    """A context manager, for `with` or `async with`, that injects random faults into real nodes and their calls."""

    def __init__(self, faults: ProcessFaults, seed: int, kinds: Iterable[str] | None) -> None:
        """Raises ValueError if a kind is unknown, or impossible in this cluster."""
        possible = [kind for kind in KINDS if faults.can_partition or kind != "partition"]
        self._kinds = chosen = chosen_kinds(kinds, possible)
        rng = random.Random(seed)
        injectors = {"kill": faults.kill, "pause": faults.pause, "partition": partitioning(faults, rng)}
        self._faults = faults
        self._seed = seed
        self._running = ExitStack()
        calm_s = CALM_WITH_CALLS_S if CALLS in chosen else CALM_S
        self._pauses = schedule(faults, rng, [injectors[kind] for kind in KINDS if kind in chosen], calm_s, FAULT_S)
        self._ending = threading.Event()
        self._thread = threading.Thread(target=self._inject, name="kvnode-chaos", daemon=True)
        self._error: Exception | None = None

    def _inject(self) -> None:
        try:
            for pause_s in self._pauses:
                if self._ending.wait(pause_s):
                    return
        except Exception as error:  # such as a node that does not restart
            self._error = error

    def __enter__(self) -> None:
        if disturbs_calls(self):
            self._running.enter_context(call_faults.injecting(self._faults._log, self._seed))
        disturb_nodes(self, self._running)

    def __exit__(self, *error: Any) -> None:
        self._running.__exit__(*error)

    def _heal(self) -> None:
        self._ending.set()
        self._thread.join()
        self._faults.heal()
        if self._error is not None:
            raise self._error
        time.sleep(RECOVERY_S)

    async def __aenter__(self) -> None:
        self.__enter__()

    async def __aexit__(self, *error: Any) -> None:
        await asyncio.to_thread(self.__exit__, *error)


# `kvnode chaos` begins the two kinds of fault at different times. These are no methods, because those would be public.


def disturbs_calls(chaos: Chaos) -> bool:
    """Return whether the calls of programs get faults too."""
    return CALLS in chaos._kinds


def disturb_nodes(chaos: Chaos, stack: ExitStack) -> None:
    """Begin the faults of the nodes, which last until `stack` is closed."""
    if chaos._kinds != [CALLS]:
        chaos._thread.start()
        stack.callback(chaos._heal)
