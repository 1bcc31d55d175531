"""Draw start states, and the next step of a running scenario.

The draws know no particular fault. They keep a replica behind and let it coordinate, and they aim reads at replicas
whose rows look outdated. Rows only guide the search: the checker sees nothing but the results of real calls.
"""

from __future__ import annotations

from functools import cache
from itertools import combinations, count
from random import Random
from typing import Any, Final

from msgspec.structs import replace

from kvnode.core.model.dedup import has_write_intent
from kvnode.core.paxos.register import exposed_body
from scripts.harness.search.arguments import extras, parameters
from scripts.harness.search.calls import CALLS, KEEPS_TTL, LISTINGS
from scripts.harness.search.cluster import FAR_CLIENT, PLAIN_CLIENT
from scripts.harness.search.holds import Chooser
from scripts.harness.search.scenario import CLOCK_OFFSET_MS, Scenario
from scripts.harness.search.script import STORE_TYPES, Start, Step
from scripts.harness.search.values import numbers, value_of

STARTS: Final = (
    Start("absent"),
    Start("absent", other="B"),
    Start("value"),
    Start("value", other="B"),
    Start("value", level="eventual", other="B"),
    Start("expiring"),
    Start("expiring", level="eventual"),
    Start("deleted"),
    Start("settling"),
    *(Start("settling"), Start("settling", other="B"), Start("settling", level="eventual")) * 2,
    Start("settling", key="neighbour"),
    Start("purged", level="eventual"),
    Start("value", large=True, evicts=True),
    Start("value", cached=False),
    Start("value", wide=True),
    *(Start("value", type=store_type) for store_type in STORE_TYPES[1:]),
)
"""The start states, on three nodes with the default quorums. "settling" precedes a batch of the purge."""
MAJORITY_STARTS: Final = (
    Start("absent", w="majority", r="majority"),
    Start("value", w="majority", r="majority"),
    Start("value", w="majority"),
    Start("value", w="majority", n=2),
    Start("value", w="majority", r="majority", wide=True),
    Start("expiring", w="majority", r="majority"),
    Start("settling", w="majority", r="majority"),
    *(Start("value", w="majority", r="majority", type=store_type) for store_type in STORE_TYPES[1:]),
)
"""Start states with the default W. With N = 2, even a read of one replica must follow every default write."""
_SHAPES: Final = (
    (3, 0, 3),
    (3, 0, 3),
    (3, 0, 2),
    (3, 1, 3),
    (4, 0, 3),
    (4, 0, 3),
    (4, 0, 4),
    (5, 0, 5),
    (3, 0, 1),
    (5, 0, 3),
)
"""The numbers of nodes, spare nodes and replicas."""
_LEVELS: Final = (None, None, None, "quorum", "quorum", "quorum", "quorum", "strong", "strong", "session")
_FAULTS: Final = (
    "kill",
    "restart",
    "power_off",
    "power_cycle",
    "power_cycle",
    "stop",
    "pause",
    "isolate",
    "fill_disk",
    "break_disk",
    "set_clock",
)
_PROBES: Final = {name: min(kind.weight, 8) for name, kind in CALLS.items() if "r" not in kind.fields}
"""The calls other than plain reads that an outdated replica coordinates, with flatter weights."""
_WAITS_MS: Final = {5: 20, 30: 20, 100: 30, 300: 15, 1300: 12, 6000: 2, 12_000: 1}
_CALLS_MS: Final = {20: 3, 150: 12, 400: 3, 1500: 1}
"""The durations of steps, with their weights. Virtual time is most of the cost of a scenario."""


def draw_start(rng: Random) -> Start:
    """Draw a start state with another cluster size, N, W, R, Paxos quorums or placement."""
    nodes, spares, n = rng.choice(_SHAPES)
    w = rng.randint(1, n)
    w, r = (1, 1) if nodes > n and rng.random() < 0.7 else (w, rng.choice((n + 1 - w, n + 1 - w, rng.randint(1, n))))
    q2 = rng.randint(2, n) if nodes + spares == n and rng.random() < 0.3 else 0
    start = replace(rng.choice(STARTS), nodes=nodes, spares=spares, n=n, w=w, r=r, q1=q2 and n + 1 - q2, q2=q2)
    if not start.large and rng.random() < 0.2:
        start = replace(start, type=rng.choice(STORE_TYPES))
    return replace(start, apart=start.key == "a" and rng.random() < 0.4, cached=rng.random() < 0.7)


def with_majority(rng: Random, shape: Start) -> Start:
    """Draw a start state with `w = "majority"`: one of `MAJORITY_STARTS`, or one with the cluster of `shape`."""
    if rng.random() < 0.4:
        return replace(shape, w="majority", r="majority" if shape.r == 1 else shape.r)
    return rng.choice(MAJORITY_STARTS)


class Draw:
    """The random choices of one scenario. As in swarm testing, it favours one level, one call and one kind of fault."""

    def __init__(self, scenario: Scenario, rng: Random) -> None:
        self._scenario, self._rng = scenario, rng
        self._cluster, self._start, self._faults = scenario.cluster, scenario.cluster.start, scenario.holds.active
        self._nodes = self._cluster.names[: self._start.nodes]
        self._may_change_ring = len(self._cluster.names) > self._start.n
        has_own_sizes = (
            max(self._start.write_copies, self._start.read_copies) > 1
        )  # only the default level depends on them
        self._levels = (*_LEVELS, *([None] * 30 if has_own_sizes else [rng.choice(_LEVELS)] * len(_LEVELS)))
        self._prefix_steps = len(scenario.steps)
        self._condition_chance = rng.choice((0.1, 0.1, 0.6))
        self._calls = {name: kind.weight for name, kind in CALLS.items() if self._start.type in kind.types}
        if self._start.type in ("counter", "set"):
            self._calls["add"] = self._calls["put"]
        self._extra_chance, self._overlap_chance = rng.choice((0, 0.1, 0.6)), rng.choice((0, 0, 0.1, 0.6))
        self._calls[self._weighted(self._calls)] += 20
        self._event_chance, self._hold_chance = rng.choice(((0.05, 0.1), (0.05, 0.7), (0.15, 0.5), (0.35, 0.3)))

    def _chance(self, probability: float) -> bool:
        return self._rng.random() < probability

    def _weighted(self, weights: dict[Any, int]) -> Any:
        return self._rng.choices(list(weights), list(weights.values()))[0]

    def _is_background_due(self) -> bool:
        return not self._scenario.steps and self._start.state.endswith("ing")

    def step(self) -> Step:
        """Draw the next step."""
        rng = self._rng
        if self._is_background_due() and self._chance(0.6):
            step = Step("wait", ms=100)  # the background work begins
        elif 0 < self._prefix_steps == len(self._scenario.steps) and self._chance(0.6) and (node := self._outdated()):
            step = self._call_at(node)  # most other steps would end the situation that the scenario has returned to
        elif self._may_change_ring and self._chance(0.25):
            step = replace(self._ring_change(), ms=rng.choice((5, 30, 600, 1300)))
        elif self._chance(min(0.3, 0.06 * len(self._faults))):
            fault = rng.choice(list(self._faults))
            is_reset = (">" in fault or "~" in fault) and self._chance(0.35)
            step = Step("reset" if is_reset else "release", fault, ms=self._weighted(_WAITS_MS))
        elif self._scenario.retryable and self._chance(0.3):
            step = Step(
                "retry", ",".join(rng.sample(self._start.keys, 2)), by=self._client(), ms=self._weighted(_CALLS_MS)
            )
        elif self._chance(self._event_chance):
            step = replace(self._event(), ms=self._weighted(_WAITS_MS))
        else:
            step = self._with_lag(self._call(self._weighted(self._calls), self._client(), self._condition_chance))
            if self._chance(self._overlap_chance):
                step = replace(step, us=rng.randrange(0, 2000, 100))
        return replace(step, jitter=rng.randrange(100))

    def _event(self) -> Step:
        name, node = self._rng.choice((*_FAULTS, "wait", "wait", "wait", "repair")), self._rng.choice(self._nodes)
        if name not in _FAULTS:
            return Step(name, by=f"reader-{node}" if name == "repair" else "")
        if name == "power_cycle" and self._chance(0.3):
            node = ",".join(self._nodes)
        return Step(name, node, self._rng.choice((-1, 1)) * CLOCK_OFFSET_MS if name == "set_clock" else 0)

    def _ring_change(self) -> Step:
        start, owners, by = self._start, self._cluster.owners(), f"reader-{self._rng.choice(self._nodes)}"
        if any(host.node.view.membership.is_joint for host in owners):
            return Step("abort", by=by) if self._chance(0.2) else Step("wait")
        if start.spares and self._chance(0.7):
            return Step("join", self._cluster.names[-1], by=by)
        if start.w in (1, "majority") and start.read_copies == 1 and self._chance(0.5):
            return Step("resize", value=self._rng.randint(2, len(self._cluster.names)), by=by)
        return Step("leave", self._rng.choice(owners).name, by=by)

    def _client(self) -> str:
        """Draw a client. One whose node reaches no other would mostly just wait."""
        earlier = [step.by for step in self._scenario.steps if step.by and not step.by.startswith("reader")]
        if earlier and self._chance(0.15):
            return earlier[-1]
        if self._chance(0.15):
            return PLAIN_CLIENT
        if self._start.wide and self._chance(0.25):
            return FAR_CLIENT
        linked = [node for node in self._nodes if self._peers(node) or self._chance(0.2)]
        return f"{self._rng.choice(('zone', 'only'))}-{self._rng.choice(linked or self._nodes)}"

    def _call(self, name: str, by: str, condition_chance: float = 0) -> Step:
        rng, kind, number = self._rng, CALLS[name], len(self._scenario.steps) + 1
        keys = rng.sample(self._start.keys, 2) if kind.keys == 2 else [self._start.other if self._chance(0.03) else "a"]
        row, level = self._cluster.rows(keys[0]).get(self._node_of(by)), rng.choice(self._levels)
        copies = rng.randint(1, min(2, self._start.n) if self._may_change_ring else self._start.n)
        found = numbers(value_of(exposed_body(row))) if row is not None else []
        element = rng.choice([*found, *(step.value for step in self._scenario.steps if step.value > 0), 1])
        is_plain = self._start.type == "value"
        is_conditional = "parts" in kind.fields or self._chance(condition_chance)
        drawn: dict[str, Any] = {
            "value": 2000 + 170 * number,  # unlike the values of the enumeration and their sums
            "amount": element if self._start.type == "set" and self._chance(0.4) else number,
            "element": element,
            "level": level,
            **dict.fromkeys("wr", copies if level is None and self._chance(0.25) else None),
            "expect": sum(found) if row is not None and is_conditional else None,
            "parts": tuple(rng.choice(("put", "put", "check", "check", "swap", "delete", "take")) for _ in keys),
            "ttl": rng.choice((1, 1, 1000, "keep" if is_plain and name in KEEPS_TTL else 1))
            if self._chance(0.1)
            else None,
            "exactly_once": self._chance(0.8),
            "complete": self._chance(0.4),
        }
        if name in LISTINGS and "-" in by and self._chance(0.8):
            by = f"zone-{self._node_of(by)}"
        fields = {"value" if field in ("amount", "element") else field: drawn[field] for field in kind.fields}
        if self._start.w == "majority" and "w" in fields and level is None and self._chance(0.2):
            fields["w"] = 1  # only such writes are eventual there, and they must not hide a default one
        if self._chance(self._extra_chance) and (names := extras(name, self._start.type)):
            fields["also"] = (rng.choice(names),)
        if self._chance(self._extra_chance) and "operation_id" in parameters(name):
            fields["id"] = rng.choice(("new", "old"))
        if self._chance(self._extra_chance / 2):
            fields["timeout"] = 0.1
        if name == "atomically":  # the first commits alone, and the others then share a commit
            fields["times"] = rng.choice((1, 5))
        fields |= {"on_handle": self._chance(0.3), "token": level == "session" and self._chance(0.5)}
        return Step(name, ",".join(keys), by=by, ms=self._weighted(_CALLS_MS), **fields)

    def _with_lag(self, step: Step) -> Step:
        """Often keep a call from the replicas that it does not need, preferably from those that already lag."""
        node = self._node_of(step.by)
        peers = self._peers(node)
        peers.sort(key=lambda peer: self._rng.random() - 0.4 * any(fault.endswith(peer) for fault in self._faults))
        needs_one = "w" in CALLS[step.name].fields and step.level is None and step.expect is None
        needed = (
            (step.w if isinstance(step.w, int) else self._start.write_copies) - 1
            if needs_one
            else len(self._cluster.owners()) // 2
        )
        needed -= self._chance(0.08)  # the call must then wait
        links = tuple(f"{node}>{peer}" for peer in peers[: max(0, len(peers) - needed)])
        return self._rng.choices((step, replace(step, hold=links), replace(step, delay=links)), (3, 3, 1))[0]

    def _peers(self, node: str) -> list[str]:
        """Return the other replicas that would answer `node` now."""
        return [
            peer
            for peer in (host.name for host in self._cluster.owners() if host.is_up and host.name != node)
            if self._faults.keys().isdisjoint(
                (f"{node}>{peer}", f"{peer}~{node}", f"isolated-{node}", f"isolated-{peer}", f"down-{node}")
            )
        ]

    def chooser(self, step: Step) -> Chooser:
        """Return the function that decides which points of `step` are held."""
        chance = self._rng.choice((0.05, 0.1, 0.2)) if step.name == "wait" or self._chance(self._hold_chance) else 0
        is_slow = self._is_background_due() or self._chance(self._hold_chance / 2)  # a quick call would miss that work
        requests, late_request = count(1), self._rng.choice((2, 2, 2, 3, 4)) if is_slow else 0
        held: list[tuple[str, str]] = []

        def is_held(place: str, kind: str) -> bool:
            sender = place.partition(">")[0]
            if sender == step.by:  # a call pauses between two of its requests
                return next(requests) == late_request
            is_same_broadcast = held[-1:] == [(sender, kind)]
            if len(held) < 4 and self._chance(0.4 if is_same_broadcast else chance):
                held.append((sender, kind))
                return True
            return False

        return is_held

    def probe(self, *, is_last: bool) -> Step | None:
        """Return a call that would expose outdated rows: of a majority, of R replicas, or sometimes of one."""
        rng, rows, is_outdated = self._rng, self._cluster.rows("a"), cache(self._is_outdated)
        groups: list[tuple[tuple[str, ...], int | None]]
        groups = [(group, None) for group in combinations(rows, len(self._cluster.owners()) // 2 + 1)]
        if self._start.write_copies + self._start.read_copies > self._start.n:
            groups += [(group, len(group)) for group in combinations(rows, self._start.read_copies)]
        for group, r in rng.sample(groups, len(groups)):
            is_undecided = any(rows[node].accepted_ballot or has_write_intent(rows[node]) for node in group)
            if (is_undecided and self._chance(0.75)) or not is_outdated(max(exposed_body(rows[n]) for n in group), r):
                continue
            if nodes := [node for node in self._nodes if node in group and {node, *self._peers(node)} >= {*group}]:
                node = rng.choice(nodes)
                delay = tuple(f"{node}>{other}" for other in rows if other not in group)
                level = None if r else self._weighted({"quorum": 3, "strong": 1})
                return replace(self._read(node), on="a", level=level, r=None, delay=delay, ms=1500)
        if not ((is_last or self._chance(0.4)) and (node := self._outdated())):
            return None
        if self._chance(0.5):
            return self._call_at(node)
        read, writer = self._read(node), self._scenario.steps[-1].by
        if writer == PLAIN_CLIENT:  # the only client that spreads its reads, if they overlap
            return Step("get", "a", by=writer, level="session", times=len(rows))
        return replace(read, by=writer, level="session", r=None) if writer and self._chance(0.3) else read

    def _outdated(self) -> str:
        """Draw a replica that lacks the last write and reaches another replica, or return ""."""
        rows = self._cluster.rows("a")
        for node in self._rng.sample(self._nodes, len(self._nodes)):
            if node in rows and self._peers(node) and self._is_outdated(exposed_body(rows[node]), is_final=True):
                return node
        return ""

    def _call_at(self, node: str) -> Step:
        calls = {name: weight for name, weight in _PROBES.items() if name in self._calls}
        return self._with_lag(self._call(self._weighted(calls), f"only-{node}", condition_chance=0.7))

    def _read(self, node: str) -> Step:
        return self._call(self._rng.choice(("get", "get", "get", "get_many", "scan", "count")), f"reader-{node}")

    def seems_lost(self) -> bool:
        """Return whether the replicas are about to agree on an outdated value."""
        rows = self._cluster.rows("a").values()
        if len(rows) < len(self._cluster.owners()) or any(map(has_write_intent, rows)) or self._start.type != "value":
            return False
        return self._is_outdated(max(max(exposed_body(row), row.accepted.body) for row in rows), is_final=True)

    def _is_outdated(self, body: bytes, r: int | None = None, *, is_final: bool = False) -> bool:
        """Return whether a read of a majority or of `r` replicas, or a final one, must not return `body` now."""
        scenario = self._scenario
        read = scenario.read_of("a", value_of(body), mode="quorum", copies=r, is_final=is_final)
        return scenario.contradicts(read)

    def _node_of(self, client: str) -> str:
        return client.partition("-")[2] or self._cluster.owners()[0].name
