"""Random faults from a seed: the schedule that real and simulated clusters share, and its thread for real nodes."""

from __future__ import annotations

import asyncio
import random
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack
from typing import Any, Final

from kvnode.faults import call_faults
from kvnode.faults.interface import Faults
from kvnode.local.process_faults import ProcessFaults

KINDS: Final = ("kill", "pause", "partition")
"""The faults of real nodes, which are the default."""
CALLS: Final = "calls"
ALL: Final = "all"
CALM_S: Final = (1.0, 3.0)
"""Shortest and longest pause between the faults of real nodes, in seconds. It leaves healthy calls to compare with."""
CALM_WITH_CALLS_S: Final = (4.0, 8.0)
"""The same if calls get faults too. A line needs several calls to meet them all, and makes few during an outage."""
FAULT_S: Final = (0.5, 8.0)
"""Shortest and longest duration of a fault of real nodes, in seconds. The long ones outlast the default timeout."""
RECOVERY_S: Final = 1.0
"""How long `Chaos` waits after its faults end, so that clients reconnect."""

Inject = Callable[..., None]
"""Injects one kind of fault into the nodes that it is called with."""


def chosen_kinds(kinds: Iterable[str] | None, of_nodes: Sequence[str]) -> list[str]:
    """Return the kinds that a user's choice stands for, in a fixed order. Raises ValueError."""
    possible = [*of_nodes, CALLS]
    chosen = of_nodes if kinds is None else [kinds] if isinstance(kinds, str) else list(kinds)
    wrong = [kind for kind in chosen if kind not in (*possible, ALL)]
    if wrong or not chosen:
        problem = f"this cluster cannot have the fault {wrong[0]!r:.80}" if wrong else "no fault is chosen"
        raise ValueError(f"{problem}; choose from {', '.join(possible)}, {ALL}")
    return [kind for kind in possible if kind in chosen or ALL in chosen]


def draw_s(rng: random.Random, least_s: float, most_s: float) -> float:
    """Draw a duration from a log-uniform distribution."""
    return float(least_s * (most_s / least_s) ** rng.random())


def partitioning(faults: Faults, rng: random.Random) -> Inject:
    """Return a fault that cuts each of its nodes off from all others, sometimes in only one direction."""
    return lambda *nodes: faults.partition("/".join(nodes), one_way=rng.random() < 0.25)


def schedule(
    faults: Faults,
    rng: random.Random,
    kinds: Sequence[Inject],
    calm_s: tuple[float, float],
    fault_s: tuple[float, float],
) -> Iterator[float]:
    """Alternate forever between calm and one or two kinds of fault. The caller sleeps for each yielded duration."""
    nodes = faults._nodes
    while kinds:
        yield draw_s(rng, *calm_s)
        for kind in rng.sample(kinds, rng.randint(1, min(2, len(kinds)))):
            kind(*rng.sample(nodes, rng.randint(1, len(nodes))))
        yield draw_s(rng, *fault_s)
        faults.heal()


class Chaos:
    """A context manager, for `with` or `async with`, that injects random faults into real nodes and their calls."""

    def __init__(self, faults: ProcessFaults, seed: int, kinds: Iterable[str] | None) -> None:
        """Raises ValueError if a kind is unknown, or impossible in this cluster."""
        self._kinds = chosen = chosen_kinds(
            kinds, [kind for kind in KINDS if faults.can_partition or kind != "partition"]
        )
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
        if CALLS in self._kinds:
            self._running.enter_context(call_faults.injecting(self._faults._log, self._seed))
        self._disturb_nodes(self._running)

    def _disturb_nodes(self, stack: ExitStack) -> None:
        """Begin the faults of the nodes, which last until `stack` is closed."""
        if self._kinds != [CALLS]:
            self._thread.start()
            stack.callback(self._heal)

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
