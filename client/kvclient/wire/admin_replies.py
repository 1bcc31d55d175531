"""The fields of `Result`, for each request that gets this reply. `status` has those of `Status`.

These types are checked statically. The decoder takes any map, so that a command's `--json` output also has the fields
that a newer node adds. Their names are part of the wire protocol.
"""

from typing import Any, NotRequired, TypedDict

from kvclient.wire.status import CompactionStatus


class RepairReply(TypedDict):
    """The reply to `AntiEntropyRequest`: the progress of the node's current or latest manual repair."""

    running: bool
    trees: float
    """The part of its hash trees that the node has built, from 0 to 1."""
    partners: list[str]
    ranges: int
    compared: int
    differing: int
    sent: int
    repaired: int
    failed: list[str]


class CompactionReply(CompactionStatus):
    """The reply to `CompactionRequest`."""

    bytes: int
    live_bytes: int | None
    """None until the node has counted its keys."""
    leftover: str
    """Why the latest `COMPACT_ALL` may have left deleted values, or ""."""
    leftover_in_rows: str
    """Why the latest requested compaction of either kind may have left some in the live rows, or ""."""
    engine: str


class UsageReply(TypedDict):
    """The reply to `UsageRequest` (R134)."""

    counted: list[tuple[int, int]]
    """The requested ranges that the sums cover, each as (replication factor, partition)."""
    stores: dict[str, list[int]]
    """The keys, bytes and tombstones of each store. The name "" stands for the stores that are not listed."""
    has_others: bool
    activity: dict[str, list[int]]
    """The evictions, requests, hits and misses of each declared store."""


# -- ChangeMembership


class RingMember(TypedDict):
    """One node in the description of a ring."""

    name: str
    id: str
    """The id of its data directory in hex, or "" if the ring does not have it yet."""
    zone: str
    host: str
    weight: float
    address: str
    state: str
    stays: bool
    """Whether it is a member after the change in progress."""
    owns: list[int]
    """The number of partitions that it replicates, and the number for which it is the primary."""
    place: NotRequired[str]


class RingCandidate(TypedDict):
    """A node that waits to join."""

    address: str
    id: str
    zone: str
    silent_s: float
    """The time since its last attempt to connect."""


class SettingChange(TypedDict):
    """A store setting that a request changes."""

    store: str
    key: str
    was: Any
    now: Any


class ChangeReply(TypedDict, total=False):
    """The reply to `ChangeMembership`. It has the groups of fields that apply to the request and its outcome."""

    epoch: int

    # A query or a change of the ring, unless it is refused
    is_joint: bool
    what: str
    """The change in progress, in words."""
    partitions: int
    stores: dict[str, list[int]]
    """The replicas, Q1 and Q2 of each store."""
    nodes: list[RingMember]
    critical: dict[str, list[str]]
    """The zones, hosts and nodes whose loss would leave some key without a quorum."""
    is_spread: bool
    gets: dict[str, int]
    """The number of partitions that each node receives."""
    progress: dict[str, dict[str, int]]
    """The counters of the transfer, for each node that has reported."""
    waits_for: list[str]
    candidates: dict[str, RingCandidate]

    # A change of store settings (R120)
    has_record: bool
    store_changes: list[SettingChange]
    is_postponed: bool
    """Whether some store keeps `r = 1` instead of getting `r = "majority"` until every node supports that (R257)."""

    # A refusal
    refused: str
    """The reason."""
    is_unchanged: bool
    """Whether the ring already is as requested."""
    is_outdated: bool
    """Whether the epoch has changed since the plan was made (R155)."""
    has_no_record: bool
    """Whether the cluster cannot decide on store settings yet."""


# -- Explain


class CopyReport(TypedDict, total=False):
    """One value that a replica holds for a key."""

    ballot: str
    version: str
    etag: str
    value: str
    """Its size in words, or "deleted"."""
    operations: dict[str, int]
    """For a CRDT, the number of operations of each actor (R85)."""
    begins: str
    created_ms: int
    expires_ms: int


class ReplicaReport(TypedDict, total=False):
    """The state of a key on one replica. If the replica has not replied, only `node` and `error` are present."""

    node: str
    error: str
    digest: str
    shows: CopyReport | None
    """What an eventual read of this replica returns."""
    accepted: CopyReport | None
    committed: CopyReport | None
    overlay: CopyReport | None
    settled: bool
    promised: str


class HolderReport(TypedDict):
    """The transaction that locks a key (R54)."""

    transaction: str
    for_s: float
    decided_at: str
    only_checks: bool


class ExplainReply(TypedDict, total=False):
    """The reply to `Explain`. `held_by` and `owes` are present only if a transaction involves the key."""

    key: str
    store: str
    partition: int
    preference: list[str]
    replicas: list[ReplicaReport]
    agree: bool
    differ: bool
    strong_read: str
    """What a strong read would do, in words."""
    together: CopyReport | None
    """For a CRDT, the join of the replicas' states (R87)."""
    held_by: HolderReport
    owes: list[str]
    """The other keys to which a committed transaction has yet to apply its commit (R55)."""
