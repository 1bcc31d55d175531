"""Stores whose values merge, in a run: what clients have counted and collected there, and what must be left of it.

Each operation on a key brings a token of its own (`checkers.tokens`), to siblings as a member of a cart.  At rest all
replicas hold the same, and it miscounts nothing (R88).  Some elements of sets are removed again by strong operations,
which see them, and must not come back (R87).
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from itertools import chain
from typing import Any, Final

import kvclient
from kvclient.errors import KvError, OutcomeUnknown
from kvclient.item import item_from_body
from kvnode.core.paxos.register import visible_body
from kvnode.simulation.world import SimWorld
from scripts.harness.checkers.tokens import TOKENS_MAX, applied, miscounts, operand, times
from scripts.harness.simulator.scenario import Act
from scripts.harness.simulator.violation import broken

TYPES: Final = ("counter", "set", "siblings")
"""Of the stores with these names; the number of a key says in which it is."""
_TRIES_MAX: Final = 8


def store_of(key: str) -> str:
    """Return the store of a key."""
    return TYPES[int(key[1:]) % len(TYPES)]


def union(siblings: list[Any]) -> list[Any]:
    """Return one cart with all that several have."""
    return sorted({*chain(*siblings)})


class Joined:
    """What all clients of a run have done to such keys."""

    def __init__(self, world: SimWorld) -> None:
        self._world = world
        self.outcomes: dict[str, list[str]] = defaultdict(list)
        """How each operation on a key ended, in the order of their tokens."""

    async def operate(self, kv: kvclient.Kv, act: Act, key: str) -> None:
        """Bring the next token.  What a quorum has must be in every strong read that begins afterwards (R87)."""
        known = self.outcomes[key]
        token = len(known)
        if token == TOKENS_MAX:
            return
        known.append("unknown")
        store = kv.store(store_of(key), merge=union if store_of(key) == "siblings" else None)
        try:
            item = await self._send(kv, store, act, key, token)
        except KvError as error:
            known[token] = error.outcome
            return
        known[token] = "applied"
        if times(item.value, token) != 1:
            broken("an operation is not in its own answer", f"{key}: {token} in {item.value!r}")
        settings = store._settings
        is_met = act.copies > settings.replicas - min(settings.q1, settings.q2)  # a round may begin in phase 2 (R19)
        if is_met and not act.strong and store.type != "siblings":
            await self._check_seen(store, act, key, token)
        if (is_met or act.strong) and store.type == "set" and token % 2:
            await self._remove(store, act, key, token)

    async def _send(self, kv: kvclient.Kv, store: kvclient.Store, act: Act, key: str, token: int) -> kvclient.Item:
        timeout = act.timeout_ms / 1000
        if store.type == "siblings":
            return await store.update(key, lambda cart: [*cart, str(token)], default=[], timeout=timeout)
        what = operand(store.type, token)
        if not act.strong:
            return await store.add(key, what, w=act.copies or None, timeout=timeout)
        name = kv.new_operation_id(timeout=timeout)
        for _ in range(_TRIES_MAX):  # asked again under its id it counts once
            try:
                return await store.add(key, what, timeout=timeout, operation_id=name)
            except OutcomeUnknown as unknown:
                if not unknown.retryable:
                    raise
        return await store.add(key, what, timeout=timeout, operation_id=name)

    async def _remove(self, store: kvclient.Store, act: Act, key: str, token: int) -> None:
        known = self.outcomes[key]
        known[token] = "unknown"
        try:
            await store.remove(key, str(token), consistency="strong", timeout=act.timeout_ms / 1000)
        except KvError as error:
            known[token] = "applied" if error.outcome == "not applied" else "unknown"
        else:
            known[token] = "deleted"

    async def _check_seen(self, store: kvclient.Store, act: Act, key: str, token: int) -> None:
        try:
            item = await store.get(key, consistency="strong", timeout=act.timeout_ms / 1000)
        except KvError:
            return
        if times(item and item.value, token) != 1:
            broken("a strong read misses what a quorum has", f"{key}: {token} in {item!r}")

    # -- at rest

    async def check(self, within_s: float, whole: set[int], *, is_kept: bool) -> None:
        """Wait until the replicas at `whole` nodes hold the same, and compare that with what clients were told.
        `is_kept`: no disk has lost anything, or stays out."""
        end_s = self._world.loop.now_s + within_s
        for key, outcomes in self.outcomes.items():
            while len(held := self._held(key, whole)) > 1:
                if self._world.loop.now_s > end_s:
                    broken("replicas do not heal", f"{key}: {held}")
                await asyncio.sleep(0.25)
            item = item_from_body(key, held.pop()) if held else None
            value = union(item.siblings) if item and store_of(key) == "siblings" else item and item.value
            if not is_kept:  # what was removed may be back
                outcomes = ["unknown" if outcome == "deleted" else outcome for outcome in outcomes]
            for words in miscounts(value, outcomes, applied(outcomes) if is_kept else ()):
                broken("an operation was miscounted", f"{key}: {words}")

    def _held(self, key: str, whole: set[int]) -> set[bytes]:
        """Return what the replicas show of a key."""
        name = f"{store_of(key)}\0{key}".encode()
        placement = self._world.hosts[0].node.view.of(name)
        hosts = [host for host in self._world.owners(name) if host.index in whole]
        return {visible_body(host.node.registers.get(placement.prefix + name).durable) for host in hosts}
