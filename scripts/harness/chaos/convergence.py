"""Check that the replicas of each key converge without the help of reads.

The Explain request returns a key's full state from every replica and, unlike a read, repairs nothing (R20, R31). Any
convergence it shows is therefore due to the writes themselves, hinted handoff, anti-entropy or the proposal resolver.

Two replicas have converged if anti-entropy would find nothing to exchange (`core.merkle`): their committed versions and
overlay versions match. A settled tombstone is equivalent to an absent key (R38).
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterable, Sequence
from time import monotonic
from typing import Any, Final, NamedTuple

from kvclient import Kv, KvError
from kvclient.wire.status import NodeStatus
from kvnode.tools.admin import probe
from kvnode.tools.admin.probe import ProbeError
from scripts.harness.chaos.keys import store_for_key

REPAIR_INTERVAL_S: Final = 5.0
"""Anti-entropy interval of a chaos cluster. The default of ten minutes is longer than a typical run."""
CONVERGE_S: Final = 30.0
"""Time within which the replicas must converge or make progress: twice what hinted handoff and anti-entropy need.

A node is reconnected within 2 s and its hints arrive within 3 s more. The next anti-entropy session starts within 5 s
and takes up to 5 s on a busy machine. Working repair makes progress however slow the machine is; broken repair never
does.
"""
TIMEOUT_FACTOR_MAX: Final = 5
"""Limit on the total wait, as a multiple of the time allowed without progress."""
POLL_S: Final = 0.25
EXPLAIN_TIMEOUT_S: Final = 5.0
_IN_FLIGHT: Final = 4
"""Concurrent Explain requests. A node serves at most 8 at a time."""


class ReplicaState(NamedTuple):
    """One replica's state for a key."""

    node: str
    versions: tuple[str, str]
    """The committed version and the overlay version. Each is "" if absent; a settled tombstone counts as absent."""
    message: str

    def __str__(self) -> str:
        return f"{self.node} holds {self.message}"


class KeyReplicas(NamedTuple):
    """The states of all replicas of one key."""

    key: str
    replicas: tuple[ReplicaState, ...]
    error: str = ""
    """The error if a replica did not respond, otherwise ""."""

    @property
    def is_converged(self) -> bool:
        """Whether every replica responded and all hold the same versions."""
        return not self.error and len({held.versions for held in self.replicas}) == 1

    def __str__(self) -> str:
        return "; ".join([*map(str, self.replicas), *([self.error] if self.error else [])])


class Convergence(NamedTuple):
    """The result of waiting for the replicas of a set of keys to converge."""

    keys: int
    after_s: float | None
    """Seconds until all replicas converged, or None if they did not."""
    differing: Sequence[KeyReplicas] = ()
    pending: Sequence[str] = ()
    """Descriptions of the hints, proposals and transactions that were still pending."""

    @property
    def after(self) -> str:
        """The time to convergence, or the number of divergent keys, formatted for a table."""
        if not self.keys:
            return "-"
        return f"{len(self.differing)} differ" if self.after_s is None else f"{self.after_s:.1f} s"


def parse_explain(explanation: dict[str, Any]) -> KeyReplicas:
    """Parse the result of an Explain request into the states of the key's replicas."""
    held = [_parse_replica(replica) for replica in explanation["replicas"] if "error" not in replica]
    errors = [f"{replica['node']}: {replica['error']}" for replica in explanation["replicas"] if "error" in replica]
    return KeyReplicas(explanation["key"], tuple(held), ", ".join(errors))


def _parse_replica(replica: dict[str, Any]) -> ReplicaState:
    committed, overlay, accepted = (replica[part] for part in ("committed", "overlay", "accepted"))
    message = []
    if committed:
        message.append(f"{committed['value']} ({'settled, ' if replica['settled'] else ''}{committed['version']})")
    if overlay:
        message.append(f"overlay {overlay['value']} ({overlay['version']})")
    if accepted:
        message.append(f"undecided {accepted['value']} ({accepted['version']})")
    versions = (
        "" if replica["settled"] or not committed else committed["version"],
        overlay["version"] if overlay else "",
    )
    return ReplicaState(replica["node"], versions, ", ".join(message) or "nothing")


def pending_work(statuses: Iterable[NodeStatus | ProbeError]) -> dict[str, int]:
    """Return the pending hints, undecided proposals, open transactions and unreachable nodes in the node statuses.

    The result maps a description of each problem to its count.
    """
    found: dict[str, int] = {}
    for stats in statuses:
        if isinstance(stats, ProbeError):
            found[str(stats)] = 1
            continue
        found |= {
            f"{stats['node']} has {count} pending hints for {to}": count for to, count in stats["hints_owed"].items()
        }
        if undecided := stats["proposals"]["undecided"]:
            found[f"{stats['node']} has {undecided} undecided proposals"] = undecided
        if held := stats["transactions"]["open"]:
            found[f"{stats['node']} has {held} keys with unresolved transactions"] = held
    return found


async def differing(kv: Kv, keys: Iterable[str]) -> list[KeyReplicas]:
    """Query all replicas of the given keys, and return the states of the keys whose replicas differ."""
    limit = asyncio.Semaphore(_IN_FLIGHT)

    async def one(key: str) -> KeyReplicas:
        async with limit:
            try:
                return parse_explain(await kv.store(store_for_key(key)).explain(key, timeout=EXPLAIN_TIMEOUT_S))
            except KvError as error:
                return KeyReplicas(key, (), str(error))

    return [state for state in await asyncio.gather(*map(one, keys)) if not state.is_converged]


async def wait_for_convergence(
    kv: Kv, keys: Sequence[str], within_s: float, nodes: Sequence[tuple[str, int]] = ()
) -> Convergence:
    """Poll until the replicas of all `keys` have converged, or until `within_s` seconds have passed.

    The timeout starts at the end of each pass over all keys, which on a busy machine can take as long as the timeout.

    If the addresses of `nodes` are given, those nodes must also have no pending hints, proposals or transactions. All
    keys are then checked once more, because a late decision may have changed them. In this mode the timeout restarts
    whenever the number of problems reaches a new low, up to a total of `TIMEOUT_FACTOR_MAX` times `within_s`.
    """
    began_s = monotonic()
    until_s, fewest = within_s, math.inf
    left, is_full_pass, needs_full_pass = list(keys), True, bool(nodes)
    while True:
        pending = pending_work(await probe.statuses(nodes))
        states = await differing(kv, left)
        after_s = monotonic() - began_s
        problems = len(states) + sum(pending.values())
        needs_full_pass = needs_full_pass or bool(pending)
        if is_full_pass or (nodes and problems < fewest):
            until_s, fewest = min(after_s + within_s, TIMEOUT_FACTOR_MAX * within_s), problems
        if not problems:
            if is_full_pass or not needs_full_pass:
                return Convergence(len(keys), after_s)
            left, is_full_pass, needs_full_pass = list(keys), True, False
        elif after_s >= until_s:
            return Convergence(len(keys), None, states, list(pending))
        else:
            left, is_full_pass = [state.key for state in states], False
            await asyncio.sleep(POLL_S)
