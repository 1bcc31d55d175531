"""Give a scenario's background work what ordinary calls never do: many keys, different stores, and small limits.

    Side stores    Two more stores differ from the default store, and from each other, in `gc_grace`, `w` and their
                   budgets. One more client fills them with sessions that expire soon or in days, and deletes some.
    Small limits   The purge's queue has a few places, and so may the other queues of background work.
    Rare walks     Only the first walk over all rows runs. A frequent walk would add each index entry that was lost.

Every such run also `indexes_early`. Otherwise a short `gc_grace` would keep all tombstones in memory, and the first
walk would come after most calls, and hide a lost entry.

The sessions are no part of the history. The oracle checks their purges, each by its store's `gc_grace`, and
`leak_check` checks what they leave behind.
"""

from __future__ import annotations

import random
from contextlib import suppress
from dataclasses import replace
from typing import Final

from kvclient import Kv, KvError
from scripts.harness.simulator.rare_states import allows_more_calls
from scripts.harness.simulator.scenario import Action, Scenario, SideStore

DAY_S: Final = 86_400
_GRACES_S: Final = ((2, 5), (5, 2), (2, DAY_S), (DAY_S, 4))
"""Choices for the `gc_grace` of the side stores, in a run with purges."""
_LONG_GRACES_S: Final = (DAY_S // 2, 2 * DAY_S)
_BUDGETS: Final = (0, 1 << 20)
"""The budget is never reached, but makes a replica free the values of a primary that is down."""
_TTLS_MS: Final = (300, 1500, 4000)
_CALLS: Final = ("expiring", "expiring", "lasting", "lasting", "permanent", "delete", "delete")
_KEYS: Final = 16
_SMALL_LIMITS: Final[dict[str, tuple[int, ...]]] = {
    "purge_keys_max": (4, 8, 16),
    "undecided_max": (2, 65536, 65536),
    "register_bytes_max": (1 << 14, 1 << 26, 1 << 26),
}
_SIDE_STORES_FRACTION: Final = 0.6
_SMALL_LIMITS_FRACTION: Final = 0.5
_RARE_WALKS_FRACTION: Final = 0.5


def with_background_work(rng: random.Random, scenario: Scenario) -> Scenario:
    """Draw each of the three changes, if the scenario's checks allow further calls."""
    if not allows_more_calls(scenario) or scenario.cluster.restored_keys:
        return scenario
    limits = dict(scenario.cluster.limits)
    if rng.random() < _SMALL_LIMITS_FRACTION:
        limits |= {name: rng.choice(values) for name, values in _SMALL_LIMITS.items()}
    if rng.random() < _RARE_WALKS_FRACTION:
        limits["scan_pause_s"] = DAY_S
    cluster = replace(scenario.cluster, limits=limits, indexes_early=True)
    scenario = replace(scenario, cluster=cluster)
    return _with_side_stores(rng, scenario) if rng.random() < _SIDE_STORES_FRACTION else scenario


def _with_side_stores(rng: random.Random, scenario: Scenario) -> Scenario:
    graces_s = rng.choice(_GRACES_S) if scenario.cluster.gc_grace_s else _LONG_GRACES_S
    stores = tuple(
        SideStore(name, grace_s, rng.choice(_BUDGETS), w_is_majority=rng.random() < 0.5)
        for name, grace_s in zip(("a-side", "z-side"), graces_s, strict=True)  # they sort before and after the others
    )
    events_ms = [fault.at_ms for fault in scenario.faults] + [change.at_ms for change in scenario.changes]
    pause_ms = max([2000.0, *events_ms]) / 8

    def call() -> Action:
        what, first = rng.choice(_CALLS), rng.randrange(_KEYS // 2)
        return Action(
            "sessions",
            (rng.choice(stores).name,),
            ttl_ms=rng.choice(_TTLS_MS) if what == "expiring" else 0,
            timeout_ms=600,
            pause_ms=round(rng.expovariate(1.0) * pause_ms, 3),
            option=f"{what} {first} {rng.randint(first + 1, _KEYS)}",
        )

    clients = (*scenario.clients, tuple(call() for _ in range(10)))
    return replace(scenario, cluster=replace(scenario.cluster, side_stores=stores), clients=clients)


async def run_sessions(kv: Kv, act: Action, value: str) -> None:
    """Write or delete a range of a side store's keys. `value` must be unique."""
    what, first, end = act.option.split()
    store = kv.store(act.keys[0], timeout=act.timeout_ms / 1000)
    keys = [f"{store.name}/{number}" for number in range(int(first), int(end))]
    ttl_s = {"expiring": act.ttl_ms / 1000, "lasting": 5 * DAY_S}.get(what)
    with suppress(KvError):
        if what == "delete":
            await store.delete_many(keys)
        else:
            await store.put_many({key: f"{value} {key}" for key in keys}, ttl=ttl_s)
