"""The simulator's CRDT workload and its checks.

Each operation on a key adds a unique token (`checkers.tokens`); in a siblings store, the token is an item in a shopping
cart. After quiescence all replicas must hold the same value, with every operation counted correctly (R88). Some set
elements are removed again by strong operations that observe them, and must not reappear (R87).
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
from kvnode.testing.simulation.world import SimWorld
from scripts.harness.checkers.tokens import TOKENS_MAX, applied, miscounts, operand, times
from scripts.harness.majority_writes import majority
from scripts.harness.simulator.scenario import Action, Cluster
from scripts.harness.simulator.violation import fail_check

TYPES: Final = ("counter", "set", "siblings")
"""The CRDT types, each with a store of the same name. The number in a key selects its store."""
_TRIES_MAX: Final = 8


def store_name(key: str) -> str:
    """Return the name of the store that holds `key`."""
    return TYPES[int(key[1:]) % len(TYPES)]


def union(siblings: list[Any]) -> list[Any]:
    """Merge sibling shopping carts into one sorted list of all their items."""
    return sorted({*chain(*siblings)})


class CrdtWorkload:
    """Runs the CRDT operations of all clients in a run and checks the results."""

    def __init__(self, world: SimWorld, cluster: Cluster) -> None:
        self._world, self._cluster = world, cluster
        self._on_majority: dict[str, set[int]] = defaultdict(set)
        """In a store with `w = "majority"`, the tokens that must outlast the loss of a minority of the disks."""
        self.outcomes: dict[str, list[str]] = defaultdict(list)
        """The outcome of each operation on each key, in token order."""

    async def operate(self, kv: kvclient.Kv, act: Action, key: str) -> None:
        """Add the key's next token. A later strong read must include it if enough replicas have it (R111)."""
        known = self.outcomes[key]
        token = len(known)
        if token == TOKENS_MAX:
            return
        known.append("unknown")
        store = kv.store(store_name(key), merge=union if store_name(key) == "siblings" else None)
        try:
            item = await self._send(kv, store, act, key, token)
        except KvError as error:
            known[token] = error.outcome
            return
        known[token] = "applied"
        if times(item.value, token) != 1:
            fail_check("CRDT operation is missing from its own response", f"{key}: {token} in {item.value!r}")
        settings = store._defaults.settings
        copies = act.copies
        if self._cluster.w_is_majority and not act.strong:
            default = majority(self._cluster.replicas)
            copies = default if store.type == "siblings" else act.copies or default
            if copies >= default and self._cluster.durability == "fsync":
                self._on_majority[key].add(token)
        is_met = copies > settings.replicas - min(settings.q1, settings.q2)  # a round may skip phase 1 (R19)
        must_be_read = is_met and copies >= settings.q2  # a fast read asks only N - Q2 + 1 replicas (R20)
        if must_be_read and not act.strong and store.type != "siblings":
            await self._check_strong_read(store, act, key, token)
        if (is_met or act.strong) and store.type == "set" and token % 2:
            await self._remove(store, act, key, token)

    async def _send(self, kv: kvclient.Kv, store: kvclient.Store, act: Action, key: str, token: int) -> kvclient.Item:
        timeout = act.timeout_ms / 1000
        if store.type == "siblings":
            return await store.update(key, lambda cart: [*cart, str(token)], default=[], timeout=timeout)
        value = operand(store.type, token)
        if not act.strong:
            return await store.add(key, value, w=act.copies or None, timeout=timeout)
        name = kv.new_operation_id(timeout=timeout)
        for _ in range(_TRIES_MAX):  # a retry with the same operation id is applied once
            try:
                return await store.add(key, value, timeout=timeout, operation_id=name)
            except OutcomeUnknown as unknown:
                if not unknown.retryable:
                    raise
        return await store.add(key, value, timeout=timeout, operation_id=name)

    async def _remove(self, store: kvclient.Store, act: Action, key: str, token: int) -> None:
        known = self.outcomes[key]
        known[token] = "unknown"
        try:
            await store.remove(key, str(token), consistency="strong", timeout=act.timeout_ms / 1000)
        except KvError as error:
            known[token] = "applied" if error.outcome == "not applied" else "unknown"
        else:
            known[token] = "deleted"

    async def _check_strong_read(self, store: kvclient.Store, act: Action, key: str, token: int) -> None:
        try:
            item = await store.get(key, consistency="strong", timeout=act.timeout_ms / 1000)
        except KvError:
            return
        if times(item and item.value, token) != 1:
            fail_check("strong read misses a CRDT operation that a quorum has", f"{key}: {token} in {item!r}")

    # -- after quiescence

    async def check(self, within_s: float, whole: set[int], *, is_kept: bool) -> None:
        """Wait until the replicas on the nodes `whole` converge, then compare their value with the clients' outcomes.

        `is_kept` means that no disk has lost data or is out of service, so every acknowledged operation must be
        present.
        """
        end_s = self._world.loop.now_s + within_s
        for key, outcomes in self.outcomes.items():
            while len(bodies := self._bodies(key, whole)) > 1:
                if self._world.loop.now_s > end_s:
                    fail_check("replicas do not converge", f"{key}: {bodies}")
                await asyncio.sleep(0.25)
            item = item_from_body(key, bodies.pop()) if bodies else None
            value = union(item.siblings) if item and store_name(key) == "siblings" else item and item.value
            if not is_kept:  # a removed element may have reappeared
                outcomes = ["unknown" if outcome == "deleted" else outcome for outcome in outcomes]
            required = [token for token in applied(outcomes) if is_kept or token in self._on_majority[key]]
            for message in miscounts(value, outcomes, required):
                fail_check("CRDT operation was miscounted", f"{key}: {message}")

    def _bodies(self, key: str, whole: set[int]) -> set[bytes]:
        """Return the distinct visible and proposed bodies of `key` on its replicas among the nodes `whole`.

        After a crash of its coordinator, an acknowledged operation may be only a proposal on all of them.
        """
        name = f"{store_name(key)}\0{key}".encode()
        placement = self._world.hosts[0].node.view.of(name)
        hosts = [host for host in self._world.owners(name) if host.index in whole]
        states = [host.node.registers.get(placement.prefix + name).durable for host in hosts]
        proposed = {state.accepted.body for state in states if state.accepted_ballot}
        return {visible_body(state) for state in states} | proposed
