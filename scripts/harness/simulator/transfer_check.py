"""Checks what a membership change transfers, and cuts the power of its senders and receivers (R42, R143).

A key that a transfer omits is usually repaired before a client can notice. The check therefore looks at the disks: when
a node acknowledges the end of a partition, its disk must have everything that the sender's disk had when the sender
adopted the ring.

A transfer of a few keys takes milliseconds, so a crash at a random time rarely meets one. In some scenarios, its
messages therefore trigger the power cuts, and some writes wait for those messages.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Any, Final

from kvclient.wire.values import body_version
from kvnode.core.membership import Epoch
from kvnode.core.model.crdt import is_crdt
from kvnode.core.model.record import EMPTY_KEY_STATE, KeyState, entry_body, entry_version
from kvnode.core.model.row_key import name_of, partition_prefix, prefix_of
from kvnode.core.model.version import ballot_text, version_text
from kvnode.server import messages as m
from kvnode.server.rebalance import batches
from kvnode.testing.checker.history import Recorder
from kvnode.testing.simulation.world import SimHost, SimWorld
from scripts.harness.simulator.oracle import Oracle
from scripts.harness.simulator.patching import Patcher
from scripts.harness.simulator.scenario import Action, Scenario
from scripts.harness.simulator.violation import fail_check
from scripts.harness.simulator.witness import WitnessedLink

_STEPS: Final = (m.CheckRows, m.Records, m.PartitionStreamed)
_WRITES: Final = ("put", "cas", "create", "delete", "add", "sum", "join", "ledger", "write burst", "strong burst")
_WAITING_WRITES: Final = 3
"""The average number of writes of each client that wait for a transfer."""
_WAIT_S: Final = 1.5
"""A write goes on after this time if no transfer has come."""
_CUT_CHANCES: Final[dict[Any, float]] = {m.CheckRows: 0.03, m.Records: 0.3, m.PartitionStreamed: 0.03}
_DELAYS_S: Final = (0.0, 0.0005, 0.002, 0.02)
_DOWN_MS: Final = (1.0, 1.0, 50.0, 500.0)


def with_transfer_cuts(rng: random.Random, scenario: Scenario) -> Scenario:
    """Add power cuts during transfers to a scenario that has membership changes, and let some writes meet them."""
    if not scenario.changes:
        return scenario

    def waiting(acts: tuple[Action, ...]) -> tuple[Action, ...]:
        share = _WAITING_WRITES / max(1, sum(act.f in _WRITES for act in acts))
        return tuple(replace(act, waits_for_transfer=act.f in _WRITES and rng.random() < share) for act in acts)

    cluster = replace(scenario.cluster, transfer_cuts=rng.choice((2, 4, 8)))
    return replace(scenario, cluster=cluster, clients=tuple(map(waiting, scenario.clients)))


@contextmanager
def small_batches(scenario: Scenario) -> Iterator[None]:
    """In a scenario with such cuts, end each batch after one or two rows, so that a partition has several."""
    with Patcher() as patch:
        if scenario.cluster.transfer_cuts:
            patch.setattr(batches, "ROWS_MAX", 1 + scenario.seed % 2)
        yield


class TransferCheck:
    """Observes the transfers of one run."""

    def __init__(self, world: SimWorld, oracle: Oracle, recorder: Recorder, scenario: Scenario) -> None:
        self._world, self._oracle, self._recorder = world, oracle, recorder
        self._rng = world.stream("transfers")
        self._cuts_left = scenario.cluster.transfer_cuts
        self.cuts: Counter[str] = Counter()
        """The power cuts by the role of the node, and those of them during which a client was writing."""
        self._expected: dict[tuple[str, int], dict[bytes, KeyState]] = {}
        """The durable rows with which each node began each joint epoch."""
        self._writers: list[asyncio.Future[None]] = []
        self._target: asyncio.Future[tuple[str, int] | None] | None = None
        """Receives the role and the index of the next node to lose power, or None when the cuts end."""

    def attach(self, host: SimHost) -> None:
        """Observe the rings and the streaming messages of a node process that has just started."""
        if not host.is_up:
            return
        epochs, table = host.node.epochs, host.node._table
        use = epochs._use

        def on_use(epoch: Epoch) -> None:
            self._note_rows(host, epoch)
            use(epoch)

        self._note_rows(host, host.node.view.membership)
        epochs._use = on_use  # type: ignore[method-assign]
        for kind in _STEPS:
            table[kind] = partial(self._on_message, host, table[kind])

    def _note_rows(self, host: SimHost, epoch: Epoch) -> None:
        if epoch.is_joint:
            self._expected.setdefault((host.name, epoch.number), self._oracle.rows_of(host.replica))

    def _on_message(self, host: SimHost, handle: Callable[[Any, Any], None], link: Any, message: Any) -> None:
        view = host.node.view
        if view.membership.is_joint and message.epoch == view.epoch and link.index >= 0:
            sender = self._world.host(view.names[link.index])
            self._on_step(sender, host, _CUT_CHANCES[type(message)])
            if isinstance(message, m.PartitionStreamed):
                expected = self._expected_at(host, link.index, message.partition)
                link = WitnessedLink(
                    link, m.RecordsReply, lambda reply: self._check(sender, host, message.epoch, expected)
                )
        handle(link, message)

    # -- the check

    def _expected_at(self, receiver: SimHost, sender: int, partition: int) -> dict[bytes, KeyState]:
        view = receiver.node.view
        return {
            key: row
            for key, row in self._expected[view.names[sender], view.epoch].items()
            if prefix_of(key) == partition_prefix(partition)
            and (voters := view.of_key(key).voters).members >> sender & 1
            and voters.joining & view.local_bit
        }

    def _check(self, sender: SimHost, receiver: SimHost, epoch: int, expected: dict[bytes, KeyState]) -> None:
        if receiver.node.view.membership.number != epoch:
            return  # the acknowledgement no longer counts, and the node may be dropping the rows
        rows = self._oracle.rows_of(receiver.replica)
        for key, row in expected.items():
            if lacking := _lacking(row, rows.get(key, EMPTY_KEY_STATE)):
                name = name_of(key).replace(b"\0", b"/").decode()
                fail_check("transfer omits a write", f"{name!r}: {receiver.name} lacks {lacking} of {sender.name}")

    # -- the power cuts

    def _on_step(self, sender: SimHost, receiver: SimHost, chance: float) -> None:
        while self._writers:
            self._writers.pop().set_result(None)
        if self._target is not None and not self._target.done() and self._rng.random() < chance:
            self._target.set_result(self._rng.choice((("sender", sender.index), ("receiver", receiver.index))))

    async def wait_for_step(self) -> None:
        """Wait a limited time for the next message of a transfer."""
        self._writers.append(arrived := self._world.loop.create_future())
        await asyncio.wait((arrived,), timeout=_WAIT_S)

    async def cut(self, cut_power: Callable[[int, float], Any]) -> None:
        """Make the scenario's cuts, one at a time. The argument keeps a node down for a number of milliseconds."""
        while self._cuts_left > 0:
            self._cuts_left -= 1
            self._target = self._world.loop.create_future()
            if (target := await self._target) is not None:
                await asyncio.sleep(self._rng.choice(_DELAYS_S) * self._rng.random())
                role, index = target
                self.cuts[role] += 1
                self.cuts[f"{role} during a write"] += self._recorder.is_writing
                await cut_power(index, self._rng.choice(_DOWN_MS))

    def stop_cutting(self) -> None:
        """Let `cut` return when the current cut is over."""
        self._cuts_left = 0
        if self._target is not None and not self._target.done():
            self._target.set_result(None)


def describe_cuts(cuts: Counter[str]) -> str:
    """Format the counts of `TransferCheck.cuts` as one line."""
    roles = (f"{cuts[role]} of a {role} ({cuts[f'{role} during a write']}" for role in ("sender", "receiver"))
    return "power cuts in transfers: " + ", ".join(f"{text} during a write)" for text in roles)


def _lacking(sent: KeyState, held: KeyState) -> str:
    """Describe what the row `sent` has that neither is in the row `held` nor is superseded there, or return "".

    A settled tombstone means that the key is absent (R38). The versions of a CRDT's entries do not order them.
    """
    ballot = max(sent.accepted_ballot, sent.committed_ballot)
    is_absent = sent.settled and not sent.accepted_ballot
    if not is_absent and max(held.accepted_ballot, held.committed_ballot) < ballot:
        return f"the record {ballot_text(ballot)}"
    if sent.overlay and not is_crdt(entry_body(sent.overlay)):
        bodies = (entry_body(held.overlay), held.accepted.body, held.committed.body)
        if max(map(body_version, bodies)) < entry_version(sent.overlay):
            return f"the eventual write {version_text(entry_version(sent.overlay))}"
    return ""
