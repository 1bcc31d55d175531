"""The states in which a shortcut is most likely to be wrong, and the calls and faults that lead a scenario into them.

Independent calls and faults almost never produce these states. A seed may therefore draw further clients whose calls
are timed to a few further faults. They run beside the scenario's own calls and faults:

    Renewals   A key's primary is cut off just before the key expires, and a client renews the key through another
               node. The primary's purge then finds an expired value. The client also lists keys that have expired.
    A return   A node misses new keys, and returns with a slow disk. A client reads the keys while their rows are
               arriving, and again after a delete, which a replica stores as a delta if the value is large.

The checks of the shortcuts count how often a run reaches each of `STATES`.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Final

from kvclient import Kv
from kvclient.wire.values import body_content
from kvnode.testing.simulation.world import SimHost, SimWorld
from scripts.harness.promise_workload import PREFIX, RENEWED_TTL_S, PromiseWorkload
from scripts.harness.simulator.faults import ALL_GROUPS, clocks_are_correct
from scripts.harness.simulator.replica_state import ReplicaState, has_expired, shown_body
from scripts.harness.simulator.scenario import Action, Fault, Scenario

MISSED_RENEWAL: Final = "purge after a missed renewal"
DELTA: Final = "peer reads a cached row with a delta"
UNCACHED_DELTA: Final = "peer reads an uncached row with a delta"
ARRIVING_ROW: Final = "peer reads an arriving row"
EXPIRED_HEADER: Final = "scan meets an expired header"
UNDECIDED_PROPOSAL: Final = "quorum read beside a proposal"
STATES: Final = (MISSED_RENEWAL, DELTA, UNCACHED_DELTA, ARRIVING_ROW, EXPIRED_HEADER, UNDECIDED_PROPOSAL)

_RENEWALS: Final = 4
"""The number of keys that a client renews at once."""
_CUT_LEAD_S: Final = 0.23
"""How long before the expiry the primary is cut off. The renewals follow within a tenth of a second."""
_CUT_MS: Final = 480.0
"""The cut outlasts the start of the purge, but usually ends before the primary suspects its peers."""
_AIMED_MS: Final = 7000.0
"""When most aimed episodes have ended. Their checks are weaker after the first fault."""
_ONE_OUTAGE: Final = ("outage", "canary", "budgets")
"""The calls whose checks allow no further fault."""
_NEW_KEYS: Final = tuple(f"e{number}" for number in range(40, 46))


def with_renewals(rng: random.Random, scenario: Scenario) -> Scenario:
    """Add renewals that a node misses, if the scenario has values that expire."""
    acts = [act for acts in scenario.clients for act in acts]
    has_expiry = any(act.f in ("promise", "aimed") or (act.ttl_ms and act.f != "lock") for act in acts)
    if not (has_expiry and allows_more_calls(scenario)):
        return scenario
    at_ms = _AIMED_MS if scenario.cluster.cache_bytes else _start_ms(rng, scenario)
    node = rng.randrange(scenario.cluster.nodes)
    # The checkers expect trouble while this fault lasts, which includes the cut that `renew_beside_a_cut` makes.
    steered = Fault("steered", at_ms, 1000 * RENEWED_TTL_S + 700.0, (node,), len(scenario.clients))
    return _with_client(scenario, (Action("expire", (PREFIX,), timeout_ms=600, pause_ms=at_ms),), (steered,))


def with_return(rng: random.Random, scenario: Scenario) -> Scenario:
    """Add a node that misses new keys and returns, and a client that reads and deletes those keys."""
    cluster = scenario.cluster
    if cluster.cache_bytes or not allows_more_calls(scenario):
        return scenario
    at_ms, node = _start_ms(rng, scenario), rng.randrange(cluster.nodes)
    faults = (Fault("crash", at_ms, 250.0, (node,), ALL_GROUPS), Fault("slow disk", at_ms + 250.0, 2500.0, (node,), 60))
    call = Action("get", (), strong=False, copies=2, timeout_ms=600)
    # Only a strong put gives a value that stays in the row beside an eventual delete.
    acts = [replace(call, f="put", keys=(key,), strong=rng.random() < 0.6) for key in _NEW_KEYS]
    acts[0] = replace(acts[0], pause_ms=at_ms + 20.0)
    acts += [Action("await arrival", _NEW_KEYS[:1], timeout_ms=3000)]
    acts += [replace(call, f=f, keys=(key,)) for f in ("get", "delete", "get") for key in _NEW_KEYS]
    limits = cluster.limits | rng.choice(({}, {"registers_max": 2}))
    larger = replace(scenario, cluster=replace(cluster, limits=limits), value_bytes=scenario.value_bytes or 600)
    return _with_client(larger, tuple(acts), faults)


def allows_more_calls(scenario: Scenario) -> bool:
    """Return whether the scenario's checks allow further faults and eventual writes. `swarm` gives the reasons."""
    cluster = scenario.cluster
    has_one_outage = any(act.f in _ONE_OUTAGE for acts in scenario.clients for act in acts)
    ages_writes = clocks_are_correct(scenario) and cluster.limits.get("link_silence_s") == 1.0
    return (
        cluster.mix == "allow" and cluster.compares and not has_one_outage and (ages_writes or not cluster.gc_grace_s)
    )


def _start_ms(rng: random.Random, scenario: Scenario) -> float:
    """Draw a time in the second half of the scenario's calls."""
    longest_ms = max(sum(act.pause_ms for act in acts) for acts in scenario.clients)
    return round(100.0 + longest_ms * rng.uniform(0.5, 1.0), 3)


def _with_client(scenario: Scenario, acts: tuple[Action, ...], faults: tuple[Fault, ...]) -> Scenario:
    ordered = sorted((*scenario.faults, *faults), key=lambda fault: fault.at_ms)
    return replace(scenario, clients=(*scenario.clients, acts), faults=tuple(ordered))


async def renew_beside_a_cut(
    world: SimWorld,
    workload: PromiseWorkload,
    kv: Kv,
    client: str,
    timeout_s: float,
    isolate: Callable[[int, float], None],
) -> None:
    """Renew a few keys, and cut off the primary of one of them if the client `kv` cannot reach that node."""
    first = len(workload.log)
    async with asyncio.TaskGroup() as group:
        for _ in range(_RENEWALS):
            group.create_task(workload.operate(kv, client, "renew", timeout_s))
        await asyncio.sleep(RENEWED_TTL_S - _CUT_LEAD_S)
        keys = [
            call.key
            for call in workload.log.operations[first:]
            if call.client == client and call.ttl_ms >= 1000 * RENEWED_TTL_S
        ]
        primaries = [world.owners(f"default\0{key}".encode())[0] for key in keys]
        if hidden := [host for host in primaries if world.network.wire(client, host.name).is_refused]:
            isolate(hidden[0].index, _CUT_MS)


async def wait_for_arrival(world: SimWorld, timeout_s: float) -> None:
    """Wait until repair is writing the first row of one of the new keys on some node, or for `timeout_s`."""
    names = [f"default\0{key}".encode() for key in _NEW_KEYS]
    end_s = world.loop.time() + timeout_s
    while world.loop.time() < end_s:
        for host in (each for each in world.members if each.is_up):
            replica = ReplicaState(host.node.registers, host.disk)
            if any(replica.is_arriving(host.node.view.of(name).prefix + name) for name in names):
                return
        await asyncio.sleep(0.02)


def has_missed_renewal(host: SimHost, key: bytes) -> bool:
    """Return whether `key` has expired on its primary `host`, although another replica has renewed it."""
    if host.node.view.of_key(key).owners[:1] != (host.node.view.local,):
        return False
    now_ms = host.clock.wall_ms()
    own = _shown_at(host, key)
    if not (has_expired(own, now_ms) and body_content(own)):
        return False
    others = [_shown_at(other, key) for other in host.world.hosts if other.is_up]
    return any(body_content(body) == body_content(own) and not has_expired(body, now_ms) for body in others)


def _shown_at(host: SimHost, key: bytes) -> bytes:
    state = ReplicaState(host.node.registers, host.disk).durable(key)
    return b"" if state is None else shown_body(state)


def describe_states(times: Mapping[str, int], seeds: Counter[str]) -> str:
    """Return the line of a campaign's report: how often each state was reached, and by how many seeds."""
    return "rare states: " + "; ".join(f"{name} {times.get(name, 0)} ({seeds[name]} seeds)" for name in STATES)
