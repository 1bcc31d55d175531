"""The promises of each level (docs/explanation/consistency.md), as rules about the order of calls on one key.

An *access* is the read or the write that a call makes; a condition, `incr`, `pop` or `update` makes both. A history is
correct if its accesses have one order that obeys `RULES`. A write whose outcome is unknown takes effect once or never.

The rules see calls, results and times, but no versions, faults or purges. If the product breaks one, fix the product.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from math import inf
from typing import Final, NamedTuple

from kvnode.testing.checker.operation import Operation

CLOCK_ERROR_S: Final = 1.0
"""The error of an expiry while clocks are correct. A ballot's time may be ahead by `max_offset` (R5, R63)."""
WRONG_CLOCK_ERROR_S: Final = 86_400.0
"""The same under any clock fault that a harness injects."""


class Access(NamedTuple):
    """What the rules know about an access."""

    is_write: bool
    is_strong: bool
    is_majority: bool
    """Whether the access is strong or waits for a majority."""
    awaits_outcome: bool
    """False for a default call on one replica, which gives up on an unfinished transaction even if N is 1 (R56)."""
    may_be_intent: bool
    """Whether this is a transaction's write that its replicas may still hold as an intent after the acknowledgement."""
    copies: int
    """The number of replicas that a read is sure to consult, or on which a write is sure to be."""
    spare: int
    """The number of other replicas."""
    is_exposed: bool
    """Whether each of a write's copies can be read alone. Replicas learn a strong write's outcome after its client."""
    w: int
    """The W that a write has promised to readers. A strong write may be on more replicas, which hide it at first."""
    is_computed: bool
    is_cached: bool
    is_final: bool
    client: str
    session: str
    node: str

    def meets(self, earlier: Access) -> bool:
        """Return whether this access consults a majority that is sure to show `earlier`."""
        may_give_up = earlier.may_be_intent and not self.awaits_outcome
        return self.is_majority and earlier.copies > self.spare and not may_give_up

    def overlaps(self, earlier: Access) -> bool:
        """Return whether this read asks a replica that is sure to show the write `earlier`, because W + R > N."""
        showing = earlier.copies if self.copies > 1 else earlier.w  # one replica alone does not look for proposals
        return earlier.is_exposed and not (self.is_write or self.is_strong) and showing > self.spare


class Rule(NamedTuple):
    """A guarantee. If `a` was acknowledged before `b` began and `orders(a, b)` holds, then `b` follows `a`."""

    name: str
    promise: str
    orders: Callable[[Access, Access], object] = lambda a, b: False


# These are not about a pair of consecutive calls, so `ordering` and `events` implement them.
ORIGIN: Final = Rule("origin", "A read returns a written value, which only a delete, an expiry or an eviction removes.")
UNIQUE: Final = Rule("unique", "No strong call comes between a condition and its write.")
COUNTERS: Final = Rule("counters", "Each increment is applied once, to the current value.")
CHOSEN: Final = Rule("chosen", "A strong call follows every strong write that any read has returned.")
COMPUTED: Final = Rule("computed", "A computed value replaces no write, nor a quorum delete during its computation.")
CACHED: Final = "cached"

# fmt: off
RULES: Final = (
    ORIGIN, UNIQUE, COUNTERS,
    Rule("linear", "Strong calls are linearizable.",
         lambda a, b: a.is_strong and b.is_strong),
    Rule("superseded", "The final state is the last write.",
         lambda a, b: a.is_write and b.is_final),
    Rule("quorum", "A quorum or strong call follows every quorum or strong write, and every strong read.",
         lambda a, b: _is_settled(a) and b.meets(a)),
    Rule("overlap", "A read follows a write if W + R > N.",
         lambda a, b: b.overlaps(a)),
    Rule("mixed", "A strong write follows every call, at any level.",
         lambda a, b: b.is_write and b.is_strong and not b.is_computed),
    Rule("client", "A client's write follows what that client wrote or read.",
         lambda a, b: _same(a.client, b.client) and b.is_write and not b.is_computed),
    Rule("succession", "The later of two eventual writes through the same node wins.",
         lambda a, b: _same(a.node, b.node) and a.is_write and b.is_write and not (a.is_strong or b.is_strong)),
    Rule("sessions", "A session's call follows the session's calls, and its client's quorum writes and strong calls.",
         lambda a, b: _same(a.session, b.session) or (b.session and _is_own(a, b) and (a.is_write or not b.is_cached))),
    Rule(CACHED, "A cached read follows its client's strong writes, and all strong calls older than max_age.",
         lambda a, b: b.is_cached and _is_own(a, b) and a.is_write and a.is_strong),
    CHOSEN, COMPUTED,
)
# fmt: on


def _is_settled(a: Access) -> bool:
    """Return whether a majority has the state that `a` wrote or read. A quorum read does not write its result back."""
    return a.is_strong or (a.is_write and a.is_majority)


def _is_own(a: Access, b: Access) -> bool:
    return _same(a.client, b.client) and _is_settled(a)


def _same(one: str, other: str) -> bool:
    return one == other != ""


class ExtraRule(NamedTuple):
    """A guarantee with a precondition that only a harness can establish, such as a healthy cluster.

    If `a` began before `b` and `orders(a, b)` holds, then `b` follows `a`. It can only make the checker stricter.
    """

    name: str
    promise: str
    orders: Callable[[Operation, Operation], bool]


@dataclass(frozen=True)
class Setup:
    """The settings of the store that a history comes from. If N changes, they are those of the greatest N."""

    replicas: int = 3
    q1: int = 0
    q2: int = 0
    """`q1` and `q2` are the prepare and accept quorums of Paxos. 0 stands for a majority."""
    clock_error_s: float = inf
    """How far a value's expiry may be from the end of its TTL."""
    may_evict: Callable[[Operation, Operation], bool] | None = None
    """In a store that evicts, returns whether a write may have been evicted by the end of a read."""
    extra_rules: tuple[Rule | ExtraRule, ...] = ()
    tries_versions_first: bool = False
    """Whether the search first assumes that the writes are in the order of their versions, which is much faster."""

    def access(self, operation: Operation, *, is_write: bool) -> Access:
        """Return the read or the write of `operation`."""
        majority = self.replicas // 2 + 1
        q1 = self.q1 or majority
        q2 = self.q2 or majority
        is_strong = operation.is_strong
        if is_strong:
            copies = max(q2, operation.copies or 0) if is_write else min(q1, q2, self.replicas - q2 + 1)
        elif operation.copies is not None:
            copies = operation.copies
        elif operation.max_age_ms:  # the client's cache may have answered
            copies = 0
        else:
            copies = majority if operation.mode == "quorum" else 1
        return Access(
            is_write=is_write,
            is_strong=is_strong,
            is_majority=is_strong or (copies >= majority and copies + q2 > self.replicas),
            awaits_outcome=is_strong or copies > 1 or operation.mode == "quorum",
            may_be_intent=is_write and operation.may_be_intent,
            copies=copies,
            spare=self.replicas - copies,
            is_exposed=is_write and (not is_strong or operation.copies is not None),
            w=(operation.copies or 0) if is_strong else copies,
            is_computed=operation.f == "compute",
            is_cached=operation.max_age_ms > 0,
            is_final=operation.is_final,
            client=operation.client,
            session=operation.session,
            node=operation.node if is_write else "",
        )
