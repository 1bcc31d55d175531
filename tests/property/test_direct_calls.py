"""A sync client's calls have the same effects on its threads' own sockets as on its event loop (decision 0012).

A seed draws calls, and a fault for some of their requests. One client makes the calls on the event loop, while the
nodes record their replies. A second client makes them directly, and gets the recorded replies. Both must send the same
requests, return the same results, and be in the same state after each call.

The clients' clock moves only when a fault moves it, so the machine's speed decides nothing.
"""

from __future__ import annotations

import asyncio
import copy
import random
import time
from collections import defaultdict, deque
from collections.abc import Callable
from enum import Enum, auto
from functools import partial
from typing import Any, NamedTuple

import msgspec
import pytest
from support.scripted_cluster import DROP, HOLD, Node, make_cluster, served, set_hedging, with_w_1

import kvclient
import kvclient.sync
from kvclient import runtime
from kvclient.net.connections import direct, direct_connection
from kvclient.net.routing import router
from kvclient.ops.requests import retry, strong_write
from kvclient.sync_runner import event_loop
from kvclient.sync_runner.thread import Thread
from kvclient.wire.write_flags import is_convertible
from kvnode.core.model.version import version_successor
from kvnode.server import messages as m

__all__ = ["make_cluster", "served"]

pytestmark = pytest.mark.patches

CALLS = 16
TIMEOUT_S = 0.01
"""All calls together take less than `liveness.TICK_S`, so no periodic check runs beside them."""
DELAY_S = 0.001
HANG_S = 60
"""After this much real time, the clock runs by itself, so that a call which would hang fails the test."""
SIZES = (1, 1, 1, direct.CONTENT_BYTES_MAX - 1, direct.CONTENT_BYTES_MAX, 150_000)
"""With its tag, a value is small, just fits on a direct connection, just does not, or takes several socket reads."""


class Fault(Enum):
    NONE = auto()
    SLOW = auto()
    """The reply comes in time, but after the calling thread has passed the request to the loop."""
    LATE = auto()
    """The reply comes after the timeout, just before the reply to the node's next request."""
    LOST = auto()
    """The node runs the request, and never replies."""
    CRASH = auto()
    """The node runs the request, and closes all its connections."""
    RESET = auto()
    """The node runs the request, and closes only the connection on which it came."""
    OVERLOADED = auto()
    NO_QUORUM = auto()
    IN_DOUBT = auto()
    INVALID = auto()
    ASKS_FOR_STRONG = auto()
    OVERTAKEN = auto()
    """The reply is slow, and offers a newer version if the request is a write with a version (R224)."""


CLOSING = frozenset({Fault.CRASH, Fault.RESET})


class Step(NamedTuple):
    method: str
    arguments: tuple[Any, ...]
    options: dict[str, Any]
    faults: list[Fault]
    """The faults of the call's first requests."""


def draw_step(draw: random.Random, *, is_last: bool) -> Step:
    key = draw.choice(["a", "a", "b"])
    value = draw.choice([draw.randrange(100), draw.randbytes(1) * draw.choice(SIZES)])
    level = {"consistency": draw.choice(["eventual", "quorum", "strong"])}
    calls: list[tuple[str, tuple[Any, ...], dict[str, Any]]] = [
        ("get", (key,), level),
        ("get", (key,), {"consistency": "session"}),
        ("get", (key,), level | {"max_age": 60}),
        ("get", (key,), {"max_age": 60}),
        ("exists", (key,), level),
        ("put", (key, value), level),
        ("put", (key, value), {"ttl": 60}),
        ("put", (key, value), {"exactly_once": False}),
        ("put", (key, value), {"create": True}),
        ("delete", (key,), level),
        ("incr", (key,), {}),
        ("touch", (key, 60), {}),
    ]
    if is_last:  # once a connection has closed, the time of the reconnection would decide the routes of further calls
        # Only on the loop does a reset close the main connection, so a call that retries could take another route.
        unrepeatable = Step("put", (key, 1), {"exactly_once": False}, [Fault.RESET])
        return draw.choice([unrepeatable, Step(*draw.choice(calls), [Fault.CRASH])])
    faults = [fault for fault in Fault if fault not in CLOSING]
    first = draw.choice([Fault.NONE, draw.choice(faults)])
    return Step(*draw.choice(calls), [first, draw.choice([Fault.NONE, Fault.OVERTAKEN, *draw.choices(faults, k=2)])])


def wait_until(is_true: Callable[[], object]) -> None:
    until_s = time.monotonic() + HANG_S
    while not is_true():
        assert time.monotonic() < until_s
        time.sleep(0.0002)


def new_loop() -> asyncio.AbstractEventLoop:
    """Return asyncio's own loop, because the timers of uvloop would ignore the test's clock."""
    loop = asyncio.new_event_loop()
    loop.time = runtime.monotonic_s
    return loop


def fields(request: Any) -> tuple[Any, ...]:
    """Return what a request says. Of its number, only the flag counts, because each connection has its own numbers."""
    return type(request).__name__, is_convertible(request.number), *msgspec.structs.astuple(request)[1:]


class Run:
    """One client's way through the steps. It repeats the replies of the run `recorded`, if that is given."""

    def __init__(self, cluster: Any, recorded: Run | None = None) -> None:
        self.cluster = cluster
        self.recorded = recorded
        self.replies: dict[str, deque[tuple[Any, Any]]] = defaultdict(deque)
        self.observations: list[dict[str, Any]] = []
        self.direct_requests = 0
        self._hangs_at_s = time.monotonic() + HANG_S
        self._now_s = 1000.0
        self._thread: Thread
        self._crash: asyncio.Task[None]
        self._faults: deque[Fault] = deque()
        self._requests: dict[str, list[Any]] = defaultdict(list)
        self._late: dict[str, list[tuple[Any, Any]]] = defaultdict(list)

    def play(self, steps: list[Step], *, is_direct: bool) -> None:
        for node in self.cluster.nodes:
            node.rule = partial(self._on_request, node)
            asyncio.run_coroutine_threadsafe(self._restart(node), self.cluster.loop).result()
        with pytest.MonkeyPatch.context() as patch:
            self._control_time_and_chance(patch)
            if not is_direct:
                patch.setattr(Thread, "run_here", Thread.run)
            with kvclient.sync.connect([node.address for node in self.cluster.nodes]) as kv:
                set_hedging(kv, is_allowed=False)
                self._thread = kv._shared.here()
                wait_until(lambda: len(self._thread.call(self._thread.kv._pool.router.others)) == 3)
                for number, step in enumerate(steps):
                    if number % 2 == 0:  # so some late replies find their direct connection closed, and others do not
                        self._thread.call(self._thread.kv._pool.direct.tick)
                    if is_direct:
                        wait_until(lambda: self._thread.call(self._has_idle_connections))
                    self._call(kv, step)
        self.direct_requests = sum(len(node.extra_requests) for node in self.cluster.nodes)

    async def _restart(self, node: Node) -> None:
        await node.stop()
        await node.start()

    def _control_time_and_chance(self, patch: pytest.MonkeyPatch) -> None:
        for module in (runtime, direct, direct_connection):
            patch.setattr(module, "monotonic_s", lambda: self._now_s + max(0.0, time.monotonic() - self._hangs_at_s))
        patch.setattr(event_loop, "new_loop", new_loop)
        patch.setattr(direct, "WAIT_S_MAX", DELAY_S / 2)
        # A direct request counts as load for a moment after its timeout, so a session read could choose another node.
        patch.setattr(router, "_load", lambda link: 0)
        patch.setattr(retry, "PAUSE_S", 0.0)
        patch.setattr(strong_write, "PAUSE_S", 0.0)
        patch.setattr(retry, "OVERLOAD_PAUSE_S", 0.0)
        patch.setattr(runtime, "fraction", lambda: 0.0)
        patch.setattr(runtime, "random_bytes", random.Random(0).randbytes)

    def _has_idle_connections(self) -> bool:
        """Return whether the next call finds a direct connection to each node. If not, ask for those that it lacks."""
        pool = self._thread.kv._pool
        nodes = pool.direct._nodes
        lacking = [link for link in pool.links.values() if link not in nodes or not nodes[link].idle]
        for link in lacking * direct.MISSES_MIN:
            pool.direct._note_miss(link)
        return not lacking

    def _call(self, kv: kvclient.sync.Kv, step: Step) -> None:
        self._faults = deque(step.faults)
        self._requests = defaultdict(list)
        try:
            result = getattr(kv, step.method)(*step.arguments, **step.options, timeout=TIMEOUT_S)
            if isinstance(result, kvclient.Item):
                result = result.key, result.value, result.etag, result.expires_at
        except kvclient.KvError as error:
            # The text names the node as unreachable only once the client has found its main connection closed.
            text = "" if CLOSING.intersection(step.faults) else str(error)
            result = type(error), error.outcome, error.retryable, text
        self.observations.append({"result": result, "requests": self._requests, **self._thread.call(self._state)})

    def _state(self) -> dict[str, Any]:
        context = self._thread.kv._context
        cached = context.cache._known.items()
        return {
            "versions": {key: (known.version, known.holder) for key, known in context.seen._keys.items()},
            "cache": {name: (entry.began_s, entry.plan, entry.reply.result().body) for name, entry in cached},
            "series": (
                context.series.id,
                [context.series.first_incomplete(b"default\0" + key) for key in (b"a", b"b")],
            ),
        }

    # -- on the nodes' thread

    def _on_request(self, node: Node, request: Any) -> Any:
        if isinstance(request, m.Get) and request.timeout_ms == 1:
            return HOLD  # sent after the deadline (R111), so it may arrive during the next call
        self._requests[node.name].append(fields(request))
        for peer, reply in self._late.pop(node.name, []):
            peer.send(reply)
        fault = self._faults.popleft() if self._faults else Fault.NONE
        reply = self._reply(node, request, fault)
        if fault is Fault.RESET:
            return DROP
        if fault is Fault.CRASH:
            self._crash = self.cluster.loop.create_task(node.stop())
            return HOLD
        if fault in (Fault.SLOW, Fault.OVERTAKEN, Fault.LATE, Fault.LOST):
            self._now_s += DELAY_S
            link = next(link for link in self._thread.kv._pool.links.values() if link.name == node.name)
            wait_until(lambda: link.requests.pending)
        if fault in (Fault.LATE, Fault.LOST):
            self.cluster.loop.call_soon(self._time_out, node, request, reply, fault)
            return HOLD
        return reply

    def _time_out(self, node: Node, request: Any, reply: Any, fault: Fault) -> None:
        if fault is Fault.LATE:
            self._late[node.name] += [(peer, reply) for peer, held in node.held if held is request]
        self._now_s += TIMEOUT_S
        self._thread._post(lambda: None)  # wakes the loop, which then finds its timer due

    def _reply(self, node: Node, request: Any, fault: Fault) -> Any:
        if self.recorded is None:
            reply = self._new_reply(node, request, fault)
            self.replies[node.name].append((fields(request), reply))
            return reply
        replies = self.recorded.replies[node.name]
        if not replies or replies[0][0] != fields(request):
            return node.failed(request, kvclient.InvalidRequest.code, text="the other client did not send this")
        reply = copy.copy(replies.popleft()[1])
        reply.number = request.number
        return reply

    def _new_reply(self, node: Node, request: Any, fault: Fault) -> Any:
        if fault is Fault.OVERLOADED:
            return node.failed(request, kvclient.Overloaded.code)
        if fault is Fault.NO_QUORUM:
            return node.failed(request, kvclient.QuorumUnreachable.code)
        if fault is Fault.INVALID:
            return node.failed(request, kvclient.InvalidRequest.code)
        if fault is Fault.ASKS_FOR_STRONG and is_convertible(request.number):
            return m.TimestampReply(request.number, b"")
        if fault is Fault.OVERTAKEN and isinstance(request, m.Write) and request.stamp:
            return m.TimestampReply(request.number, b"\0" + version_successor(request.stamp[1:]))
        reply = self.cluster.answer(request, node.index)
        self.cluster.world.run()  # after an outdated reply, the client would ask two nodes, whose replies race
        return node.failed(request, kvclient.QuorumUnreachable.code, "unknown") if fault is Fault.IN_DOUBT else reply


@pytest.mark.sampled(8)
@pytest.mark.parametrize("seed", range(32))
@with_w_1  # the calls at the strong level cover the default writes
def test_direct_calls_have_the_same_effects_as_calls_on_the_event_loop(served: Any, seed: int) -> None:
    draw = random.Random(seed)
    steps = [draw_step(draw, is_last=number == CALLS - 1) for number in range(CALLS)]
    on_loop = Run(served)
    on_loop.play(steps, is_direct=False)
    on_thread = Run(served, recorded=on_loop)
    on_thread.play(steps, is_direct=True)
    assert on_loop.direct_requests == 0 < on_thread.direct_requests
    for step, expected, actual in zip(steps, on_loop.observations, on_thread.observations, strict=True):
        assert actual == expected, f"{step.method} with {step.options} and {step.faults}"
