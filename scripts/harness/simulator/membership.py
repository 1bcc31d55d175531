"""A simulated operator that makes membership changes during the workload and checks that each finishes (R39-R44).

The operator sends its request repeatedly to any connected node. It replaces a disk only when all nodes are serving and
the previous replacement is complete, because a quorum cannot survive two permanently lost disks.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, Final

import kvclient
from kvnode.core.membership import Epoch, pack_ring
from kvnode.core.quorum import Quorums
from kvnode.server import messages as m
from kvnode.server.cluster.view import EPOCH
from kvnode.testing.simulation.world import SimHost, SimWorld
from scripts.harness.simulator.nemesis import Nemesis
from scripts.harness.simulator.scenario import Change, Scenario
from scripts.harness.simulator.violation import fail_check

POLL_S: Final = 0.05
REPLY_TIMEOUT_S: Final = 8.0
ABORT_PROBABILITY: Final = 0.1
"""Probability that the operator aborts a change after requesting it."""
END_S: Final = 120.0
"""Time within which a change must finish after all faults have ended."""


class Operator:
    """The operator that makes the membership changes of one run."""

    def __init__(self, world: SimWorld, scenario: Scenario, nemesis: Nemesis) -> None:
        self._world, self._changes, self._nemesis = world, scenario.changes, nemesis
        self.quorums = [Quorums(scenario.cluster.replicas, scenario.cluster.q1, scenario.cluster.q2)]
        """The quorum sizes that the stores have had."""
        self.last_response: dict[str, Any] = {}
        """The last response that the operator received, for failure messages."""

    async def run(self) -> None:
        """Make the scenario's changes one after another."""
        start_ms = self._world.now_ms
        async with kvclient.connect(self._world.addresses) as kv:
            for change in self._changes:
                await asyncio.sleep(max(0.0, (start_ms + change.at_ms - self._world.now_ms) / 1000))
                self._world.emit_event("change", change.what, str(change.node))
                await _MAKE[change.what](self, kv, self._world.hosts[change.node])

    async def end(self) -> None:
        """Wait until all members use the same ring and have finished dropping the keys that they no
        longer replicate.
        """
        end_s = self._world.loop.now_s + END_S
        while left := self._unfinished():
            if self._world.loop.now_s > end_s:
                fail_check("membership change never finishes", f"{left}; last response: {self.last_response}")
            await asyncio.sleep(POLL_S)

    def _unfinished(self) -> str:
        nodes = [host.node for host in self._world.members if host.is_serving]
        epochs = {node.view.membership.number for node in nodes}
        if len(epochs) > 1 or any(node.view.epoch not in epochs for node in nodes):
            return f"the nodes use epochs {sorted(epochs)}"
        if any(node.view.membership.is_joint for node in nodes):
            return "the ring is still joint"
        if going := [
            host.name for host in self._world.members if host.is_up and host.node.lifecycle.state in ("leaving", "left")
        ]:
            return f"{going} have not shut down"
        leaving = [node.identities.own.name for node in nodes if node.background.streaming.leaving]
        return f"{leaving} are still dropping keys" if leaving else ""

    # -- the changes

    async def _join(self, kv: kvclient.Kv, host: SimHost) -> None:
        if not host.is_up:
            self._nemesis.start(host.index)
        await self._until_done(kv, "join", host, lambda: _is_member(self._world, host))

    async def _leave(self, kv: kvclient.Kv, host: SimHost) -> None:
        await self._until_done(kv, "leave", host, lambda: not _is_member(self._world, host))

    async def _replace(self, kv: kvclient.Kv, host: SimHost) -> None:
        while self._unfinished() or not all(other.is_serving for other in self._world.members):
            await asyncio.sleep(POLL_S)
        self._nemesis.replace_disk(host.index)
        await self._until_done(kv, "replace", host, lambda: _is_member(self._world, host))

    async def _apply(self, kv: kvclient.Kv, host: SimHost) -> None:
        """Change a node's weight and the quorum sizes of all stores, keeping the number of replicas."""
        rng = self._world.loop.current.rng
        weight, (copies, _, _) = round(rng.uniform(0.3, 3.0), 3), _latest(self._world).ring.quorums("default")
        q2 = rng.randint(min(2, copies), copies)
        sizes = Quorums(copies, rng.randint(copies + 1 - q2, copies), q2)
        self.quorums.append(sizes)

        def is_done() -> bool:
            ring = _latest(self._world).ring
            return ring.quorums("default") == sizes and any(node.weight == weight for node in ring.nodes)

        while not is_done():
            record = _latest(self._world)
            nodes = [node._replace(weight=weight) if node.id == host.name else node for node in record.ring.nodes]
            if not any(node.id == host.name for node in nodes):  # the node has left in the meantime
                return
            stores = dict.fromkeys(record.ring.stores, sizes)
            await self._request(kv, "apply", host, pack_ring(record.ring._replace(nodes=tuple(nodes), stores=stores)))
            await asyncio.sleep(POLL_S)

    async def _until_done(self, kv: kvclient.Kv, what: str, host: SimHost, is_done: Callable[[], bool]) -> None:
        rng = self._world.loop.current.rng
        while not is_done():
            await self._request(kv, what, host)
            if rng.random() < ABORT_PROBABILITY:
                await asyncio.sleep(rng.random())
                await self._request(kv, "abort", host)
            await asyncio.sleep(POLL_S)

    async def _request(self, kv: kvclient.Kv, what: str, host: SimHost, ring: bytes = b"") -> None:
        """Send a change request to a random node. The reply may be lost, so callers check the ring instead."""
        links = [link for link in kv._pool.links.values() if link.is_open]
        if links:
            link = self._world.loop.current.rng.choice(links)
            request: Any = m.ChangeMembership(0, what, host.name, "", 0, ring)
            reply = await link.send_request(request, self._world.loop.now_s + REPLY_TIMEOUT_S)
            self.last_response = dict(reply.stats) if isinstance(reply, m.Result) else {"reply": repr(reply)}


def _latest(world: SimWorld) -> Epoch:
    return max((host.node.view.membership for host in world.members if host.has_run), key=lambda record: record.number)


def _is_member(world: SimWorld, host: SimHost) -> bool:
    """Return whether the newest ring contains the node id on the host's current disk."""
    records = [other.node.view.membership for other in world.hosts if other.is_serving]
    latest = max(records, key=lambda record: record.number, default=None)
    if latest is None:
        return False
    if latest.number == EPOCH:
        return host.index < len(latest.ring.nodes) and host.replica == host.index
    return any(node.node_id == host.node_id for node in latest.ring.nodes)


_MAKE: Final[dict[str, Callable[[Operator, kvclient.Kv, SimHost], Coroutine[Any, Any, None]]]] = {
    "apply": Operator._apply,
    "join": Operator._join,
    "leave": Operator._leave,
    "replace": Operator._replace,
}

__all__ = ["Change", "Operator"]
