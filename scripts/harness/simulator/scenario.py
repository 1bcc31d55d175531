"""A scenario as plain data: the cluster, every call of every client, and the faults.

A scenario can be generated from a seed (`swarm`), saved, shrunk (`shrink`) and replayed. The field names are the keys
of a scenario file.
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, field

import msgspec


@dataclass(frozen=True)
class SideStore:
    """A further store whose settings differ from the default store's (`background_work`)."""

    name: str
    gc_grace_s: int
    bytes_max: int = 0
    w_is_majority: bool = False


@dataclass(frozen=True)
class Cluster:
    """The size and settings of a simulated cluster."""

    nodes: int = 3
    replicas: int = 3
    q1: int = 2
    q2: int = 2
    partitions: int = 8
    durability: str = "fsync"
    mix: str = "allow"
    limits: dict[str, int | float] = field(default_factory=dict)
    offsets_ms: tuple[int, ...] = ()
    """The initial error of each node's wall clock. Empty means that all clocks are correct."""
    delay_ms: tuple[float, float] = (0.1, 1.0)
    """Minimum and typical maximum link delay when no fault is active."""
    sync_ms: float = 0.0
    """Time that a healthy disk takes to sync; 0 selects the default."""
    is_fifo: bool = False
    """If true, each host's callbacks run in FIFO order, as on a real event loop. Otherwise they run in random order."""
    compares: bool = True
    """If false, anti-entropy is off until all faults have ended, so hints alone must repair replicas (`hints_only`)."""
    gc_grace_s: int = 0
    """How long tombstones are kept; 0 means longer than any run. Other values also enable the purge's
    `short_timeouts`.
    """
    outcomes: int = 0
    """Capacity of each key's deduplication table; 0 keeps the default."""
    merges: bool = False
    """Whether the cluster has CRDT stores (`crdt_check`)."""
    zones: int = 0
    """Number of zones over which the nodes and the clients are distributed in turn. Two nodes then share a host."""
    spares: int = 0
    """Number of extra hosts that may join the cluster."""
    bytes_max: int = 0
    """If not 0, the default store has this budget, and evicts."""
    cache_bytes: int = 0
    """If not 0, a second store has this budget, and evicts (`aimed`)."""
    queue_bytes: int = 0
    """If not 0, a further store has this budget, and refuses (`budget_check`)."""
    cut_ms: float = 0.0
    """If not 0, one node is cut off for this long when it receives a step of a background protocol (`aimed`)."""
    has_tags: bool = False
    """Whether the stores have hash tags (`hash_tags`)."""
    start_ms: float = 0.0
    """If not 0, each node starts only one client request in this time, and queues the others."""
    restored_keys: tuple[str, ...] = ()
    """If there are any, the cluster starts from a backup with these keys of the history (`restored`)."""
    transfer_cuts: int = 0
    """How often a sender or a receiver loses power during a transfer (`transfer_check`)."""
    w_is_majority: bool = False
    """Whether the stores have `w = "majority"` instead of `w = 1` (`majority_stores`)."""
    side_stores: tuple[SideStore, ...] = ()
    indexes_early: bool = False
    """Whether the first row walk comes at once, and short waits are indexed like long ones (`short_timeouts`)."""


@dataclass(frozen=True)
class Action:
    """One client call. `copies` is R or W (0: the default, -1: "any"). Fields that do not apply to `f` are ignored."""

    f: str
    keys: tuple[str, ...]
    strong: bool = True
    copies: int = 0
    ttl_ms: int = 0
    timeout_ms: int = 1000
    pause_ms: float = 0.0
    """How long the client waits before the call."""
    option: str = ""
    """For a lock: how long it is held, as a multiple of its TTL."""
    """For a write: "once" sets exactly_once, "named" passes an operation id, and "settle" retries until the outcome is
    known.
    """
    in_session: bool = False
    """Whether the call is part of the client's session, which occasionally moves to another client."""
    max_age_ms: int = 0
    """How stale a read's response may be. On a write, a non-zero value adds such a read concurrently."""
    waits_for_transfer: bool = False
    """Whether the call waits for a message of a membership change's transfer (`transfer_check`)."""


@dataclass(frozen=True)
class Fault:
    """A fault that starts at `at_ms` and lasts `for_ms`. `faults.KINDS` defines `nodes` and `amount` for
    each `kind`.
    """

    kind: str
    at_ms: float
    for_ms: float
    nodes: tuple[int, ...] = ()
    amount: float = 0.0


@dataclass(frozen=True)
class Change:
    """A membership change, requested no earlier than `at_ms`. `what` is "join", "leave", "replace" or "apply"."""

    what: str
    at_ms: float
    node: int


@dataclass(frozen=True)
class Scenario:
    """The complete description of a run. `seed` drives the scheduler and all delays, so the run is reproducible."""

    seed: int
    cluster: Cluster
    clients: tuple[tuple[Action, ...], ...]
    faults: tuple[Fault, ...] = ()
    value_bytes: int = 0
    """Length in bytes to which values are padded."""
    changes: tuple[Change, ...] = ()
    settings: tuple[Change, ...] = ()
    """Changes of the store settings. `store_settings` defines their `what`."""

    @property
    def keys(self) -> tuple[str, ...]:
        """The sorted keys that are restored or used, except those of locks, CRDTs and workloads with own checkers."""
        others = (
            "aimed", "backup", "budgets", "join", "ledger", "lock", "watch prefix", "promise", "expire", "outage",
            "sessions", "point",
        )  # fmt: skip
        acts = [act for acts in self.clients for act in acts if act.f not in others]
        return tuple(sorted({key for act in acts for key in act.keys}.union(self.cluster.restored_keys)))

    @property
    def operations(self) -> int:
        """The total number of client calls."""
        return sum(map(len, self.clients))

    def to_json(self) -> str:
        """Return the scenario as JSON that `from_json` can read."""
        return json.dumps(asdict(self), indent=1)

    @staticmethod
    def from_json(text: str) -> Scenario:
        """Parse a scenario written by `to_json`. Raises ValueError for any other input."""
        return msgspec.json.decode(text, type=Scenario)
