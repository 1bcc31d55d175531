"""What one run is: a cluster, its clients and every operation of theirs, and the faults, as plain data.

So it can be drawn from a seed (`swarm`), written down, cut smaller (`shrink`) and run again.
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, field

import msgspec


@dataclass(frozen=True)
class Cluster:
    """The nodes, and the settings that all of them have."""

    nodes: int = 3
    replicas: int = 3
    q1: int = 2
    q2: int = 2
    durability: str = "fsync"
    mix: str = "allow"
    limits: dict[str, int | float] = field(default_factory=dict)
    offsets_ms: tuple[int, ...] = ()
    """How wrong each node's wall clock is from the start; empty: not at all."""
    delay_ms: tuple[float, float] = (0.1, 1.0)
    """Between which bounds the links delay what they carry when nothing is wrong."""
    sync_ms: float = 0.0
    """What a healthy disk needs for a sync."""
    is_fifo: bool = False
    """True: callbacks of one host run in the order of their making, as a real loop runs them."""
    compares: bool = True
    """False: no node compares its trees with another's before all faults have ended; hints must do (`hints_only`)."""
    gc_grace_s: int = 0
    """How long deletes are kept; 0: longer than any run.  If not, waiting is cut short all over the purge (`haste`)."""
    outcomes: int = 0
    """How many outcomes of operations a key remembers; 0: as many as ever."""
    merges: bool = False
    """There are stores whose values merge (`joined`)."""
    spares: int = 0
    """Machines beside the nodes, that may join."""


@dataclass(frozen=True)
class Act:
    """One call of a client.  `copies` is R or W (0: the default, -1: "any"); what a call has no use for is ignored."""

    f: str
    keys: tuple[str, ...]
    strong: bool = True
    copies: int = 0
    ttl_ms: int = 0
    timeout_ms: int = 1000
    pause_ms: float = 0.0
    """How long the client waits before the call."""
    option: str = ""
    """Of a lock: for how many times its ttl it is held."""
    """"once": exactly_once;  "named": under an operation id of its own;  "settle": ask until the outcome is known."""
    in_session: bool = False
    """It belongs to the client's session, which now and then goes on at another client."""
    max_age_ms: int = 0
    """How old the answer to a read may be; a write has such a read beside it."""


@dataclass(frozen=True)
class Fault:
    """Something that goes wrong from `at_ms` for `for_ms`; `nodes` and `amount` mean what `faults` says for `kind`."""

    kind: str
    at_ms: float
    for_ms: float
    nodes: tuple[int, ...] = ()
    amount: float = 0.0


@dataclass(frozen=True)
class Change:
    """What the operator does to the set of nodes, no sooner than `at_ms`; `rings` says what `what` means."""

    what: str
    at_ms: float
    node: int


@dataclass(frozen=True)
class Scenario:
    """One run.  `seed` also seeds the scheduler and every delay, so the same scenario runs the same way."""

    seed: int
    cluster: Cluster
    clients: tuple[tuple[Act, ...], ...]
    faults: tuple[Fault, ...] = ()
    value_bytes: int = 0
    """Length to which values are padded."""
    changes: tuple[Change, ...] = ()

    @property
    def keys(self) -> tuple[str, ...]:
        """Every key that some operation names, in order, but for locks, those whose values merge, and the ledger."""
        acts = [act for acts in self.clients for act in acts if act.f not in ("join", "ledger", "lock")]
        return tuple(sorted({key for act in acts for key in act.keys}))

    @property
    def operations(self) -> int:
        """The number of calls."""
        return sum(map(len, self.clients))

    def to_json(self) -> str:
        """Return the scenario as text that `from_json` reads."""
        return json.dumps(asdict(self), indent=1)

    @staticmethod
    def from_json(text: str) -> Scenario:
        """Return the scenario that `to_json` wrote.  Raises ValueError for anything else."""
        return msgspec.json.decode(text, type=Scenario)
