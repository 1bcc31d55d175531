"""Generate a scenario from a seed, using swarm testing.

Each seed first chooses which kinds of keys, operations and faults its run has at all. A run with everything enabled
rarely explores any feature deeply; a run without reads, for example, lets unread writes accumulate.

Mutants have fixed budgets of seeds, so keep the order of the draws and the strings that seed the generators unchanged.

Sources: Groce et al., "Swarm testing" (2012); FoundationDB's BUGGIFY for the limits.
"""

from __future__ import annotations

import random
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from scripts.harness.simulator import aimed, budget_check, faults, long_faults, promise_check, rare_states, sick_node
from scripts.harness.simulator.background_work import with_background_work
from scripts.harness.simulator.backup_check import with_backups
from scripts.harness.simulator.crdt_check import TYPES
from scripts.harness.simulator.faults import CLOCK_FAULTS, PERMANENT
from scripts.harness.simulator.hash_tags import with_tags
from scripts.harness.simulator.lock_check import QUEUE_TTL_MS
from scripts.harness.simulator.majority_stores import with_majority
from scripts.harness.simulator.point_check import with_follower
from scripts.harness.simulator.restored import with_restore
from scripts.harness.simulator.scenario import Action, Change, Cluster, Fault, Scenario
from scripts.harness.simulator.store_settings import with_settings
from scripts.harness.simulator.transfer_check import with_transfer_cuts
from scripts.harness.txn_workload import ACCOUNTS, BURSTS, CALLS

SHAPES: Final = (
    *[(3, 3, 2, 2)] * 6,
    (3, 3, 1, 3),
    (3, 3, 3, 1),
    (4, 4, 2, 3),
    (5, 3, 2, 2),
    (5, 5, 3, 3),
    (5, 5, 2, 4),
    (7, 3, 2, 2),
)
"""Choices for (nodes, N, Q1, Q2). The smallest cluster is the most frequent, because it is fastest and
finds the most.
"""

LIMITS: Final[dict[str, tuple[float, ...]]] = {
    "registers_max": (1, 2, 65536, 65536),
    "cached_promises_max": (0, 1, 65536, 65536),
    "key_queue_max": (2, 1024, 1024, 1024),
    "requests_in_flight_max": (6, 16384, 16384, 16384),
    "commit_delay_s": (0.0, 0.02, 0.02, 0.3),
    "round_timeout_s": (0.05, 0.2, 1.0),
    "backoff_max_s": (0.02, 0.25),
    "hedge_max_s": (0.004, 0.1),
    "max_offset_ms": (100, 500),
}
"""Choices for limits, some far from their defaults, so that rare code paths run often."""
STEADY: Final[dict[str, float]] = {"reconnect_min_s": 0.02, "reconnect_max_s": 0.2, "heartbeat_s": 0.3}
"""Limits shared by all runs, so that links reconnect and failures are detected within a short run."""

OFFSETS_MS: Final = (0, 0, 60, -60, 400, -3000, 20_000)
"""Choices for a node's clock error, in runs that have clock errors."""

KEY_KINDS: Final = ("strong", "mixed", "eventual", "ttl", "counter")
"""The kinds of per-key workload. The first letter of a key's name gives its kind."""


@dataclass(frozen=True)
class Bias:
    """Parameters that are fixed for all scenarios of a campaign. A field that is None or empty is drawn at random.

    Use a bias for a mutant that needs a rare condition, or to explore one feature by hand.
    """

    shapes: tuple[tuple[int, int, int, int], ...] = ()
    key_kinds: tuple[str, ...] = ()
    fs: tuple[str, ...] = ()
    faults: tuple[str, ...] | None = None
    limits: dict[str, float] = field(default_factory=dict)
    fault_count: int | None = None
    operations: int | None = None
    keys: int | None = None
    is_steered: bool | None = None
    sync_ms: float | None = None
    offsets_ms: tuple[int, ...] = ()
    """Choices for each node's clock error."""
    horizon_ms: float | None = None
    value_bytes: tuple[int, ...] = ()
    """Choices for the length to which values are padded."""
    has_anti_entropy: bool = True
    """If false, anti-entropy is disabled and hints alone must repair replicas."""
    copies: tuple[int, ...] = ()
    """Choices for W and R of eventual calls."""
    is_purged: bool = False
    """Whether tombstones are purged during the run."""
    pause_ms: float = 0.0
    """How long all clients pause in the middle of a run with purges."""
    outcomes: int = 0
    """Capacity of each key's deduplication table; 0 keeps the default."""
    has_crdts: bool = False
    """Whether most calls are CRDT operations."""
    watchers: int = 0
    """Number of clients that watch a key."""
    prefix_watchers: int = 0
    """Number of clients that watch a prefix."""
    locks: int = 0
    """Number of times that each client acquires a lock."""
    queued_locks: int = 0
    """Number of times that each client then waits its turn for a lock with a long TTL (`lock_check`)."""
    sums: bool = False
    """Whether counters are incremented with `add` instead of `update`."""
    has_sessions: bool = False
    """Whether strong single-key calls may belong to a session or be served from the read cache."""
    changes: int = 0
    """Number of membership changes."""
    settings: tuple[str, ...] = ()
    """The changes of store settings (`store_settings`)."""
    transactions: float = 0.0
    """Fraction of all calls that are multi-key transactions."""
    txn_bursts: float = 0.0
    """Fraction of the appends and transfers that become bursts, whose transactions share commits."""
    backups: int = 0
    """Number of backups that the first client takes (`backup_check`)."""
    points: int = 0
    """Number of points that a further client stores as a follower (`point_check`). This changes nothing else."""
    calls: int = 0
    """Number of everyday calls, such as touch and pop, that each client makes."""
    write_bursts: float = 0.0
    """Fraction of the eventual writes that become bursts."""
    strong_bursts: float = 0.0
    """Fraction of the strong single-key calls that become bursts over many keys."""
    zones: int = 0
    """Number of zones; the clients then prefer the replicas in theirs."""
    sicknesses: tuple[str, ...] = ()
    """Choices among `sick_node.SICKNESSES`. If there are any, one node is sick, and the other fields do not apply."""
    patterns: tuple[str, ...] = ()
    """Choices among `promise_workload.PATTERNS`. If there are any, they replace most calls."""
    outages: tuple[str, ...] = ()
    """Choices among `promise_check.OUTAGES`. If there are any, only `shapes` and `budgets` also apply."""
    budgets: tuple[int, ...] = ()
    """With `outages`, choices for the budget of a store that evicts."""
    long_faults: tuple[str, ...] = ()
    """Choices among `long_faults.FAULTS`. If there are any, only `zones` also applies."""
    budget_fraction: float = 0.0
    """Fraction of scenarios that fill stores with a budget (`budget_check`). The other fields apply to the rest."""
    start_ms: float = 0.0
    """Time that a node needs to start a request (`busy_nodes`)."""
    aimed_fraction: float = 0.0
    """Fraction of scenarios that aim calls at background protocols (`aimed`). The other fields apply to the rest."""
    themes: tuple[str, ...] = aimed.THEMES
    """Choices among `aimed.THEMES` for those scenarios."""
    tagged_fraction: float = 0.0
    """Fraction of all scenarios whose stores have hash tags (`hash_tags`)."""
    restored_fraction: float = 0.0
    """Fraction of all scenarios that start from a backup (`restored`)."""
    cut_transfers_fraction: float = 0.0
    """Fraction of the scenarios with membership changes whose transfers meet power cuts (`transfer_check`)."""
    renewal_fraction: float = 0.0
    """Fraction of the scenarios with expiry in which a node misses renewals (`rare_states`)."""
    return_fraction: float = 0.0
    """Fraction of the scenarios in which a node returns to keys that it has missed (`rare_states`)."""
    background_fraction: float = 0.0
    """Fraction of the scenarios that may get side stores, small limits and rare walks (`background_work`)."""
    w_is_majority: tuple[bool, ...] = (False,)
    """Whether the stores have `w = "majority"` instead of `w = 1`. The choices take turns, each for `BLOCK` seeds."""


BLOCK: Final = 100
NO_BIAS: Final = Bias()
"""No bias: everything is drawn, including whether the run has purges or disables anti-entropy."""
BOTH_STORES: Final = Bias(w_is_majority=(False, True))
"""Seeds 0 to 99 have stores with `w = 1`, seeds 100 to 199 have `w = "majority"`, and so on."""
ORDINARY: Final = replace(
    BOTH_STORES,
    aimed_fraction=0.35,
    budget_fraction=0.01,
    tagged_fraction=0.25,
    restored_fraction=0.1,
    cut_transfers_fraction=0.4,
    renewal_fraction=0.8,
    return_fraction=0.3,
    background_fraction=0.7,
)
"""The bias of a campaign without a mutant."""


def draw(seed: int, bias: Bias = NO_BIAS) -> Scenario:
    """Generate the scenario for `seed`, subject to `bias`."""
    if bias.points:
        return with_follower(random.Random(f"points {seed}"), draw(seed, replace(bias, points=0)), bias.points)
    if any(bias.w_is_majority):
        scenario = draw(seed, replace(bias, w_is_majority=NO_BIAS.w_is_majority))
        is_majority = bias.w_is_majority[seed // BLOCK % len(bias.w_is_majority)]
        return with_majority(random.Random(f"majority {seed}"), scenario) if is_majority else scenario
    if bias.background_fraction:
        scenario, rng = draw(seed, replace(bias, background_fraction=0.0)), random.Random(f"background {seed}")
        return with_background_work(rng, scenario) if rng.random() < bias.background_fraction else scenario
    if bias.renewal_fraction:
        scenario, rng = draw(seed, replace(bias, renewal_fraction=0.0)), random.Random(f"renewals {seed}")
        return rare_states.with_renewals(rng, scenario) if rng.random() < bias.renewal_fraction else scenario
    if bias.return_fraction:
        scenario, rng = draw(seed, replace(bias, return_fraction=0.0)), random.Random(f"returns {seed}")
        return rare_states.with_return(rng, scenario) if rng.random() < bias.return_fraction else scenario
    if bias.restored_fraction:
        scenario, rng = draw(seed, replace(bias, restored_fraction=0.0)), random.Random(f"restore {seed}")
        return with_restore(rng, scenario) if rng.random() < bias.restored_fraction else scenario
    if bias.cut_transfers_fraction:
        scenario, rng = draw(seed, replace(bias, cut_transfers_fraction=0.0)), random.Random(f"transfer cuts {seed}")
        return with_transfer_cuts(rng, scenario) if rng.random() < bias.cut_transfers_fraction else scenario
    if bias.tagged_fraction:
        scenario = draw(seed, replace(bias, tagged_fraction=0.0))
        return with_tags(scenario) if random.Random(f"tags {seed}").random() < bias.tagged_fraction else scenario
    if (rng := random.Random(f"full stores {seed}")).random() < bias.budget_fraction:
        return budget_check.with_budgets(rng, seed)
    if (rng := random.Random(f"aimed {seed}")).random() < bias.aimed_fraction:
        return aimed.with_aim(rng, seed, rng.choice(bias.themes), STEADY)
    bias = replace(bias, aimed_fraction=0.0, budget_fraction=0.0)
    scenario = _draw_without_zones(seed, bias)
    # A canary with a zone would send all its calls over the slow links of a node that is not degraded.
    is_free = bias == NO_BIAS and scenario.clients[-1][0].f != "canary"
    zones = random.Random(f"zones {seed}").choice(ZONES) if is_free else bias.zones
    return replace(scenario, cluster=replace(scenario.cluster, zones=zones))


ZONES: Final = (*[0] * 13, 1, 2, 3)
"""Choices for the number of zones. With fewer zones than replicas, the larger clusters have host labels (R124)."""


def _draw_without_zones(seed: int, bias: Bias) -> Scenario:
    rng = random.Random(f"sick node {seed}")
    if bias.sicknesses or (bias == NO_BIAS and rng.random() < SICK_FRACTION):
        sickness = rng.choice(bias.sicknesses or tuple(sick_node.SICKNESSES))
        return sick_node.with_sick_node(rng, _draw(seed, _HEALTHY), sickness)
    rng = random.Random(f"long fault {seed}")
    if bias.long_faults or (bias == NO_BIAS and rng.random() < LONG_FAULT_FRACTION):
        return long_faults.with_long_fault(rng, seed, rng.choice(bias.long_faults or long_faults.FAULTS))
    promises = random.Random(f"levels {seed}")
    if bias.outages or (bias == NO_BIAS and promises.random() < OUTAGE_FRACTION):
        outage = promises.choice(bias.outages or tuple(promise_check.OUTAGES))
        bytes_max = random.Random(f"budgets {seed}").choice(BUDGETS if bias == NO_BIAS else bias.budgets or (0,))
        shapes = OUTAGE_SHAPES if bias == NO_BIAS else bias.shapes or OUTAGE_SHAPES[:1]
        nodes = random.Random(f"outage nodes {seed}").choice(shapes)[0]
        return promise_check.with_outage(promises, seed, outage, bytes_max, nodes)
    rng = random.Random(f"write bursts {seed}")
    scenario, share = _draw(seed, bias), rng.choice(WRITE_BURSTS) if bias == NO_BIAS else bias.write_bursts
    keys = [key for key in scenario.keys if key[0] in "me"]
    clients = tuple(tuple(_as_write_burst(rng, act, share, keys) for act in acts) for acts in scenario.clients)
    rng = random.Random(f"strong bursts {seed}")
    share = rng.choice(STRONG_BURSTS) if bias == NO_BIAS else bias.strong_bursts
    clients = tuple(tuple(_as_strong_burst(rng, act, share) for act in acts) for acts in clients)
    rng = random.Random(f"transaction bursts {seed}")
    share = rng.choice(TXN_BURSTS) if bias == NO_BIAS else bias.txn_bursts
    clients = tuple(tuple(_as_txn_burst(rng, act, share) for act in acts) for acts in clients)
    rng = random.Random(f"store settings {seed}")
    scenario = with_settings(rng, scenario, rng.choice(SETTINGS) if bias == NO_BIAS else bias.settings)
    rng = random.Random(f"everyday calls {seed}")
    calls = rng.choice(EVERYDAY_CALLS) if bias == NO_BIAS else bias.calls
    scenario = replace(scenario, clients=tuple(promise_check.with_calls(rng, acts, calls) for acts in clients))
    if bias.patterns or (bias == NO_BIAS and promises.random() < PROMISES_FRACTION):
        return promise_check.with_promises(promises, scenario, bias.patterns)
    rng = random.Random(f"backups {seed}")
    has_ledger = any(act.f == "ledger" for acts in clients for act in acts)
    return with_backups(rng, scenario, rng.choice(BACKUPS) if bias == NO_BIAS and has_ledger else bias.backups)


BACKUPS: Final = (0, 0, 2)
"""Choices for the number of backups in a scenario with transactions."""
SETTINGS: Final = (*[()] * 8, ("retype", "outdate"), ("outdate", "retype", "retype"))
"""Choices for the changes of store settings."""
PROMISES_FRACTION: Final = 0.3
"""Fraction of scenarios in which most calls mix levels, TTLs and deletes on a few keys (`promise_check`)."""
LONG_FAULT_FRACTION: Final = 0.05
"""Fraction of scenarios with one long fault on one node (`long_faults`)."""
OUTAGE_FRACTION: Final = 0.06
"""Fraction of scenarios with only the calls of `promise_workload` and a single outage. Each takes long."""
OUTAGE_SHAPES: Final = ((3, 3, 2, 2), (3, 3, 2, 2), (5, 3, 2, 2))
"""Choices for the cluster in such a scenario. Only the number of nodes may vary."""
BUDGETS: Final = (*[0] * 6, 100, 300, 1000)
"""Choices for the budget in such a scenario. A key and its value take about 30 bytes."""
EVERYDAY_CALLS: Final = (0, 0, 0, 0, 5)
"""Choices for the number of everyday calls that each client makes."""
SICK_FRACTION: Final = 0.02
"""Fraction of scenarios with a sick node. Each takes as long as several others."""
_HEALTHY: Final = Bias(
    shapes=sick_node.SHAPES, faults=(), is_steered=False, operations=40, horizon_ms=sick_node.SICK_MS
)
WRITE_BURSTS: Final = (0.0, 0.0, 0.2)
"""Choices for the fraction of eventual writes that become bursts."""


STRONG_BURSTS: Final = (0.0, 0.0, 0.0, 0.15)
"""Choices for the fraction of strong single-key calls that become bursts."""
_BURST_KEYS: Final = tuple(f"s{number}" for number in range(20, 36))


def _as_strong_burst(rng: random.Random, act: Action, share: float) -> Action:
    """Add concurrent strong calls on further keys to a call, with probability `share`. `option` lists the calls."""
    is_plain = act.strong and len(act.keys) == 1 and not (act.in_session or act.max_age_ms or act.ttl_ms)
    if not is_plain or act.f not in ("put", "get", "cas", "create", "delete") or rng.random() >= share:
        return act
    keys = rng.sample(_BURST_KEYS, rng.choice((6, len(_BURST_KEYS))))
    calls = rng.choices(rng.choice((("put",), ("get",), ("put", "put", "get", "cas", "create", "delete"))), k=len(keys))
    return replace(act, f="strong burst", keys=(*act.keys, *keys), option=" ".join((act.f, *calls)))


def _as_write_burst(rng: random.Random, act: Action, share: float, keys: list[str]) -> Action:
    """Replace an eventual write with several concurrent ones, with probability `share`. Keys may repeat."""
    if act.strong or act.f not in ("put", "delete") or rng.random() >= share:
        return act
    return replace(act, f="write burst", keys=tuple(rng.choices(keys, k=rng.choice((2, 4, 8)))))


def _draw(seed: int, bias: Bias) -> Scenario:
    rng = random.Random(f"scenario {seed}")
    cluster = _draw_cluster(rng, bias)
    horizon_ms = rng.choice((30.0, 300.0, 1000.0, 3000.0)) if bias.horizon_ms is None else bias.horizon_ms
    kinds = list(bias.key_kinds) or _some(rng, KEY_KINDS)
    if cluster.mix == "strong-only":
        kinds = [kind for kind in kinds if kind in ("strong", "ttl", "counter")] or ["strong"]
    chance = random.Random(f"purges and hints {seed}")  # a separate generator leaves the other draws unchanged
    is_purged, compares = chance.random() < PURGE_FRACTION, chance.random() >= HINTS_ONLY_FRACTION
    later = random.Random(f"outcomes and rests {seed}")
    outcomes, rest_ms = later.choice(OUTCOMES), later.choice(PAUSES_MS)
    watching = random.Random(f"watchers {seed}")
    watchers, locks = watching.choice(WATCHERS), watching.choice(LOCKS)
    sums = bias.sums if bias != NO_BIAS else later.random() < 0.5
    sessions = random.Random(f"sessions {seed}")
    has_sessions = sessions.random() < SESSIONS_FRACTION if bias == NO_BIAS else bias.has_sessions
    if bias != NO_BIAS:
        is_purged, compares, outcomes, rest_ms = bias.is_purged, bias.has_anti_entropy, bias.outcomes, bias.pause_ms
        watchers, locks = bias.watchers, bias.locks
    cluster = replace(cluster, compares=compares, outcomes=outcomes)
    is_free = bias == NO_BIAS
    cluster, bias, changes = _with_changes(seed, cluster, bias, horizon_ms)
    compares = cluster.compares
    if is_purged:
        cluster, bias, kinds, horizon_ms = _with_purges(chance, cluster, bias, kinds, horizon_ms)
    clients = _draw_clients(rng, bias, cluster, kinds, horizon_ms)
    if sums:
        clients = tuple(tuple(_as_sum(later, act) for act in acts) for acts in clients)
    joining = random.Random(f"joins {seed}")
    may_join = is_free and not is_purged  # runs with purges age late writes by clocks, which may be wrong
    if (bias.has_crdts or (may_join and joining.random() < CRDT_FRACTION)) and cluster.mix == "allow":
        cluster = replace(cluster, merges=True)
        clients = tuple(tuple(_as_crdt_operation(joining, act, cluster) for act in acts) for acts in clients)
    clients = _with_transactions(random.Random(f"transactions {seed}"), clients, None if is_free else bias.transactions)
    if has_sessions:
        share, max_age_ms = sessions.choice((0.0, 0.6, 1.0)), sessions.choice(MAX_AGES_MS)
        clients = tuple(tuple(_in_session(sessions, act, share, max_age_ms) for act in acts) for acts in clients)
    if is_purged and rest_ms:
        clients, horizon_ms = tuple(_with_a_pause(acts, rest_ms) for acts in clients), horizon_ms + rest_ms
    if not compares:
        horizon_ms += (quiet_ms := chance.choice(QUIET_MS))
        clients = (
            *clients,
            (
                Action(
                    "get", _individually_checked_keys(clients)[0], strong=False, pause_ms=horizon_ms if quiet_ms else 0
                ),
            ),
        )
    clients = tuple(_with_a_watch(watching, acts) if at < watchers else acts for at, acts in enumerate(clients))
    clients = tuple(_with_locks(watching, acts, locks) for acts in clients)
    clients = tuple((*acts, *_queued_locks(watching, bias.queued_locks)) for acts in clients)
    cluster, clients = _with_prefix_watches(seed, cluster, clients, None if is_free else bias.prefix_watchers)
    wrong = _draw_faults(rng, bias, cluster, len(clients), horizon_ms)
    if not compares and chance.random() < 0.5:
        wrong = (_long_partition(chance, cluster, horizon_ms), *wrong)
    return Scenario(seed, cluster, clients, wrong, rng.choice(bias.value_bytes or (0, 0, 0, 0, 600, 20_000)), changes)


CHANGES: Final = (0, 0, 0, 0, 1, 2, 3)
"""Choices for the number of membership changes."""


def _with_changes(
    seed: int, cluster: Cluster, bias: Bias, horizon_ms: float
) -> tuple[Cluster, Bias, tuple[Change, ...]]:
    """Draw membership changes: joins, leaves, disk replacements and settings changes.

    At least N nodes always remain, and faults that damage other disks are excluded.
    """
    rng = random.Random(f"changes {seed}")
    count = rng.choice(CHANGES) if bias == NO_BIAS else bias.changes
    if not count:
        return cluster, bias, ()
    drawn_faults = tuple(faults.KINDS) if bias.faults is None else bias.faults
    bias = replace(bias, faults=tuple(kind for kind in drawn_faults if kind not in PERMANENT))
    cluster = replace(cluster, durability="fsync", compares=True)
    members, spares = list(range(cluster.nodes)), rng.choice((0, 1, 2))
    waiting = [cluster.nodes + number for number in range(spares)]
    changes = []
    for at_ms in sorted(round(rng.uniform(0, horizon_ms), 3) for _ in range(count)):
        may_leave = len(members) > cluster.replicas
        may_lose = cluster.q2 > 1  # otherwise an acknowledged write may exist only on the lost disk
        drawn = ["replace", "apply"] * may_lose + ["join"] * 2 * bool(waiting) + ["leave"] * 2 * may_leave
        if not drawn:
            break
        what = rng.choice(drawn)
        if what == "join":
            members.append(waiting[0])
        node = waiting.pop(0) if what == "join" else rng.choice(members)
        if what == "leave":
            members.remove(node)
        changes.append(Change(what, at_ms, node))
    return replace(cluster, spares=spares), bias, tuple(changes)


LOCKS: Final = (0, 0, 0, 0, 2)
"""Choices for the number of times that each client acquires a lock."""
WATCHERS: Final = (0, 0, 0, 1, 3)
"""Choices for the number of clients that watch a key."""
OUTCOMES: Final = (0, 0, 0, 0, 3)
"""Choices for the deduplication table's capacity (0: the default). A tiny table mimics a thousand
clients on one key.
"""
HINTS_ONLY_FRACTION: Final = 0.15
"""Fraction of scenarios in which hints alone repair replicas."""
QUIET_MS: Final = (0.0, 8000.0, 16_000.0)
"""Choices for how long faults continue after most calls, in runs without anti-entropy.

A process that ends in this period has pending hints but no writes in flight. A final reader keeps the run going.
"""
PAUSES_MS: Final = (0.0, 5000.0)
"""Choices for a pause of all clients in runs with purges, after which they contend for keys that were just purged."""
SESSIONS_FRACTION: Final = 0.3
"""Fraction of scenarios with sessions and read caches."""
MAX_AGES_MS: Final = (0, 20, 200, 2000)
PURGE_FRACTION: Final = 0.15
"""Fraction of scenarios that last long enough for purges, which take several seconds."""


CRDT_FRACTION: Final = 0.2
"""Fraction of scenarios with CRDT stores."""


def _as_crdt_operation(rng: random.Random, act: Action, cluster: Cluster) -> Action:
    """Replace a call with a CRDT operation, with probability 0.7."""
    if rng.random() < 0.3:
        return act
    strong, copies = rng.random() < 0.25, rng.choice((0, 0, 1, 2, cluster.replicas))
    return replace(act, f="join", keys=(f"j{rng.randrange(3)}",), strong=strong, copies=min(copies, cluster.replicas))


TRANSACTIONS: Final = (0.0, 0.0, 0.0, 0.3, 1.0)
"""Choices for the fraction of calls that are multi-key transactions."""


def _with_transactions(
    rng: random.Random, clients: tuple[tuple[Action, ...], ...], share: float | None
) -> tuple[tuple[Action, ...], ...]:
    """Replace a fraction `share` of all calls with multi-key transactions. If `share` is None, it is drawn.

    Some transactions write keys that other clients also access with plain strong and eventual operations.
    """
    share = rng.choice(TRANSACTIONS) if share is None else share
    if not share:
        return clients
    lists = [f"L{number}" for number in range(rng.choice((2, 3, 5)))]
    shared = sorted({key for acts in clients for act in acts for key in act.keys if key[0] in "sm"})
    return tuple(tuple(_as_transaction(rng, act, share, lists, shared) for act in acts) for acts in clients)


def _as_transaction(rng: random.Random, act: Action, share: float, lists: list[str], shared: list[str]) -> Action:
    if act.f == "watch" or rng.random() >= share:
        return act
    if act.f == "put" and act.strong and len(shared) > 1:
        return replace(act, keys=tuple(rng.sample(shared, rng.randint(2, min(3, len(shared))))), option="at once")
    if act.keys[0] in shared and rng.random() < 0.5:
        return act
    option = rng.choice(CALLS)
    among = list(ACCOUNTS) if option in ("move", "balance") else lists
    keys = rng.sample(among, 2 if option == "move" else rng.randint(2, min(3, len(among))))
    return replace(act, f="ledger", strong=True, keys=tuple(keys), option=option, timeout_ms=max(300, act.timeout_ms))


TXN_BURSTS: Final = (0.0, 0.3)
"""Choices for the fraction of appends and transfers that become bursts."""


def _as_txn_burst(rng: random.Random, act: Action, share: float) -> Action:
    is_burst = act.f == "ledger" and act.option in BURSTS and rng.random() < share
    return replace(act, option=f"{act.option} burst") if is_burst else act


def _as_sum(rng: random.Random, act: Action) -> Action:
    """Make a counter increment use `add` instead of `update`. Other calls are returned unchanged."""
    return act if act.f != "add" else replace(act, f="sum", option=rng.choice(("", "named", "settle", "settle")))


def _in_session(rng: random.Random, act: Action, share: float, max_age_ms: int) -> Action:
    """Put a strong single-key call in a session with probability `share`, and let most reads use the cache."""
    if not act.strong or len(act.keys) > 1 or act.f not in ("get", "put", "delete", "create"):
        return act
    may_be_old = act.f in ("get", "put") and rng.random() < 0.8
    option = rng.choice(("", "", "token")) if act.f == "get" else act.option
    return replace(act, in_session=rng.random() < share, max_age_ms=max_age_ms * may_be_old, option=option)


def _with_a_pause(acts: tuple[Action, ...], rest_ms: float) -> tuple[Action, ...]:
    """Insert a pause of `rest_ms` halfway through a client's calls."""
    half = len(acts) // 2
    return (*acts[:half], replace(acts[half], pause_ms=acts[half].pause_ms + rest_ms), *acts[half + 1 :])


def _with_a_watch(rng: random.Random, acts: tuple[Action, ...]) -> tuple[Action, ...]:
    """Insert, at a random position, a call that starts watching one of the client's keys."""
    at = rng.randrange(len(acts))
    return (*acts[:at], Action("watch", rng.choice(_individually_checked_keys([acts]))), *acts[at:])


PREFIX_WATCHERS: Final = (0, 0, 0, 0, 0, 0, 1, 2)
"""Choices for the number of clients that watch a prefix."""


def _with_prefix_watches(
    seed: int, cluster: Cluster, clients: tuple[tuple[Action, ...], ...], count: int | None
) -> tuple[Cluster, tuple[tuple[Action, ...], ...]]:
    """Let `count` clients start a prefix watch at a random position. If `count` is None, it is drawn.

    The nodes' limits for subscriptions are then drawn as well, so that some overflow and some are refused.
    """
    rng, watching = random.Random(f"prefix watches {seed}"), list(clients)
    if count is None and (count := rng.choice(PREFIX_WATCHERS)):
        limits = {"prefix_watch_keys_max": rng.choice((1, 4096)), "prefix_watches_max": rng.choice((1, 1024, 1024))}
        cluster = replace(cluster, limits=cluster.limits | limits)
    for number, acts in enumerate(clients[:count]):
        store = rng.choice(("default", *TYPES)) if cluster.merges else "default"
        prefix = rng.choice(("", "", rng.choice(acts).keys[0][0])) if store == "default" else ""
        at = rng.randrange(len(acts) + 1)
        watching[number] = (*acts[:at], Action("watch prefix", (prefix,), option=store), *acts[at:])
    return cluster, tuple(watching)


def _individually_checked_keys(clients: Iterable[tuple[Action, ...]]) -> list[tuple[str, ...]]:
    """Return the first key of each call, except for the transaction workload, whose keys are checked together."""
    return [act.keys[:1] for acts in clients for act in acts if act.f != "ledger"] or [("s0",)]


def _with_locks(rng: random.Random, acts: tuple[Action, ...], count: int) -> tuple[Action, ...]:
    """Insert `count` acquisitions of the shared lock, each held for less or more than its TTL."""
    for _ in range(count):
        at, ttl_ms = rng.randrange(len(acts) + 1), rng.choice((100, 300))
        act = Action("lock", ("lock",), ttl_ms=ttl_ms, timeout_ms=3000, option=rng.choice(("0", "0.5", "2")))
        acts = (*acts[:at], act, *acts[at:])
    return acts


def _queued_locks(rng: random.Random, count: int) -> Iterator[Action]:
    """Yield `count` acquisitions of the shared lock, held long enough that the other clients queue up."""
    for _ in range(count):
        pause_ms, held = rng.choice((0.0, 0.0, 1500.0)), rng.choice(("0", "0.1", "0.4"))
        yield Action("lock", ("lock",), ttl_ms=QUEUE_TTL_MS, timeout_ms=60_000, pause_ms=pause_ms, option=held)


def _long_partition(rng: random.Random, cluster: Cluster, horizon_ms: float) -> Fault:
    """Return a long partition that isolates one node from the start, so that hints accumulate."""
    return Fault("partition", 0.0, round(horizon_ms * rng.uniform(0.5, 1.0), 3), (rng.randrange(cluster.nodes),))


def _with_purges(
    rng: random.Random, cluster: Cluster, bias: Bias, kinds: list[str], horizon_ms: float
) -> tuple[Cluster, Bias, list[str], float]:
    """Adjust a scenario so that tombstones are purged quickly and keys stay idle long enough for that.

    With eventual writes, clock faults are excluded: the age of a late write is the only part of a purge that relies on
    clocks (R37). Anti-entropy messages are not checked for age, so a silent link must time out before one can be in
    flight for gc_grace.
    """
    is_eventual = bool({"mixed", "eventual"} & set(kinds))
    limits = {
        "scan_pause_s": rng.choice((0.5, 2.0)),
        "link_silence_s": 1.0 if is_eventual and cluster.compares else rng.choice((1.0, 5.0)),
        "max_offset_ms": 100,
    }
    cluster = replace(cluster, gc_grace_s=rng.choice((2, 2, 3)), limits=cluster.limits | limits | bias.limits)
    if not {"strong", "ttl", "mixed", "eventual"} & set(kinds):
        kinds = [*kinds, rng.choice(("strong", "ttl"))]
    if is_eventual:
        drawn = _some(rng, tuple(faults.KINDS)) if bias.faults is None else bias.faults
        bias = replace(bias, faults=tuple(kind for kind in drawn if kind not in CLOCK_FAULTS))
        cluster = replace(cluster, offsets_ms=())
    horizon_ms = rng.choice((4000.0, 8000.0, 12_000.0)) if bias.horizon_ms is None else bias.horizon_ms
    return cluster, replace(bias, keys=bias.keys or rng.choice((2, 3, 5, 8))), kinds, horizon_ms


def _some(rng: random.Random, things: Sequence[str]) -> list[str]:
    """Return a random non-empty subset of `things`, in the original order."""
    chosen = [thing for thing in things if rng.random() < 0.5]
    return chosen or [rng.choice(things)]


# -- the cluster


def _draw_cluster(rng: random.Random, bias: Bias) -> Cluster:
    nodes, replicas, q1, q2 = rng.choice(bias.shapes or SHAPES)
    limits: dict[str, float] = {name: rng.choice(values) for name, values in LIMITS.items() if rng.random() < 0.5}
    wrong = rng.random() < 0.3 or bool(bias.offsets_ms)
    return Cluster(
        nodes=nodes,
        replicas=replicas,
        q1=q1,
        q2=q2,
        durability="os" if rng.random() < 0.1 else "fsync",
        mix="strong-only" if rng.random() < 0.1 else "allow",
        limits=STEADY | limits | bias.limits,
        offsets_ms=tuple(rng.choice(bias.offsets_ms or OFFSETS_MS) for _ in range(nodes)) if wrong else (),
        delay_ms=rng.choice(((0.05, 0.2), (0.1, 1.0), (0.1, 10.0), (5.0, 6.0))),
        sync_ms=rng.choice((0.0, 0.0, 1.0, 8.0)) if bias.sync_ms is None else bias.sync_ms,
        is_fifo=rng.random() < 0.5,
        start_ms=bias.start_ms,
    )


# -- client calls

CALL_WEIGHTS: Final[dict[str, dict[str, float]]] = {
    "strong": {"put": 3, "get": 4, "delete": 1, "cas": 3, "create": 2, "drop": 0.7, "both": 0.5, "weak get": 1},
    "mixed": {"put": 2, "get": 4, "cas": 2, "create": 1, "delete": 0.7, "weak put": 4, "weak get": 3, "weak delete": 1},
    "eventual": {"weak put": 4, "weak get": 4, "weak delete": 1},
    "ttl": {"put": 2, "get": 4, "cas": 1, "create": 1},
    "counter": {"add": 4, "get": 1},
}
"""The weight of each call for each kind of key. "weak" means eventual, "drop" is a delete with an ETag, and "both" is a
transaction of two writes.
"""
BATCHABLE: Final = ("put", "get", "weak put", "weak get")
"""The calls that may be batched over several keys."""


def _draw_clients(
    rng: random.Random, bias: Bias, cluster: Cluster, kinds: list[str], horizon_ms: float
) -> tuple[tuple[Action, ...], ...]:
    keys = [f"{kinds[n % len(kinds)][0]}{n}" for n in range(bias.keys or rng.choice((1, 2, 3, 5)))]
    total = bias.operations or rng.choice((20, 40, 60, 100))
    count = rng.choice((2, 3, 3, 5, 8))
    weights = {f: rng.choice((0, 1, 1, 3)) for f in sorted({f for kind in CALL_WEIGHTS.values() for f in kind})}
    pause_ms = horizon_ms * count / total * rng.choice((0.2, 0.6, 1.0))
    generator = _CallGenerator(rng, bias, cluster, keys, weights, pause_ms, is_batched=rng.random() < 0.2)
    return tuple(tuple(generator.act() for _ in range(max(1, total // count))) for _ in range(count))


@dataclass
class _CallGenerator:
    """Draws client calls, using the parameters that all calls of one scenario share."""

    rng: random.Random
    bias: Bias
    cluster: Cluster
    keys: list[str]
    weights: dict[str, int]
    pause_ms: float
    is_batched: bool

    def act(self) -> Action:
        """Draw one client call."""
        rng = self.rng
        key = rng.choice((self.keys[0], rng.choice(self.keys)))
        kind = next(kind for kind in KEY_KINDS if kind[0] == key[0])
        f = self._call(CALL_WEIGHTS[kind])
        is_strong = not f.startswith("weak")
        keys: tuple[str, ...] = (key,)
        if self.is_batched and f in BATCHABLE and kind != "ttl":
            keys = tuple(other for other in self.keys if other[0] == key[0])
        return Action(
            f=f.removeprefix("weak "),
            keys=keys,
            strong=is_strong,
            copies=0 if is_strong else self.rng.choice(self.bias.copies) if self.bias.copies else self._copies(f),
            ttl_ms=rng.choice((20, 200, 1000)) if kind == "ttl" and f in ("put", "cas", "create") else 0,
            timeout_ms=rng.choice(
                (150, 300, 600) if self.cluster.gc_grace_s or not self.cluster.compares else (150, 600, 2000, 5000)
            ),
            pause_ms=round(rng.expovariate(1.0) * self.pause_ms, 3),
            option=self._option(f),
        )

    def _call(self, usual: dict[str, float]) -> str:
        names = [name for name in usual if not self.bias.fs or name in self.bias.fs] or list(usual)
        weighted = [usual[name] * self.weights[name] for name in names]
        return self.rng.choices(names, weighted if any(weighted) else [usual[name] for name in names])[0]

    def _copies(self, f: str) -> int:
        most = self.cluster.replicas
        if f == "weak get":
            return self.rng.choice((1, 1, 2, most))
        return self.rng.choice((1, 1, 2, most, -1))

    def _option(self, f: str) -> str:
        if f in ("weak put", "weak delete"):
            return self.rng.choice(("", "once"))
        if f in ("put", "cas", "create", "delete", "drop"):
            return self.rng.choice(("", "", "named", "settle"))
        return ""


# -- faults


def _draw_faults(
    rng: random.Random, bias: Bias, cluster: Cluster, clients: int, horizon_ms: float
) -> tuple[Fault, ...]:
    kinds = _some(rng, tuple(faults.KINDS)) if bias.faults is None else list(bias.faults)
    kinds = [kind for kind in kinds if faults.KINDS[kind].fits(cluster)]
    count = rng.choice((0, 1, 3, 6, 10)) if bias.fault_count is None else bias.fault_count
    drawn = _steer(rng, bias, cluster, clients, horizon_ms)
    for _ in range(count if kinds else 0):
        kind = rng.choice(kinds)
        at_ms = round(rng.uniform(0, horizon_ms), 3)
        for_ms = round(rng.expovariate(1.0) * horizon_ms * rng.choice((0.02, 0.2, 1.0)), 3)
        nodes, amount = faults.KINDS[kind].draw(rng, cluster, clients)
        drawn.append(Fault(kind, at_ms, min(for_ms, 8000.0), nodes, amount))
    return tuple(sorted(_limit_permanent_damage(drawn, cluster), key=lambda fault: fault.at_ms))


def _steer(rng: random.Random, bias: Bias, cluster: Cluster, clients: int, horizon_ms: float) -> list[Fault]:
    """Return faults that restrict each client to a few nodes for most of the run, or no faults.

    Without them all clients send requests to a key's primary, and coordinators never contend.
    """
    if rng.random() < (0.65 if bias.is_steered is None else 1.0 - bias.is_steered):
        return []
    steered = []
    for client in range(clients):
        nodes, _ = faults.KINDS["steered"].draw(rng, cluster, clients)
        steered.append(Fault("steered", 0.0, round(horizon_ms * rng.uniform(0.5, 1.0), 3), nodes, client))
    return steered


def _limit_permanent_damage(drawn: list[Fault], cluster: Cluster) -> list[Fault]:
    """Drop faults that would permanently damage more nodes than the quorums tolerate, which would rightly stop the
    cluster.
    """
    spare = cluster.replicas - max(cluster.q1, cluster.q2)
    damaged: set[int] = set()
    kept = []
    for fault in drawn:
        if fault.kind in faults.PERMANENT:
            if len(damaged | set(fault.nodes)) > spare:
                continue
            damaged |= set(fault.nodes)
        kept.append(fault)
    return kept
