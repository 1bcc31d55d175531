"""Exact schedules over a `World`: messages caught on their way and poured back later, proposals that die with their
coordinator; and scenarios that run twice, with their rule and without it.

A scenario states what must hold with `claim`.  Run without its rule, it must end in a broken claim or in an invariant
violation: any other exception says that the scenario itself is wrong.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

import pytest
from world import Call, World

from kvclient.wire import messages as m
from kvclient.wire.frames import pack
from kvnode.core.paxos.register import InvariantViolation


class Broken(AssertionError):
    """A claim of a scenario does not hold."""


def claim(holds: object, what: str) -> None:
    """Raise Broken unless `holds`."""
    if not holds:
        raise Broken(what)


@dataclass(frozen=True)
class Case:
    """One counterexample: the rules that exclude it, the scenario, and the mutant that switches the rule off."""

    rules: str
    scenario: Callable[[], None]
    mutant: Callable[[pytest.MonkeyPatch], None]

    @property
    def name(self) -> str:
        """A name for the test: the scenario's and the mutant's."""
        return f"{self.scenario.__name__}-{self.mutant.__name__}"


def both_ways(cases: list[Case]) -> tuple[Callable[..., None], Callable[..., None]]:
    """Return the two tests of a module's cases: each scenario holds, and breaks once its rule is switched off."""
    scenarios = {case.scenario.__name__: case.scenario for case in cases}

    @pytest.mark.parametrize("scenario", scenarios.values(), ids=scenarios)
    def holds(scenario: Callable[[], object]) -> None:
        scenario()

    @pytest.mark.patches
    @pytest.mark.parametrize("case", cases, ids=lambda case: case.name)
    def breaks(case: Case, monkeypatch: pytest.MonkeyPatch) -> None:
        case.mutant(monkeypatch)
        with pytest.raises((Broken, InvariantViolation)):
            case.scenario()

    return holds, breaks


@dataclass
class Caught:
    """Messages taken off their links while `is_catching`; `pour` puts them back, in their order."""

    world: World
    kinds: frozenset[type[m.Message]]
    source: int | None
    target: int | None
    messages: list[tuple[int, int, Any]] = field(default_factory=list)
    is_catching: bool = True

    def takes(self, source: int, target: int, message: Any) -> bool:
        """Take a message if it is one to be caught."""
        if not self.is_catching or (self.kinds and type(message) not in self.kinds):
            return False
        if self.source not in (None, source) or self.target not in (None, target):
            return False
        self.messages.append((source, target, message))
        return True

    def stop(self) -> None:
        """Let later messages pass; those caught stay caught."""
        self.is_catching = False

    def release(self, *, target: int | None = None) -> None:
        """Put what was caught (for `target`, if given) onto its links, and let later messages pass."""
        self.is_catching = False
        rest = []
        for message in self.messages:
            if target in (None, message[1]):
                self.world.queues.setdefault(message[:2], deque()).append(pack(message[2]))
            else:
                rest.append(message)
        self.messages = rest


def catch(world: World, *kinds: type[m.Message], source: int | None = None, target: int | None = None) -> Caught:
    """Catch messages of these kinds (none: all) from `source` to `target` (None: anybody) from now on."""
    caught = Caught(world, frozenset(kinds), source, target)
    before = world.on_post
    world.on_post = lambda a, b, message: not caught.takes(a, b, message) and before(a, b, message)
    return caught


def watch(world: World, *kinds: type[m.Message]) -> list[tuple[int, int, Any]]:
    """Return the list of the messages of these kinds, with source and target, that are sent from now on."""
    sent: list[tuple[int, int, Any]] = []
    before = world.on_post

    def note(source: int, target: int, message: Any) -> bool:
        if type(message) in kinds:
            sent.append((source, target, message))
        return before(source, target, message)

    world.on_post = note
    return sent


def propose_and_die(world: World, at: int, ask: Callable[[], Call]) -> Call:
    """Let `ask` (a mutation at node `at`) be accepted by that node alone, whose process then ends and starts anew."""
    accepts = catch(world, m.Accept, source=at)
    call = ask()
    world.run()
    accepts.stop()
    assert accepts.messages, "the proposal was not made"
    assert call.reply is None, "the proposal was decided"
    world.crash(at)
    world.restart(at)
    return call


@contextmanager
def isolated(world: World, *indexes: int) -> Iterator[None]:
    """Within the block these nodes are cut off from all others; what is sent meanwhile is lost."""
    pairs = [(one, other) for one in indexes for other in range(len(world.hosts)) if other not in indexes]
    for one, other in pairs:
        world.cut(one, other)
    yield
    for one, other in pairs:
        world.reconnect(one, other)


def trio(seed: int = 0, *, old: bytes | None = None) -> tuple[World, int, int, int]:
    """Return a world of three nodes and the owners of "k", primary first, through which `old` was written."""
    world = World(3, seed)
    a, b, c = world.owners("k")
    if old is not None:
        put(world, old, a)
        settle(world)
    return world, a, b, c


def put(world: World, value: bytes, at: int, key: str = "k", **options: Any) -> Call:
    """Run a strong put to its end; it must be applied."""
    return applied(world, world.put(key, value, at, **options))


def write(world: World, value: bytes, at: int, key: str = "k", **options: Any) -> Call:
    """Run an eventual write to its end; it must be applied."""
    return applied(world, world.write(key, value, at, **options))


def applied(world: World, call: Call) -> Call:
    """Run until a call is answered, and return it; it must be applied."""
    assert finished(world, call, 1.0).kind is m.Applied, call.reply
    return call


def restart_all(world: World) -> None:
    """Let every node lose power at once, and start again."""
    for index in range(len(world.hosts)):
        world.crash(index)
    for index in range(len(world.hosts)):
        world.restart(index)


def finished(world: World, call: Call, within_s: float = 8.0) -> Call:
    """Run until a call is answered, and return it."""
    world.run()
    if call.reply is None:
        world.run(within_s)
    assert call.reply is not None, "no answer at all"
    return call


def settle(world: World, elapsed_s: float = 0.2) -> None:
    """Let the marks and repairs that are owed arrive."""
    world.run(elapsed_s)
    world.invariants()


def read_local(world: World, at: int, key: str = "k") -> bytes | None:
    """Return what an eventual read of node `at` alone shows."""
    call = world.get(key, at, strong=False)
    world.run()
    return call.value
