"""Helpers for exact message schedules in a `World`, and for scenarios that run with and without a protocol rule.

Tests can intercept messages and release them later, or crash a coordinator in the middle of a proposal.

A scenario asserts its property with `claim`. When a mutant disables the rule, the scenario must fail a claim or violate
an invariant. Any other exception means that the scenario itself is wrong.
"""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

import pytest

from kvclient.wire.frames import pack
from kvnode.core.paxos.register import InvariantViolation
from kvnode.server import messages as m
from support.world import Call, World

SENDING_S = 2.2
"""After this long, a write no longer counts as in flight, so a replica without it gets a read repair (R176)."""


class Broken(AssertionError):
    """A scenario's claim does not hold."""


def claim(holds: object, what: str) -> None:
    """Raise Broken with the message `what` unless `holds` is true."""
    if not holds:
        raise Broken(what)


@dataclass(frozen=True)
class Case:
    """A counterexample: the protocol rules that prevent it, its scenario, and the mutant that disables those rules."""

    rules: str
    scenario: Callable[[], None]
    mutant: Callable[[pytest.MonkeyPatch], None]

    @property
    def name(self) -> str:
        """The test id, made of the names of the scenario and the mutant."""
        return f"{self.scenario.__name__}-{self.mutant.__name__}"


def both_ways(cases: list[Case]) -> tuple[Callable[..., None], Callable[..., None]]:
    """Return two parametrized tests for `cases`: each scenario passes normally, and fails under its mutant.

    The markers of a scenario, such as `reaches`, apply to the first test.
    """
    scenarios = [
        pytest.param(scenario, id=scenario.__name__, marks=getattr(scenario, "pytestmark", ()))
        for scenario in {case.scenario.__name__: case.scenario for case in cases}.values()
    ]

    @pytest.mark.parametrize("scenario", scenarios)
    def holds(scenario: Callable[[], object]) -> None:
        scenario()

    @pytest.mark.patches
    @pytest.mark.sampled(1)
    @pytest.mark.parametrize("case", cases, ids=lambda case: case.name)
    def breaks(case: Case, monkeypatch: pytest.MonkeyPatch) -> None:
        case.mutant(monkeypatch)
        with pytest.raises((Broken, InvariantViolation)):
            case.scenario()

    return holds, breaks


def is_of(message: Any, kinds: Collection[type[m.Message] | int]) -> bool:
    """Return whether `message` has one of the types, or is a `PurgeStep` with one of the steps."""
    return type(message) in kinds or (type(message) is m.PurgeStep and message.step in kinds)


@dataclass
class Caught:
    """Intercepts matching messages while `is_catching` is true. `release` puts them back on their links, in order."""

    world: World
    kinds: frozenset[type[m.Message] | int]
    source: int | None
    target: int | None
    messages: list[tuple[int, int, Any]] = field(default_factory=list)
    is_catching: bool = True
    has_caught: bool = False

    def takes(self, source: int, target: int, message: Any) -> bool:
        """Intercept a message if it matches, and return whether it did."""
        if not self.is_catching or (self.kinds and not is_of(message, self.kinds)):
            return False
        if self.source not in (None, source) or self.target not in (None, target):
            return False
        self.messages.append((source, target, message))
        self.has_caught = True
        return True

    def wait(self, within_s: float = 300.0) -> None:
        """Advance time until a message has been intercepted."""
        self.world.run(within_s, until=lambda: self.messages)
        assert self.messages, f"no message was intercepted within {within_s:g} s"

    def stop(self) -> None:
        """Stop intercepting. Messages that were already intercepted stay withheld."""
        self.is_catching = False

    def release(self, *, target: int | None = None) -> None:
        """Put the intercepted messages (only those to `target`, if given) back on their links, and stop."""
        self.is_catching = False
        rest = []
        for message in self.messages:
            if target in (None, message[1]):
                self.world.queues.setdefault(message[:2], deque()).append(pack(message[2]))
            else:
                rest.append(message)
        self.messages = rest


_required: list[tuple[str, Caught]] = []
"""The interceptions of the running test that must match a message, each with the line that started it."""


def unmatched_catches() -> list[str]:
    """Return the lines whose `catch` has intercepted nothing since the previous call."""
    lines = {line for line, _ in _required} - {line for line, caught in _required if caught.has_caught}
    _required.clear()
    return sorted(lines)


def catch(
    world: World,
    *kinds: type[m.Message] | int,
    source: int | None = None,
    target: int | None = None,
    optional: bool = False,
) -> Caught:
    """Start intercepting messages of the given types from `source` to `target`. Omitted filters match everything.

    The test fails if no message matches, because it then did not run its schedule. Set `optional` for messages that
    must not be sent, or that are withheld only as a precaution.
    """
    caught = Caught(world, frozenset(kinds), source, target)
    if not optional:
        caller = sys._getframe(1)
        _required.append((f"{caller.f_code.co_filename}:{caller.f_lineno}", caught))
    before = world.on_post
    world.on_post = lambda a, b, message: not caught.takes(a, b, message) and before(a, b, message)
    return caught


def watch(world: World, *kinds: type[m.Message] | int) -> list[tuple[int, int, Any]]:
    """Return a list that records each further message of the given types as (source, target, message)."""
    sent: list[tuple[int, int, Any]] = []
    before = world.on_post

    def note(source: int, target: int, message: Any) -> bool:
        if is_of(message, kinds):
            sent.append((source, target, message))
        return before(source, target, message)

    world.on_post = note
    return sent


def propose_and_die(world: World, at: int, start: Callable[[], Call]) -> Call:
    """Call `start` to begin a mutation at node `at`, let only that node accept it, then crash and restart it."""
    accepts = catch(world, m.Accept, source=at)
    call = start()
    world.run()
    accepts.stop()
    assert accepts.messages, "the proposal was not made"
    assert call.reply is None, "the proposal was decided"
    world.crash(at)
    world.restart(at)
    return call


@contextmanager
def isolated(world: World, *indexes: int) -> Iterator[None]:
    """Partition the given nodes from all others for the duration of the block.

    Messages across the partition are lost.
    """
    pairs = [(one, other) for one in indexes for other in range(len(world.hosts)) if other not in indexes]
    for one, other in pairs:
        world.cut(one, other)
    yield
    for one, other in pairs:
        world.reconnect(one, other)


def trio(seed: int = 0, *, old: bytes | None = None) -> tuple[World, int, int, int]:
    """Return a three-node world and the replicas of "k" in preference order.

    `old`, if given, is written through the first.
    """
    world = World(3, seed)
    a, b, c = world.owners("k")
    if old is not None:
        put(world, old, a)
        settle(world)
    return world, a, b, c


def put(world: World, value: bytes, at: int, key: str = "k", **options: Any) -> Call:
    """Run a strong put to completion, and assert that it was applied."""
    return applied(world, world.put(key, value, at, **options))


def write(world: World, value: bytes, at: int, key: str = "k", **options: Any) -> Call:
    """Run an eventual write to completion, and assert that it was applied."""
    return applied(world, world.write(key, value, at, **options))


def applied(world: World, call: Call) -> Call:
    """Run until `call` has a reply, assert that it was applied, and return the call."""
    assert finished(world, call, 1.0).kind is m.Applied, call.reply
    return call


def restart_all(world: World) -> None:
    """Crash all nodes at once, as in a power failure, and restart them."""
    for index in range(len(world.hosts)):
        world.crash(index)
    for index in range(len(world.hosts)):
        world.restart(index)


def finished(world: World, call: Call, within_s: float = 8.0) -> Call:
    """Run until `call` has a reply, for at most `within_s` simulated seconds, and return the call."""
    world.run()
    if call.reply is None:
        world.run(within_s)
    assert call.reply is not None, "the call got no reply"
    return call


def settle(world: World, elapsed_s: float = 0.2) -> None:
    """Run until pending commit notifications and repairs have arrived, and check the invariants."""
    world.run(elapsed_s)
    world.invariants()


def read_local(world: World, at: int, key: str = "k") -> bytes | None:
    """Return the value of an eventual read with R=1 at node `at`."""
    call = world.get(key, at, strong=False)
    world.run()
    return call.value
