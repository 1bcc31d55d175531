"""Give each simulated node a processor of its own, on which the work on a key takes virtual time.

Otherwise a callback takes the same time for 256 keys as for one, and no load can overload a node or delay a call.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from kvnode.core.paxos.register import Register
from kvnode.testing.simulation.loop import SimLoop
from kvnode.testing.simulation.processes import SimProcess

COSTS_S = {"prepare": 12e-6, "accept": 35e-6, "commit": 12e-6, "holds_just": 12e-6, "settle": 12e-6, "remove": 12e-6}
"""A replica's time for each step of a key. This is a model, in which a purge costs about 0.6 of a put."""


def charge_for_keys(patch: pytest.MonkeyPatch, loop: SimLoop, slowdown: float = 1.0) -> None:
    """Pause a node after each callback for as long as its steps take, multiplied by `slowdown`."""
    busy_until_s: dict[SimProcess, float] = {}

    def resume(process: SimProcess) -> None:
        if busy_until_s[process] > loop.now_s:
            loop.post(loop.kernel, busy_until_s[process], resume, process)
        else:
            del busy_until_s[process]
            loop.resume(process)

    def charged(step: Callable[..., Any], cost_s: float) -> Callable[..., Any]:
        def perform(*arguments: Any) -> Any:
            process = loop.current
            if process not in busy_until_s:
                busy_until_s[process] = loop.now_s
                loop.pause(process)
                loop.post(loop.kernel, loop.now_s + cost_s, resume, process)
            busy_until_s[process] += cost_s
            return step(*arguments)

        return perform

    for name, cost_s in COSTS_S.items():
        patch.setattr(Register, name, charged(getattr(Register, name), cost_s * slowdown))
