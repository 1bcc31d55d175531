"""Purge, the coordinator's side: what was deleted, or has expired, goes from all replicas in the three steps of R35.

Decides: which keys are due, in which order the steps are asked for, and when a key is tried again.  Leaves to others:
every rule (`core.register`), the replicas' part (`tombstones`), the identity rounds (`strong`), and what all of it may
cost (the repair budget).

Only a key's primary begins.  It is a matter of load: two that do the same for one key outbid each other, and the steps
of the one that has lost find another ballot.  Nothing is remembered from step to step but what the replicas hold
themselves, so a restart, here or there, costs some messages and no safety:

    round    an identity round of the tombstone, accepted by all N at one ballot g               (step 1)
    ANCHOR   all N have committed g; each tells for how long                                      (step 1)
    SETTLE   once the last of them has for gc_grace: all N mark it settled                        (step 2)
    REMOVE   all others, then this node: it is the last that could still ask for what is left     (step 3)

A tombstone that a retry may still ask about (R23) waits until a round may drop that.  Bounds: `purge_keys_max` keys
are remembered, `_RUNNING_MAX` are worked on; what is beyond that is found by the row walk.  Whenever one of them is
done the next begins, so the pace is what the repair budget allows and what the replicas' disks and links can do.
"""

from __future__ import annotations

import heapq
from collections.abc import Generator
from functools import partial
from typing import Any, Final

from kvclient.wire import messages as m
from kvclient.wire.values import Ballot, body_expires_ms, body_is_absent
from kvnode.cluster.repair_budget import RepairBudget
from kvnode.cluster.rpc import Rpc, RpcTable, Steps
from kvnode.cluster.view import Placement
from kvnode.config import Limits
from kvnode.coordinator.strong.rounds import Strong
from kvnode.core.model.dedup import DedupTable
from kvnode.core.model.operation import ANCHOR, RESOLVE, Result
from kvnode.core.model.record import KeyState
from kvnode.core.paxos.register import visible_body
from kvnode.replica.register_cache import Registers, is_expiring
from kvnode.runtime import Runtime

_QUIET_S: Final = 1.0
"""How long a deleted key is left alone at first: some are written again at once."""
_RETRY_S: Final = 10.0
"""Until a key is looked at again of which something stood in the way."""
_ANSWER_S: Final = 5.0
"""How long the answers to one step are waited for."""
_RUNNING_MAX: Final = 64
"""Rounds and walks that run at the same time: what one turn of the loop may have to do for a purge."""
_NOTICED_MAX: Final = 512
"""Keys taken up in one sweep: a millisecond."""
_LOOKED_AT_MAX: Final = 256
"""Keys looked at in one turn: of some a replica is missing, or there is nothing to do."""
_FOR_EVER_MS: Final = 1 << 62
_STEP_BYTES: Final = 600
"""What the steps of one key are reckoned to cost."""


class Purge:
    """The keys of this primary that are to go."""

    def __init__(
        self,
        rpcs: RpcTable,
        registers: Registers,
        strong: Strong,
        budget: RepairBudget,
        runtime: Runtime,
        limits: Limits,
    ) -> None:
        self._rpcs = rpcs
        self._peers = rpcs.peers
        self._view = rpcs.peers.view
        self._registers = registers
        self._strong = strong
        self._budget = budget
        self._clock, self._timers, self._rng = runtime.clock, runtime.timers, runtime.rng
        self._keys_max = limits.purge_keys_max
        self._row_walk_ms = limits.scan_pause_s * 1000
        self._noticed: dict[bytes, None] = {}
        self._known: set[bytes] = set()
        """Keys that wait for their time or are on their way."""
        self._due: list[tuple[float, bytes]] = []
        self._running = 0
        """Rounds and walks that are under way."""
        self._is_armed = False
        self._overtaken: set[bytes] = set()
        """Keys of which a replica has something else, perhaps of the same version: hash trees do not show that."""
        self._blocked: dict[bytes, int] = {}
        """Keys that wait for one replica, and for which, until they go on."""
        self.purged = 0
        self.overflowed = 0

    # -- what becomes known

    def on_change(self, key: bytes, before: KeyState, after: KeyState) -> None:
        """Note a key that was deleted, or that will expire; called for every change, so it does no more."""
        committed, overlay = after.committed.body, after.overlay
        if after.settled and not overlay:
            return  # on its way already
        if not ((committed and is_expiring(committed)) or (overlay and is_expiring(overlay, 1))):
            return
        if len(self._known) + len(self._noticed) < self._keys_max:
            self._noticed[key] = None
        else:
            self.overflowed += 1

    @property
    def has_room(self) -> bool:
        """True while the row walk may bring more."""
        return len(self._known) + len(self._noticed) < self._keys_max

    def on_row(self, key: bytes, image: KeyState) -> None:
        """Take a row that the row walk has met."""
        body = visible_body(image)
        if key not in self._known and body and is_expiring(body):
            self._noticed[key] = None

    def tick(self, now_s: float) -> None:
        """Take up what was noticed, and begin what is due."""
        for _ in range(min(len(self._noticed), _NOTICED_MAX)):
            key = self._noticed.popitem()[0]
            if key not in self._known and self._view.of_key(key).owners[0] == self._view.local:
                self._known.add(key)
                self._wait(key, now_s + _QUIET_S)
        self._go_on(now_s)

    def _on_free(self) -> None:
        """One of those that are worked on is done: begin the next, in a turn of its own, for another may be done in
        this one."""
        self._running -= 1
        if not self._is_armed and self._due:
            self._is_armed = True
            self._timers.call_soon(self._begin_next)

    def _begin_next(self) -> None:
        self._is_armed = False
        self._go_on(self._clock.monotonic_s())

    def _go_on(self, now_s: float) -> None:
        """Begin what is due, as far as there is room and the repair budget allows."""
        due = self._due
        if self._view.membership.is_joint or self._view.membership.dead:
            return  # what a new owner is being handed may be of before the delete (R42), and all N take part (R35)
        for _ in range(_LOOKED_AT_MAX):
            if not due or due[0][0] > now_s or self._running >= _RUNNING_MAX:
                break
            key = due[0][1]
            placement = self._view.of_key(key)
            missing = self._missing(placement)
            if missing < 0 and not self._budget.take(_STEP_BYTES):
                break
            heapq.heappop(due)
            if missing < 0:
                self._begin(key, placement)
            else:
                self._blocked[key] = missing
                self._retry(key)

    def _missing(self, placement: Placement) -> int:
        """Return an owner that cannot be reached or is under suspicion, or -1: without all N nothing of a purge can be
        done (R35).  A round that waits for a silent one would hold the key, and whoever writes it, for nothing."""
        missing = placement.members & (~self._peers.up | self._peers.suspected)
        return (missing & -missing).bit_length() - 1

    def _wait(self, key: bytes, due_s: float) -> None:
        heapq.heappush(self._due, (due_s, key))

    def _wait_ms(self, key: bytes, wait_ms: int) -> None:
        """Come back to a key, or leave it to the next row walk if that is soon enough."""
        self._blocked.pop(key, None)
        if wait_ms > self._row_walk_ms:
            self._forget(key)
            return
        now_s = self._clock.monotonic_s()
        self._wait(key, now_s + max(0.05, wait_ms / 1000) + 0.1 * self._rng.random())

    def _retry(self, key: bytes) -> None:
        """Come back to a key some time later; when there are many such keys the next row walk will."""
        if len(self._known) > self._keys_max // 2:
            self._forget(key)
            return
        self._wait(key, self._clock.monotonic_s() + _RETRY_S * (0.75 + 0.5 * self._rng.random()))

    def _forget(self, key: bytes) -> None:
        self._known.discard(key)
        self._overtaken.discard(key)
        self._blocked.pop(key, None)

    # -- what a key needs

    def _begin(self, key: bytes, placement: Placement) -> None:
        """Look at a key whose time has come, and begin what it needs."""
        image = self._registers.known(key)
        body = visible_body(image)
        now_ms = self._clock.wall_ms()
        if not body:
            self._forget(key)
        elif image.accepted_ballot:
            self._blocked.pop(key, None)
            self._retry(key)  # the resolver, or whoever proposed it, decides it first
        elif image.settled and not image.overlay and key not in self._overtaken:
            self._start(key, placement, image.committed_ballot, is_settled=True)
        elif not body_is_absent(body):
            self._await_expiry(key, placement, body_expires_ms(body), now_ms)
        elif image.overlay:
            self._run_round(key, placement, RESOLVE)  # an eventual delete: it is folded first
        else:
            self._await_grace(key, placement, image, now_ms)

    def _await_expiry(self, key: bytes, placement: Placement, expires_ms: int, now_ms: int) -> None:
        """Let a round make a tombstone of what has expired (R63)."""
        if not expires_ms:
            self._forget(key)
        elif expires_ms <= now_ms:
            self._run_round(key, placement, RESOLVE)
        else:
            self._wait_ms(key, expires_ms - now_ms)

    def _await_grace(self, key: bytes, placement: Placement, image: KeyState, now_ms: int) -> None:
        ends_ms = DedupTable.decode(image.committed.window).ends_ms
        if ends_ms > now_ms:
            self._wait_ms(key, ends_ms - now_ms)
        elif not image.anchored_ms or key in self._overtaken:
            self._overtaken.discard(key)
            self._run_round(key, placement, ANCHOR)
        elif now_ms - image.anchored_ms < self._view.settle_after_ms(key):
            self._wait_ms(key, image.anchored_ms + self._view.settle_after_ms(key) - now_ms)
        else:
            self._start(key, placement, image.committed_ballot, is_settled=False)

    def _run_round(self, key: bytes, placement: Placement, identity: int) -> None:
        self._running += 1
        if not self._strong.resolve(key, placement, identity, partial(self._on_round, key, placement)):
            self._running -= 1
            self._retry(key)

    def _on_round(self, key: bytes, placement: Placement, result: Result) -> None:
        self._on_free()
        if result.anchor:
            self._blocked.pop(key, None)
            self._start(key, placement, result.anchor, is_settled=False)
        elif result.code:
            self._retry(key)
        else:
            self._wait_ms(key, 200)

    # -- the steps

    def _start(self, key: bytes, placement: Placement, ballot: Ballot, *, is_settled: bool) -> None:
        self._running += 1
        rpc = self._rpcs.begin()
        rpc.epoch = placement.epoch
        rpc.run(self._walk(rpc, key, placement, ballot, is_settled))

    def _walk(self, rpc: Rpc, key: bytes, placement: Placement, ballot: Ballot, is_settled: bool) -> Steps:
        yield from self._steps(rpc, key, placement, ballot, is_settled)
        self._on_free()

    def _steps(self, rpc: Rpc, key: bytes, placement: Placement, ballot: Ballot, is_settled: bool) -> Steps:
        """Take a tombstone that all N have accepted at `ballot` through the steps of R35, as far as it is time."""
        if not is_settled:
            age_ms = yield from self._run_step(rpc, placement.owners, m.Anchor, key, ballot)
            missing_ms = self._view.settle_after_ms(key) - age_ms
            if age_ms < 0 or missing_ms > 0:
                if age_ms >= 0:
                    self._wait_ms(key, missing_ms)
                return
        if (yield from self._run_step(rpc, placement.owners, m.Settle, key, ballot)) < 0:
            return
        if placement.others and (yield from self._run_step(rpc, placement.others, m.Remove, key, ballot)) < 0:
            return
        is_here = self._registers.get(key).latest.committed_ballot == ballot  # the last that could still ask for it
        if is_here and (yield from self._run_step(rpc, (self._view.local,), m.Remove, key, ballot)) < 0:
            return
        self.purged += 1
        self._forget(key)

    def _run_step(
        self, rpc: Rpc, asked: tuple[int, ...], kind: type[m.PurgeStep], key: bytes, ballot: Ballot
    ) -> Generator[Any, Any, int]:
        """Ask for one step, which all must do; return for how long the last of them has had the tombstone anchored, or
        -1 if one could not, or has not answered: then the key is looked at again later."""
        age_ms = _FOR_EVER_MS
        rpc.send(asked, self._clock.monotonic_s() + _ANSWER_S, kind, key, ballot)
        for _ in asked:
            index, answer = yield
            outcome = answer.outcome if isinstance(answer, m.PurgeReply) else m.PURGE_SOON
            if outcome == m.PURGE_DONE:
                age_ms = min(age_ms, answer.age_ms)
            elif outcome != m.PURGE_GONE or kind is m.Anchor or not self._has_settled(key, ballot):
                is_new = outcome == m.PURGE_SOON and kind is m.Settle and self._has_settled(key, ballot)
                if outcome == m.PURGE_OTHER or is_new:  # a round of all N brings them together, and begins anew
                    self._overtaken.add(key)
                self._blocked[key] = index
                self._retry(key)
                return -1
        self._blocked.pop(key, None)
        return age_ms

    def _has_settled(self, key: bytes, ballot: Ballot) -> bool:
        """Return whether a replica without the tombstone has removed it in step 3 of a walk before this one: then all
        N had settled it, this node among them."""
        image = self._registers.get(key).latest
        return image.settled and image.committed_ballot == ballot

    def stats(self) -> dict[str, Any]:
        """Return what STATUS shows of it."""
        waits_for: dict[str, int] = {}
        for index in self._blocked.values():
            name = self._view.names[index]
            waits_for[name] = waits_for.get(name, 0) + 1
        return {
            "waiting": len(self._known) + len(self._noticed),
            "purged": self.purged,
            "blocked": len(self._blocked),
            "waits_for": waits_for,
            "overflowed": self.overflowed,
        }
