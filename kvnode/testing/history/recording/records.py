"""What a recording consists of. A process keeps these records in memory, or writes them to a `journal`."""

from __future__ import annotations

from typing import Final, Literal, NamedTuple, get_args

from msgspec import Struct

from kvnode.testing.checker.keyed import NEVER_NS
from kvnode.testing.checker.operation import Function, Mode, Status, Value

ANY_TTL_MS: Final = 1
"""Stands for an unknown TTL. The checker allows an expiry at any time after a TTL."""

ReasonName = Literal[
    "listings",
    "watches",
    "crdts",
    "keep_alive",
    "steps",
    "operation_ids",
    "unrecorded",
    "settings",
    "other_clusters",
    "stopped",
    "no_evidence",
]
REASON_NAMES: Final[tuple[str, ...]] = get_args(ReasonName)


class Reason(NamedTuple):
    """Why something is not checked. Tests accept a reason by its `name`, so names never change."""

    name: ReasonName
    text: str


class Origin(NamedTuple):
    """Where in the program a call comes from."""

    callers: tuple[int, ...]
    """The thread or task, and then the tasks that wait for it. A negative number is a group, such as a `gather`."""
    site: str
    """The file and line, or nothing."""
    is_lock: bool = False
    """Whether the client makes the call to acquire, renew or release a lock."""
    is_anonymous: bool = False
    """Whether the gateway or the command line makes the call, for callers that cannot be told apart."""
    called_from: str = ""
    """The line that called the function of `site`. Only `callers.full_origin` looks for it."""
    library_line: str = ""
    """The line of an installed package that makes the call for `site`, if any. It too needs `callers.full_origin`."""


class Settings(NamedTuple):
    """The settings of a store that its guarantees depend on."""

    replicas: int
    q1: int
    """The prepare quorum of Paxos."""
    q2: int
    """The accept quorum of Paxos."""
    clock_error_s: float
    evicts: bool
    is_durable: bool
    """Whether writes survive a power cut."""


class Entry(Struct, array_like=True, tag=True, gc=False):
    """One call on one key. It shares most fields with the checker's `Operation`, but is cheaper to make and change."""

    number: int
    name: str
    """The store's name, a NUL, and the key."""
    settings: Settings
    origin: Origin
    client: str
    method: str
    f: Function
    call_ns: int
    value: Value = None
    etag: str | None = None
    mode: Mode = "strong"
    ttl_ms: int = 0
    session: str = ""
    max_age_ms: int = 0
    copies: int | None = None
    may_be_intent: bool = False
    """Whether this is part of a transaction on several keys, whose outcome may reach this key after the reply."""
    operation_id: str = ""
    transaction: int = 0
    """The number that the keys of a transaction or snapshot share."""
    lease: tuple[str, int] | None = None
    """The `name` and the token of the lock that the transaction requires."""
    is_extra: bool = False
    """Whether this serves only the check, and says nothing about the program's errors and waits."""
    excluded: Reason | None = None
    """Why this call makes its key uncheckable."""
    status: Status = "info"
    """It is "ok" after a reply, "fail" if the call certainly had no effect, and "info" if its outcome is unknown."""
    ended_ns: int | None = None
    """When the caller stopped waiting, also if the outcome is unknown."""
    error: str = ""
    result: bool = True
    """False if the call's condition has failed, so that it wrote nothing."""
    saw: Value = None
    """The value in the reply, in the short form of `values`."""
    is_exact: bool = False
    """Whether the reply itself stated the call's version, which is `wrote` for a write and `found` for other calls."""
    found: bytes = b""
    """The version of the item that the call has found, if any."""
    wrote: bytes = b""
    """The version that the call has written. Unless `is_exact`, it is the last that the client knows of the key."""
    has_expiry: bool = False
    """Whether the item that the call has found or written expires."""


class Hold(Struct, array_like=True, tag=True, gc=False):
    """One acquisition of a lock."""

    number: int
    name: str
    origin: Origin
    client: str
    token: int
    asked_ns: int
    granted_ns: int
    until_ns: int
    """Until when `lease.lost` was false."""
    left_ns: int = NEVER_NS
    """When the program began to release the lock."""


class Skip(Struct, array_like=True, tag=True):
    """A call that has no entry."""

    reason: Reason


class Stop(Struct, array_like=True, tag=True):
    """The end of a process's recording. Other processes' later calls may see writes that are missing."""

    at_ns: int
    reason: Reason


class OtherCluster(Struct, array_like=True, tag=True):
    """A cluster that the program used, but whose calls are not recorded."""

    addresses: str


Record = Entry | Hold | Skip | Stop | OtherCluster


def full(calls_max: int) -> Reason:
    """Return the reason for the calls beyond the limit."""
    return Reason("stopped", f"the history was full after {calls_max:,} calls; raise calls_max")


def plain_client(client: str) -> str:
    """Return a client's name without a suffix such as ".1".

    A client remembers the versions of a limited number of keys. Once it has evicted a key's version, it cannot order
    its calls by it, so its further calls on that key get a new suffix and count as another client's (R50).
    """
    return client.partition(".")[0]


def shown(name: str) -> str:
    """Return a key as a report names it."""
    store, _, key = name.partition("\0")
    return repr(key) if store == "default" else f"{key!r} in store {store!r}"
