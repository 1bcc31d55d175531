"""The promises of the default level that depend on faults, as further rules for the checker (R110 to R113, R185).

They depend on what a replica holds, or on which replicas a client reaches. This module derives both from the times of
the outages. Where those do not settle the question, as under overlapping faults, only the rules of `rules` apply.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum
from math import inf
from typing import Final, NamedTuple

from kvclient import InvalidRequest, KvError, StoreFull
from kvclient.ops.requests.read_check import STRONG_READ_S
from kvnode.testing.checker.operation import Operation, Value
from kvnode.testing.checker.report import Finding
from kvnode.testing.checker.rules import ExtraRule
from scripts.harness.call_log import Failure

BOUND_S: Final = 10.0
"""The time for which the default level may miss a write that a reachable, current replica holds (R185)."""


class Kind(Enum):
    """What an outage does to the cluster."""

    UNREACHABLE = "killed or frozen"
    CUT_OFF = "cut off from its peers, but not from clients"
    SLOW = "slow, but reachable"
    TWO_DOWN = "two nodes are down"
    FULL_DISK = "a disk is full"
    OTHER = "any other fault"


_ONE_AWAY: Final = ([Kind.UNREACHABLE], [Kind.CUT_OFF])
_ONE_NODE: Final = (*_ONE_AWAY, [Kind.SLOW])


class Outage(NamedTuple):
    """A period with a fault."""

    kind: Kind
    began_s: float
    ended_s: float
    recovered_s: float
    """The time by which connections are open again and hints are delivered."""


@dataclass(frozen=True)
class Conditions:
    """What a harness knows about a run, apart from its calls."""

    outages: Sequence[Outage] = ()
    replicas: int = 3
    spread_s: float = 0.5
    """The time within which a write reaches all replicas of a healthy cluster."""
    detect_s: float = 2.0
    """The time within which nodes and clients notice an outage."""
    arrived_s: Mapping[Value, float] = field(default_factory=dict)
    """Since when the write of each value is no longer on its way, because it is stored or its deadline has passed."""
    held_s: Callable[[Operation], float] = lambda write: inf
    """Returns since when a reachable, current replica has held a write with healthy links, if the harness knows."""
    no_quorum_s: Sequence[tuple[float, float]] = ()
    """The periods in which a node's links were so slow that it could take itself for cut off, if the harness knows."""

    @property
    def rules(self) -> tuple[ExtraRule, ...]:
        """The rules that hold under these conditions."""
        return (
            ExtraRule("final delete", "A strong delete follows every write that has arrived.", self._is_deleted),
            ExtraRule("own calls", "A read follows its client's calls, if it reaches a copy.", self._is_in_reach),
            ExtraRule("replication", "A call follows a write that has had time to spread.", self._has_spread),
        )

    def during(self, began_s: float, ended_s: float) -> list[Outage]:
        """Return the outages that affect any part of a period."""
        return [outage for outage in self.outages if outage.began_s < ended_s and began_s < outage.recovered_s]

    def _is_deleted(self, write: Operation, call: Operation) -> bool:
        """R110, for a write whose outcome is unknown."""
        is_final = call.f == "delete" and call.mode == "strong" and not call.is_checked
        return is_final and write.may_change and self.arrived_s.get(write.value, inf) < call.call_s

    def _is_in_reach(self, earlier: Operation, call: Operation) -> bool:
        """R111 and R112."""
        if not call.is_ok or earlier.client != call.client or not call.client or earlier.return_s >= call.call_s:
            return False
        is_strong, now = call.is_strong or call.session, self.during(call.call_s, call.return_s)
        if is_strong and (not earlier.may_change or (now and call.return_s - call.call_s >= STRONG_READ_S)):
            return False  # the client waits only so long for the node that has its write
        outages = self.during(earlier.call_s, call.return_s)
        if _kinds(outages) not in _ONE_NODE:
            return not (now if earlier.may_change else outages)  # what it has read may since have been lost with a disk
        kind, began_s = outages[0][:2]
        if kind is Kind.SLOW and any(start < call.return_s and call.call_s < end for start, end in self.no_quorum_s):
            kind = Kind.CUT_OFF  # its links are so slow that the node cannot tell the difference
        if not now or kind is Kind.SLOW or (kind is Kind.CUT_OFF and not is_strong):
            return True
        # The only copy is on the affected node if that node had no time to pass it on.
        last_s = began_s + (self.spread_s if kind is Kind.UNREACHABLE else self.detect_s)
        is_early = earlier.return_s + self.spread_s <= began_s
        return is_early or earlier.call_s >= last_s or (earlier.may_change and not earlier.has_one_copy)

    def _has_spread(self, write: Operation, call: Operation) -> bool:
        """R113 and R185."""
        if not (write.may_change and call.is_ok and write.return_s < call.call_s):
            return False
        outages = self.during(write.call_s, call.return_s)
        kinds, spread_s = _kinds(outages), write.return_s + (0 if write.copies == self.replicas else self.spread_s)
        if spread_s >= call.call_s or not outages:
            return spread_s < call.call_s
        _, began_s, ended_s, recovered_s = outages[0]
        if kinds in _ONE_NODE and (spread_s < began_s or recovered_s < call.call_s):
            return True
        if kinds in _ONE_AWAY and began_s + self.detect_s < write.call_s and write.return_s < ended_s < call.return_s:
            return True  # the node that returns must catch up before it is used
        is_held = kinds == [Kind.FULL_DISK] or (kinds in _ONE_NODE and not write.has_one_copy)
        return (write.return_s if is_held else self.held_s(write)) + BOUND_S < call.call_s

    def wrong_failures(self, failures: Iterable[Failure], operations: Sequence[Operation]) -> Iterator[Finding]:
        """Yield a finding for each call that must not have failed."""
        for failure in failures:
            call = failure.operation
            if isinstance(failure.error, InvalidRequest):
                yield Finding("valid call is rejected as invalid", call.key, str(failure), [call])
            elif call.has_one_copy and self._needs_only_the_last_node(failure, operations):
                yield Finding("eventual call fails with two nodes down", call.key, str(failure), [call])

    def _needs_only_the_last_node(self, failure: Failure, operations: Sequence[Operation]) -> bool:
        call = failure.operation
        if _kinds(outages := self.during(call.call_s, failure.ended_s)) != [Kind.TWO_DOWN]:
            return False
        if call.f == "write" and _is_beyond_margin(failure.error):  # it needs an eviction, which needs a quorum
            return False
        _, began_s, ended_s, _ = outages[0]
        # A converted write may stay in doubt if it is proposed as the outage begins (R224).
        # A write without retries is lost if it goes to a dead node that its client still takes for alive.
        if not began_s + (self.detect_s if failure.level == "once" else self.spread_s) < call.call_s < ended_s:
            return False
        # A write is rejected if the node lacks a strong write that the client has seen (R7).
        strong = (each for each in operations if each.key == call.key and each.is_strong and each.may_change)
        ends_s = (each.return_s for each in strong if each.call_s < began_s + self.spread_s)
        may_lack_base = any(at_s + self.spread_s > began_s or self.during(at_s, began_s) for at_s in ends_s)
        return call.is_read or call.status != "fail" or not may_lack_base


def _is_beyond_margin(error: KvError) -> bool:
    """Return whether `error` reports a store that exceeds its budget by more than the design of storage allows."""
    sizes = re.search(r"holds about (\d+) bytes.* bytes_max = (\d+)", str(error))
    if sizes is None or not isinstance(error, StoreFull):
        return False
    held_bytes, bytes_max = map(int, sizes.groups())
    return held_bytes > bytes_max + max(8 * 1024, bytes_max // 20)


def _kinds(outages: list[Outage]) -> list[Kind]:
    return [outage.kind for outage in outages]
