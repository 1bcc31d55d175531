"""Support for runs without anti-entropy, in which hinted handoff alone must repair replicas so that a lost hint shows.

The product does not guarantee a hint in these cases (`kvnode.server.coordinator.hints`), so they are exempt:

- A process ended while writes that it had sent were still unacknowledged.
- A node stays down and keeps its pending hints.
- A node could not store a write that it coordinated; it keeps no hint for itself.
- A disk that takes longer than a second lost a write that a heartbeat had already acknowledged.
- A hint queue reached its limits and dropped hints.
"""

from __future__ import annotations

from typing import Final

from kvnode.testing.checker.history import Operation
from kvnode.testing.simulation.world import SimHost, SimWorld
from scripts.harness.simulator.scenario import Scenario

UNACKED_S: Final = 3.0
"""How long after an operation its writes may remain unacknowledged, on top of the link silence timeout. It covers one
tracking period, one heartbeat, and one second for the disk.
"""
_SLOW_DISKS: Final = ("slow disk", "held disk")


def disable_anti_entropy(host: SimHost) -> None:
    """Prevent the process that has just started on `host` from initiating anti-entropy sessions."""
    host.hints.append(host.node.hints)
    anti_entropy = host.node.background.anti_entropy
    anti_entropy.tick = lambda now_s: None  # type: ignore[method-assign]
    catch_up = anti_entropy.catch_up

    def missed() -> None:
        host.has_missed = True
        catch_up()

    anti_entropy.catch_up = missed  # type: ignore[method-assign]


def enable_anti_entropy(world: SimWorld) -> None:
    """Re-enable anti-entropy on every running node."""
    for host in world.hosts:
        if host.is_up:
            vars(host.node.background.anti_entropy).pop("tick", None)


def find_exemption(world: SimWorld, scenario: Scenario, operations: list[Operation]) -> str:
    """Return why hints were not guaranteed to repair every replica in this run, or "" if they were."""
    ends_s = [(at_s, host.name) for host in world.hosts for at_s in host.ends_s]
    if ends_s and any(fault.kind in _SLOW_DISKS for fault in scenario.faults):
        return "a process ended, and a disk was slow"
    longest_s = max((act.timeout_ms / 1000 for acts in scenario.clients for act in acts), default=0.0)
    after_s = longest_s + UNACKED_S + world.config.limits.link_silence_s
    for operation in operations:
        if operation.is_read and operation.is_strong is False:
            continue
        begun_s = operation.call_ns / 1e9
        ended_s = max(begun_s, (operation.return_ns or operation.call_ns) / 1e9)
        for at_s, name in ends_s:
            if begun_s <= at_s <= ended_s + after_s:
                return f"the process of {name} ended {at_s - begun_s:.1f} s after operation {operation.index} began"
    for host in world.hosts:
        if host.has_missed or host.node.registers.has_missed:
            return f"{host.name} could not store a write that it coordinated, and relies on anti-entropy for it"
        if not host.is_serving:
            return f"{host.name} is down and keeps its pending hints"
        dropped = [hints.stats()["hints_dropped"] for hints in host.hints]
        if any(count for each in dropped for count in each.values()):
            return f"{host.name} has dropped hints: {dropped}"
    return ""
