"""The product of every kind of call, every place where it can stop, and every kind of event.

A scenario stops a call at one place, lets one thing happen, and ends with a retry and with reads. The places come from
traces of the call in each setting, so a new message gets its scenarios without a change here. The setting, the nodes,
the arguments and the ending are minor factors, which the seed draws for each scenario.

The seed also adds up to three further calls, before and after the event. A call costs far less than the waits of a
scenario, so they multiply the combinations that a CPU second covers.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from contextlib import closing
from functools import cache
from random import Random
from typing import Final, Literal, NamedTuple

from msgspec.structs import replace

from scripts.harness.search import forms
from scripts.harness.search.arguments import parameters
from scripts.harness.search.calls import CALLS, LISTINGS
from scripts.harness.search.cluster import FIRST_VALUES
from scripts.harness.search.holds import Point
from scripts.harness.search.runner import Runner
from scripts.harness.search.scenario import CLOCK_OFFSET_MS
from scripts.harness.search.script import STORE_TYPES, Script, Start, Step, StoreType, format_line

_OWN, _OTHER = "own", "other"
"""The roles of the node that coordinates the call, and of the one that the stop keeps behind."""
_TRACE_US: Final = 40_000
"""Long enough for the commit notifications, and for the background work that is due after a start."""
_FURTHER_VALUES: Final = (1, 3, 9)
_REPEATS_MAX: Final = 2
"""A third message of one kind on one link is no new place."""


class Setting(NamedTuple):
    """What precedes a call, and the client that makes it."""

    start: Start
    by: str
    before: tuple[Step, ...] = ()

    @property
    def node(self) -> str:
        """The node that the client prefers."""
        return self.by.partition("-")[2]


class Place(NamedTuple):
    """Where a call stops, in terms that apply to every setting."""

    link: str
    """A link or disk, with roles instead of names."""
    kind: str
    number: int
    stops: Literal["all", "some", "none"]
    """How many of those links or disks stop. With "none", the event just happens at that moment."""


class Trace(NamedTuple):
    """The points that a call has passed in one setting."""

    setting: Setting
    stages: dict[Place, list[Point]]


class Case(NamedTuple):
    """One element of the product."""

    type: StoreType
    call: Step
    place: Place
    event: str


_BEFORE: Final = Place("", "", 0, "none")
"""The event precedes the call."""
_OPERATIONS: Final = (Step("join"), Step("leave", _OTHER), Step("resize", value=4), Step("repair"))
"""An operator's commands, which are both calls and events."""
_FAULTS: Final = (
    *(
        Step(name, role, ms=ms)
        for role in (_OWN, _OTHER)
        for name, ms in (("kill", 30), ("power_cycle", 150), ("isolate", 1300), ("fill_disk", 30))
    ),
    Step("restart", _OWN, ms=150),
    Step("stop", _OWN, ms=150),
    Step("pause", _OWN, ms=1300),
    Step("break_disk", _OTHER, ms=60),
    Step("set_clock", _OWN, -CLOCK_OFFSET_MS, ms=5),
    Step("power_cycle", "all", ms=400),
    Step("leave", _OWN),
    Step("wait", ms=30),
    Step("wait", ms=700),  # hedges begin, and a round times out
    Step("wait", ms=6000),  # the call and the links time out
)


def settings(store_type: StoreType) -> Iterator[Setting]:
    """Yield the settings. n1 is the primary of "a", and n2 is the replica that lags."""
    value = Start("value", type=store_type, ttl=1000)
    absent, uncached = replace(value, state="absent"), replace(value, cached=False)
    settling = Start("settling", type=store_type)
    # A fourth node that joins replaces n3. Of four founders, n3 has no copy until another leaves or N grows.
    growing, four = replace(value, spares=1), replace(value, nodes=4)
    missed = Step("put", "a", forms.EARLIER, "only-n3", "quorum", ttl=3000, hold=("n3>n2",))
    unshared = replace(missed, name="add" if store_type in ("counter", "set") else "put", level=None)
    unshared = replace(unshared, hold=("n3>n1", "n3>n2"))
    committed = replace(missed, level="strong"), Step("wait", ms=30)
    killed = Step("kill", "n3", ms=5)
    yield Setting(value, "zone-n1")
    yield Setting(value, "only-n2", (missed,))
    yield Setting(value, "zone-n1", committed)
    yield Setting(value, "only-n3", (unshared,))
    yield Setting(value, "only-n2", (*_skew("n3", "n2"), missed))
    yield Setting(value, "only-n1", (killed,))
    yield Setting(absent, "zone-n2")
    yield Setting(uncached, "only-n1")
    yield Setting(growing, "zone-n1", (missed,))
    yield Setting(four, "zone-n1", (replace(missed, by="only-n4", hold=("n4>n2",)),))
    yield Setting(settling, "only-n2")
    default, by_default = replace(value, w="majority", r="majority"), replace(missed, level=None)
    yield Setting(default, "zone-n1")
    yield Setting(default, "only-n2", (by_default,))
    yield Setting(replace(default, spares=1), "zone-n1", (by_default,))
    if store_type != "value":
        return
    yield Setting(default, "only-n2", (replace(unshared, w=1),))
    yield Setting(default, "only-n2", (*_skew("n3", "n2"), by_default))
    yield Setting(replace(default, state="absent"), "only-n1", (killed,))
    yield Setting(replace(default, nodes=2, n=2), "zone-n1")
    yield Setting(replace(value, other="B"), "only-n2")
    yield Setting(value, "only-n2", (replace(missed, name="delete", ttl=None),))
    yield Setting(value, "only-n2", (unshared,))
    yield Setting(value, "zone-n1", (Step("fill_disk", "n3", ms=5),))
    yield Setting(absent, "only-n2", (missed,))
    yield Setting(absent, "only-n2", (unshared,))
    yield Setting(uncached, "only-n2", (missed, Step("break_disk", "n1", ms=60)))
    yield Setting(replace(value, large=True, evicts=True), "zone-n1")
    yield Setting(settling, "only-n2", (killed,))
    # Soon after another round, the replicas promise without a sync (R11), and so with other replies.
    yield Setting(replace(uncached, large=True), "only-n1", (Step("put", "b", forms.EARLIER, "plain", "strong"),))
    yield Setting(replace(value, nodes=2, n=1, apart=True), "only-n1")
    yield Setting(replace(value, nodes=5, n=5), "zone-n2")
    yield Setting(replace(value, w=2, r=2), "only-n2", (by_default,))
    yield Setting(replace(four, state="absent"), "only-n2")
    stalled_join = Step("join", "n4", by="reader-n1", hold=("n1>n4:CheckRows", "n3>n4:CheckRows"), ms=30)
    for before in ((missed,), committed):
        yield Setting(growing, "only-n2", (*before, stalled_join))
    yield Setting(Start("expiring"), "zone-n1")
    yield Setting(Start("settling"), "only-n3")
    for step in ("promise", "settle", "remove"):
        yield Setting(settling, "only-n2", (Step("wait", hold=(f"n1>n2:{step}",), ms=100),))


def _skew(ahead: str, behind: str) -> tuple[Step, Step]:
    return Step("set_clock", ahead, CLOCK_OFFSET_MS, ms=0), Step("set_clock", behind, -CLOCK_OFFSET_MS, ms=0)


def calls(store_type: StoreType) -> list[Step]:
    """Return the kinds of call that are stopped. The other calls of CRDTs share their code with plain values."""
    if store_type != "value":
        merged = [form for form in forms.basic_writes(store_type) if form.name != "transact" and form.expect is None]
        merged = [form for form in merged if form.level != "strong" or form.name in ("add", "update")]
        return [*merged, Step("get", "a", level="quorum"), Step("join")]
    same_messages = "exists", "count", "delete_many", "delete_prefix", "keep_alive"
    return [*(form for form in forms.later_calls(store_type) if form.name not in same_messages), *_OPERATIONS]


@cache
def events(store_type: StoreType) -> dict[str, list[Step]]:
    """Return the kinds of event, each with its forms. Any call can be an event."""
    kinds = defaultdict(list, {format_line(step): [step] for step in (*_FAULTS, *_OPERATIONS)})
    for form in forms.later_calls(store_type):
        if not forms.is_write(form):
            kind = "listing" if form.name in LISTINGS else "read"
        elif form.expect is not None:
            kind = "condition"
        elif form.name in ("put", "add"):
            kind = f"{form.name} {form.level}"
        else:
            kind = form.name if form.name in ("delete", "remove", "transact", "lock") else "other write"
        kinds[kind].append(form)
    return dict(kinds)


def interruptions(seed: int, kinds: Iterable[tuple[StoreType, Step]] = ()) -> Iterator[Script]:
    """Yield the product, or only that of some kinds of call."""
    traces = _trace(list(kinds) or [(store_type, call) for store_type in STORE_TYPES for call in calls(store_type)])
    cases = [
        Case(store_type, call, place, event)
        for store_type, call, place in traces
        for event, (form, *_) in events(store_type).items()
        # A fault at a moment is like one at a stop, and a call before the call is like one after it.
        if place.stops != "none" or (form.name in CALLS) != (place == _BEFORE)
    ]
    rng, uses = Random(seed), Counter[Setting]()
    for case in _pairs_first(cases, rng):
        event = rng.choice(events(case.type)[case.event])
        if suited := [each for each in traces[case[:3]] if _suits(event, each.setting.start)]:
            # Some places occur in only one setting, so the common places go to the others.
            trace = min(rng.choices(suited, k=3), key=lambda each: uses[each.setting])
            uses[trace.setting] += 1
            yield _Composer(case, event, trace, rng).script()


def _suits(step: Step, start: Start) -> bool:
    if step.name == "join":
        return start.spares > 0
    if step.name in ("leave", "resize"):
        return start.nodes == 4
    return step.name != "break_disk" or not start.cached


def _trace(kinds: list[tuple[StoreType, Step]]) -> dict[tuple[StoreType, Step, Place], list[Trace]]:
    """Play each call in each setting that suits it, and return the traces in which it passes each place."""
    runs = [
        (setting, call)
        for store_type, call in kinds
        for setting in settings(store_type)
        if _suits(call, setting.start) and not (forms.needs_absent_key(call) and setting.start.state == "value")
    ]
    scripts = (_in_start(setting.start, *setting.before, _first_step(call, setting)) for setting, call in runs)
    traces: dict[tuple[StoreType, Step, Place], list[Trace]] = defaultdict(list)
    with closing(Runner()) as runner:
        for (setting, call), outcome in zip(runs, runner.run_all(scripts, finishes=False), strict=True):
            stages: dict[Place, list[Point]] = defaultdict(list)
            for point in outcome.points:
                link = re.sub(r"(only|zone|reader)-n\d|plain", "client", point.place).replace(setting.node, _OWN)
                is_bystander = "client" in link and outcome.script.steps[-1].by not in point.place
                if point.number <= _REPEATS_MAX and not is_bystander:
                    stages[Place(re.sub(r"n\d", _OTHER, link), point.kind, point.number, "all")].append(point)
            trace = Trace(setting, dict(stages))
            for place in _places(trace):
                traces[setting.start.type, call, place].append(trace)
    return traces


def _places(trace: Trace) -> Iterator[Place]:
    yield _BEFORE
    for place, points in trace.stages.items():
        yield place
        if len(points) > 1:
            yield place._replace(stops="some")
        if place.link.startswith(("client", f"{_OWN}>")):  # each of these begins a phase
            yield place._replace(stops="none")


def _pairs_first(cases: list[Case], rng: Random) -> Iterator[Case]:
    """Yield the cases in a random order, but first those that add the most new pairs of factors."""
    rng.shuffle(cases)
    seen: set[object] = set()
    for wanted in (3, 2, 1):
        left = []
        for case in cases:
            call = case.type, case.call
            pairs = {(call, case.place), (call, case.event), (case.place, case.event)} - seen
            if len(pairs) >= wanted:
                seen |= pairs
                yield case
            else:
                left.append(case)
        cases = left
    yield from cases


def _first_step(call: Step, setting: Setting) -> Step:
    if call.name not in CALLS:
        node = "n4" if call.name == "join" else "n2" if call.on else ""
        return replace(call, on=node, by=f"reader-{setting.node}", us=10 * _TRACE_US)
    by = f"zone-{setting.node}" if call.name in LISTINGS else setting.by
    return forms.first_call(call, setting.node, by=by, us=_TRACE_US)


def _in_start(start: Start, *steps: Step) -> Script:
    """Return a script in which the other key has the name that `start` gives it."""
    return Script(start, tuple(replace(each, on=each.on.replace("b", start.other)) for each in steps))


class _Composer:
    """Draws the minor factors of one case."""

    def __init__(self, case: Case, event: Step, trace: Trace, rng: Random) -> None:
        self._case, self._form, self._trace, self._rng = case, event, trace, rng
        self._start, self._own = trace.setting.start, trace.setting.node
        self._nodes = [f"n{number + 1}" for number in range(self._start.nodes)]
        self._points = trace.stages.get(case.place._replace(stops="all"), [])
        if case.place.stops == "some":
            self._points = rng.sample(self._points, len(self._points) // 2)
        dead = [step.on for step in trace.setting.before if step.name == "kill"]
        self._peers = [node for node in self._nodes if node not in (self._own, *dead)]
        behind = [node for node in self._peers if any(node in point.place for point in self._points)]
        self._other = rng.choice(behind or self._peers)

    def script(self) -> Script:
        call, event = self._stopped_call(), self._event()
        is_away = event.name in ("kill", "isolate", "pause", "leave")
        nodes = [node for node in (self._own, *self._peers) if not (is_away and node == event.on)] or self._nodes
        steps = [event, call] if self._case.place == _BEFORE else [call, event]
        for value in _FURTHER_VALUES[: self._rng.choice((0, 1, 2, 3, 3))]:
            if call.hold and self._chance(0.3):
                steps.insert(1, self._further_call(value, [self._own, *self._peers]))
            else:
                steps.append(self._further_call(value, nodes))
        steps[:0] = self._trace.setting.before
        if call.hold and self._chance(0.4):  # a later write may then get a lower timestamp
            steps[:0] = _skew(*self._rng.sample((self._own, self._other), 2))
        return _in_start(self._start, *steps, *self._ending(call, nodes))

    def _chance(self, probability: float) -> bool:
        return self._rng.random() < probability

    def _with_argument(self, call: Step) -> Step:
        """Sometimes pass one more argument. A W or R of 3 needs that many replicas."""
        if self._chance(0.2) and self._start.n >= 3:
            return self._rng.choice([call, *forms.with_each_argument(call, self._start.type)])
        return call

    def _stopped_call(self) -> Step:
        place, rng, stages = self._case.place, self._rng, self._trace.stages
        call = _first_step(self._case.call, self._trace.setting)
        if call.name in CALLS:
            call = self._with_argument(call)
            if self._chance(0.35):
                is_strong = call.level == "strong" or (not call.level and self._chance(0.5))
                takes_id = is_strong and "operation_id" in parameters(call.name)
                call = replace(call, timeout=0.1, id=rng.choice((None, "new", "old")) if takes_id else None)
        if place == _BEFORE:
            return replace(call, us=None)
        at_us = max(point.us for point in self._points)
        if place.stops == "none":
            return replace(call, us=at_us + rng.choice((0, 150, 400)))
        held = list(map(str, self._points))
        later = [points for points in stages.values() if points[0].us > at_us]
        if later and self._chance(0.35):  # a late message may then arrive during the next stop
            held += map(str, rng.choice(later[:4]))
        elif self._chance(0.1):
            held.append(f"disk-{self._own}")
        replies_us = [points[-1].us for each, points in stages.items() if each.link.endswith("~client")]
        if call.name not in CALLS or at_us > max(replies_us, default=0):
            return replace(call, hold=tuple(held), us=at_us + 1000)
        # The call may return without the stopped replicas, and then the event follows it.
        return replace(call, hold=tuple(held), us=None, ms=at_us // 1000 + rng.choice((10, 10, 150)))

    def _event(self) -> Step:
        event, rng = self._form, self._rng
        if event.name not in CALLS:
            names = {_OWN: self._own, _OTHER: self._other, "all": ",".join(self._nodes), "": ""}
            event = replace(event, on="n4" if event.name == "join" else names[event.on])
            if event.name in ("join", "leave", "resize", "repair"):
                return replace(event, by=f"reader-{rng.choice(self._peers)}", ms=rng.choice((30, 300, 600)))
            return event
        is_overlap = self._case.place.stops == "none"
        node = self._own if self._chance(0.8 if is_overlap else 0.3) else self._other
        return self._later_call(event, node, 0 if is_overlap else 0.4, ms=rng.choice((20, 150, 150, 1500)))

    def _further_call(self, value: int, nodes: list[str]) -> Step:
        """Return another call: often like the stopped one, and often at its node or at the replica that lags."""
        rng, form = self._rng, self._case.call
        if form.name not in CALLS or self._chance(0.75):
            form = rng.choice(rng.choice([each for each in events(self._case.type).values() if each[0].name in CALLS]))
        node = rng.choice([*nodes, *(each for each in (self._own, self._other) if each in nodes)])
        call = self._later_call(form, node, 0.6, ms=rng.choice((5, 20, 20)))
        if self._trace.setting.by.startswith("zone") and self._chance(0.4):  # it fails over, with what it has seen
            call = replace(call, by=self._trace.setting.by, ms=150)
        if len(call.keys) == 1 and len(self._case.call.keys) > 1:
            call = replace(call, on=rng.choice(self._case.call.keys))
        return replace(call, value=value) if call.value == forms.SECOND else call

    def _later_call(self, form: Step, node: str, lag_chance: float, *, ms: int) -> Step:
        rng, call = self._rng, self._with_argument(forms.second_call(form, node, ms=ms))
        if node == self._own:  # the same client, or another
            call = replace(call, by=rng.choice((f"zone-{node}", call.by)))
        if call.expect and self._chance(0.5):
            call = replace(call, expect=forms.FIRST)
        if self._start.type == "set" and call.name in ("add", "remove"):
            call = replace(call, value=rng.choice((call.value, forms.FIRST, FIRST_VALUES["a"])))
        if self._chance(lag_chance):  # this call misses a replica too
            missed = self._own if node != self._own else rng.choice(self._peers)
            call = replace(call, **{rng.choice(("hold", "delay")): (f"{node}>{missed}",)})
        return call

    def _ending(self, call: Step, nodes: list[str]) -> Iterator[Step]:
        """End the first stop or not, retry the call, perhaps cut the power, and read at the reachable `nodes`."""
        rng = self._rng
        links = dict.fromkeys(point.place for point in self._points if call.hold)
        if name := rng.choice(("release", "release", "reset", "")):
            yield from (Step(name, link, ms=rng.choice((2, 30))) for link in links)
        if call.timeout and "operation_id" in parameters(call.name):
            yield Step("wait", ms=150)
            for value in (forms.THIRD, 3 * forms.THIRD)[: rng.randint(1, 2)]:
                if self._chance(0.5):  # a second effect then shows
                    yield Step("put", "a", value, "plain", "strong")
                yield Step("retry", rng.choice((call.on, call.on[::-1])), by=f"only-{rng.choice(nodes)}", ms=1500)
        if call.hold and self._chance(0.2):
            yield Step("power_off", self._own, ms=0)
            yield Step("power_cycle", ",".join(nodes := self._peers), ms=400)
        for node in rng.sample(nodes, min(rng.choice((0, 1, 2, 2)), len(nodes))):  # a read may repair a mistake
            read = Step(*rng.choice((("get", "a"), ("get_many", "a,b"))), by=f"reader-{node}")
            read = replace(read, level=rng.choice((None, "quorum", "quorum", "strong")))
            if self._chance(0.25):
                read = replace(read, by=self._trace.setting.by, level=rng.choice(forms.LEVELS))
            elif call.hold and node != self._own and len(nodes) > 2:  # a majority without the coordinator answers
                read = replace(read, delay=(f"{node}>{self._own}",))
            yield read
