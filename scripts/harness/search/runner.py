"""Run each scenario in a fork of a warm cluster, search for one that fails, and shrink it."""

from __future__ import annotations

import gc
import logging
import os
import signal
import traceback
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from random import Random
from typing import Final, NamedTuple

from msgspec import msgpack
from msgspec.structs import replace

from kvnode.core.paxos.register import InvariantViolation
from scripts.harness.search.arguments import parameters
from scripts.harness.search.calls import CALLS
from scripts.harness.search.cluster import Cluster
from scripts.harness.search.draw import STARTS, Draw, draw_start, with_majority
from scripts.harness.search.holds import Holds, Point
from scripts.harness.search.scenario import Scenario
from scripts.harness.search.script import STEP_DEFAULTS, Script, Start, Step, format_script
from scripts.harness.search.situations import Archive, Situation, observe
from scripts.harness.search.trace import trace
from scripts.harness.simulator.marks import counting
from scripts.harness.simulator.mutants import find_mutant
from scripts.harness.simulator.patching import Patcher
from scripts.harness.simulator.violation import Violation

EXCEPTION: Final = "exception"
"""The name of the failed check if a node, a client or the harness has raised an exception."""
_CPU_S_MAX: Final = 60
_SCENARIOS_PER_SHAPE: Final = 50
"""How often the search draws another cluster. Warming one up costs as much as several scenarios."""
_MAJORITY_FRACTION: Final = 0.4
"""The fraction of the fresh draws whose store has `w = "majority"` instead of a number."""
_FORKS_PER_COPY: Final = 20
"""About this many forks cost as much as warming up another copy of a cluster."""
_COPIES_MAX: Final = 32


class Outcome(NamedTuple):
    """The result of one scenario."""

    script: Script
    """The steps as they were played, without any hold that matched nothing."""
    failure: str
    """The name of the failed check, a colon and the details; or "" if all checks passed."""
    results: dict[int, str]
    situations: Sequence[Situation] = ()
    marks: Sequence[str] = ()
    points: Sequence[Point] = ()
    """The points of the last step, if the scenario was not finished."""

    @property
    def check(self) -> str:
        """The name of the failed check, or ""."""
        return self.failure.partition(":")[0]

    def __str__(self) -> str:
        comment = "".join(f"# {line}\n" for line in self.failure.splitlines())
        return comment + format_script(self.script, self.results)


class Runner:
    """Keeps warm clusters for each start state. The named mutant, if any, is in place until `close`."""

    def __init__(self, mutant: str = "") -> None:
        self._patch = Patcher()
        if mutant:
            find_mutant(mutant)(self._patch)
        self._clusters: dict[Start, list[Cluster]] = {}
        """Identical copies. In a fork, each can play one scenario."""
        self._shortages: Counter[Start] = Counter()
        """How many forks have ended for lack of another copy."""
        self._unreachable: dict[Start, Outcome] = {}
        self._decoder = msgpack.Decoder(list[Outcome])
        for name in CALLS:
            parameters(name)  # otherwise every fork would fill this cache again

    def close(self) -> None:
        """Dispose of the clusters, and remove the mutant."""
        while self._clusters:
            for cluster in self._clusters.popitem()[1]:
                cluster.world.close()
        self._patch.close()

    def run(self, script: Script, seed: int | None = None, *, is_traced: bool = False) -> Outcome:
        """Play `script` and, with a seed, a few random steps after it."""
        if not (copies := self._copies(script.start)):
            return self._unreachable[script.start]
        return self._fork([(copies[0], script)], seed, is_traced=is_traced)[0]

    def run_all(self, scripts: Iterable[Script], *, finishes: bool = True) -> Iterator[Outcome]:
        """Yield the same outcomes as `run`, in order, but play several scripts in each fork.

        A fork, with the pages that it then copies, costs more than a short scenario. Without `finishes`, a scenario
        ends with its last step, and its history is not checked.
        """
        batch: list[tuple[Cluster, Script]] = []
        for script in scripts:
            copies = self._copies(script.start)
            used = sum(cluster in copies for cluster, _ in batch)
            if used == len(copies) or len(batch) == _COPIES_MAX:
                self._shortages[script.start] += used == len(copies)
                yield from self._fork(batch, finishes=finishes)
                batch, used = [], 0
            if copies:
                batch.append((copies[used], script))
            else:
                yield self._unreachable[script.start]
        yield from self._fork(batch, finishes=finishes)

    def _copies(self, start: Start) -> list[Cluster]:
        """Return the clusters of a start state, or none if it is unreachable. One that is in demand gets more."""
        copies = self._clusters.setdefault(start, [])
        wanted = min(_COPIES_MAX, 1 + self._shortages[start] // _FORKS_PER_COPY)
        if len(copies) < wanted and start not in self._unreachable:
            try:
                copies.append(Cluster(start))
            except Exception as error:
                self._unreachable[start] = Outcome(Script(start), _describe(error), {})
        return copies

    def _fork(
        self,
        batch: list[tuple[Cluster, Script]],
        seed: int | None = None,
        *,
        is_traced: bool = False,
        finishes: bool = True,
    ) -> list[Outcome]:
        """Play each script on its cluster, in a child process that leaves this one's clusters as they are."""
        if not batch:
            return []
        source, sink = os.pipe()
        if not (child := os.fork()):
            try:
                gc.disable()  # a collection would copy every page of the parent
                signal.setitimer(signal.ITIMER_VIRTUAL, _CPU_S_MAX)
                outcomes = [_run(*each, seed, is_traced=is_traced, finishes=finishes) for each in batch]
                with open(sink, "wb") as out:
                    out.write(msgpack.encode(outcomes))
            except Exception:
                traceback.print_exc()
            finally:
                os._exit(0)
        os.close(sink)
        with open(source, "rb") as pipe:
            data = pipe.read()
        status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        if data:
            return self._decoder.decode(data)
        if len(batch) > 1:  # find the script that ends the process
            return [self._fork([each], finishes=finishes)[0] for each in batch]
        return [Outcome(batch[0][1], f"{EXCEPTION}: the process ended with status {status} and no result", {})]

    def search(self, seed: int, scenarios: int, openings: Sequence[Script] = ()) -> Iterator[Outcome]:
        """Yield the outcomes of random scenarios. Most continue one of `openings`, or a rare earlier situation."""
        rng, archive, shape = Random(seed), Archive(), STARTS[0]
        kinds = Random(f"stores {seed}")
        for number in range(scenarios):
            if number % _SCENARIOS_PER_SHAPE == 0:
                shape = draw_start(rng)
            script = archive.choose(rng) if rng.random() < min(0.4, number / 100) else None
            if script is None and openings and rng.random() < 0.5:
                start, steps = rng.choice(openings)
                script = Script(start, steps[: rng.randint(1, len(steps))])
            start = shape if rng.random() < 0.4 else rng.choice(STARTS)
            if kinds.random() < _MAJORITY_FRACTION:
                start = with_majority(kinds, shape)
            outcome = self.run(script or Script(start), rng.getrandbits(48))
            if not outcome.failure:
                archive.add(outcome.script, outcome.situations)
            yield outcome

    def shrink(self, outcome: Outcome) -> Outcome:
        """Remove steps, holds and options for as long as the same check fails."""
        before = None
        while before != outcome.script:
            before = outcome.script
            for at in reversed(range(-1, len(before.steps))):
                outcome = self._shrink_step(outcome, at)
        return outcome

    def _shrink_step(self, outcome: Outcome, at: int) -> Outcome:
        for other in map(self.run, _simpler(outcome.script, at)):
            if other.check == outcome.check:
                return other if len(other.script.steps) < len(outcome.script.steps) else self._shrink_step(other, at)
        return outcome


def _simpler(script: Script, at: int) -> Iterator[Script]:
    """Yield the scripts that lack the step at index `at`, or a part of it. The index -1 stands for the start."""
    start, steps = script
    if at < 0:
        plain = replace(start, state="absent" if start.state == "absent" else "value", key="a", level="strong")
        starts = [replace(plain, state="absent"), plain, replace(start, w=1, r=1), replace(start, q1=0, q2=0)]
        starts += [replace(start, ttl=None), replace(start, large=False, evicts=False), replace(start, cached=True)]
        yield from (Script(other, steps) for other in starts if other != start)
    elif at < len(steps):
        yield Script(start, steps[:at] + steps[at + 1 :])
        yield from (Script(start, (*steps[:at], step, *steps[at + 1 :])) for step in _simpler_steps(steps[at]))


def _simpler_steps(step: Step) -> Iterator[Step]:
    for point in step.hold:
        yield replace(step, hold=tuple(other for other in step.hold if other != point))
    for name in (
        "jitter",
        "delay",
        "times",
        "ms",
        "exactly_once",
        "complete",
        "ttl",
        "expect",
        "w",
        "r",
        "timeout",
        "id",
        "also",
        "on_handle",
        "token",
        "us",
    ):
        if getattr(step, name) != STEP_DEFAULTS[name]:
            yield replace(step, **{name: STEP_DEFAULTS[name]})


def _run(cluster: Cluster, script: Script, seed: int | None, *, is_traced: bool, finishes: bool) -> Outcome:
    logging.getLogger("kvclient").setLevel(logging.CRITICAL)
    failure, situations = "", list[Situation]()

    async def play() -> None:
        # A second run would not do: the first would report the error of a task that is about to be awaited.
        await _play(scenario, script, seed, situations)
        if finishes:
            await scenario.finish()

    with Patcher() as patch, counting() as marks:
        scenario = Scenario(cluster, Holds(cluster, patch))
        if is_traced:
            trace(scenario)
        try:
            cluster.world.run(play())
        except Exception as error:
            failure = _describe(error)
    points = () if finishes else scenario.holds.passed
    return Outcome(Script(script.start, scenario.steps), failure, scenario.results(), situations, list(marks), points)


def _describe(error: Exception) -> str:
    for each in (error, error.__cause__):  # the simulation wraps what a node or a client raises
        if isinstance(each, Violation):
            return str(each)
        if isinstance(each, InvariantViolation):
            return f"invariant violated: {each}"
    return f"{EXCEPTION}: {''.join(traceback.format_exception(error.__cause__ or error, limit=-4))}"


async def _play(scenario: Scenario, script: Script, seed: int | None, situations: list[Situation]) -> None:
    began_ns = scenario.now_ns()
    for step in script.steps:
        await scenario.play(step)
    if seed is not None:
        rng = Random(seed)
        draw = Draw(scenario, rng)
        for left in reversed(range(rng.randint(1, 4 if scenario.steps else 8))):
            if draw.seems_lost():  # another write would hide the loss
                break
            step = draw.step()
            await scenario.play(step, draw.chooser(step))
            situations += observe(scenario, (scenario.now_ns() - began_ns) / 1e9)
            if (probe := draw.probe(is_last=not left)) is not None:
                await scenario.play(probe)
