"""Derives the dashboard's chart events, such as a node going down, by comparing two consecutive status reports."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Literal, NamedTuple

from kvclient.internal import degraded_nodes, describe_cause

Statuses = Mapping[str, Any]
Tone = Literal["good", "warn", "bad"]

_TONES: dict[str, Tone] = {"serving": "good", "unreachable": "bad"}
_NO_EPOCH = -1


class NodeEvent(NamedTuple):
    """A change in the cluster: its Unix time, its severity and a description."""

    at_s: float
    tone: Tone
    text: str


def node_events(before: Statuses, now: Statuses, at_s: float) -> Iterator[NodeEvent]:
    """Yield the events, such as a node going down, that happened between two polls of the cluster.

    `before` and `now` map each node's name to its status at the two polls. An empty `before` yields no events.
    """
    if not before:
        return
    was_degraded = degraded_nodes(before)
    degraded = degraded_nodes(now)
    for name, node in now.items():
        old = before.get(name, {})
        state = node["state"]
        if state != old.get("state"):
            yield NodeEvent(at_s, _TONES.get(state, "warn"), f"{name} is {state}")
        elif node.get("incarnation") != old.get("incarnation"):
            yield NodeEvent(at_s, "warn", f"{name} has restarted")
        if state == "serving" and name in degraded and degraded[name] != was_degraded.get(name):
            yield NodeEvent(at_s, "warn", f"{name} is degraded: {describe_cause(degraded[name])}")
        elif state == old.get("state") == "serving" and name in was_degraded and name not in degraded:
            yield NodeEvent(at_s, "good", f"{name} has recovered")
    if _NO_EPOCH < _epoch(before) < _epoch(now):
        yield NodeEvent(at_s, "warn", f"the ring has changed to epoch {_epoch(now)}")


def _epoch(statuses: Statuses) -> int:
    return max((node.get("epoch", _NO_EPOCH) for node in statuses.values()), default=_NO_EPOCH)
