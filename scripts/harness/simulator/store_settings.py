"""A simulated operator that changes store settings during the workload, and the checks of R120-R122 and R163.

The changes concern stores of their own, so the other checkers see only the new epochs. There are three kinds:

- "retype" declares a counter store while a client writes a plain value to it. At most one of the two may succeed.
- "retag" does the same with a store that has hash tags. Both may succeed, but no row may be in its former partition.
- "outdate" edits a TTL in one node's file, applies another TTL, and then reloads that node. The file must not win.
"""

from __future__ import annotations

import asyncio
import random
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final

import kvclient
from kvclient.wire.values import body_content
from kvnode.core.model.crdt import is_crdt
from kvnode.core.model.record import ENTRY_BODY_AT
from kvnode.core.model.row_key import name_of, store_of
from kvnode.core.store_record import Tables
from kvnode.server import messages as m
from kvnode.server.cluster.view import View
from kvnode.testing.simulation.world import SimHost, SimWorld
from kvnode.tools.admin.store_settings import message
from scripts.harness.simulator.faults import PERMANENT
from scripts.harness.simulator.scenario import Change, Scenario
from scripts.harness.simulator.violation import fail_check

END_S: Final = 120.0
"""Time within which the nodes must agree after all faults have ended."""
_POLL_S: Final = 0.1
_REPLY_TIMEOUT_S: Final = 8.0
_TRIES: Final = 5
_TUNED: Final = "tuned"


def with_settings(rng: random.Random, scenario: Scenario, kinds: tuple[str, ...]) -> Scenario:
    """Add one change of each of `kinds`, unless the scenario loses data on purpose or relies on hints alone."""
    cluster = scenario.cluster
    is_lossy = cluster.durability == "os" or any(fault.kind in PERMANENT for fault in scenario.faults)
    if not kinds or is_lossy or not cluster.compares:
        return scenario
    horizon_ms = max([100.0, *(fault.at_ms for fault in scenario.faults)])
    times_ms = sorted(round(rng.uniform(0, horizon_ms), 3) for _ in kinds)
    changes = (Change(kind, at_ms, rng.randrange(cluster.nodes)) for kind, at_ms in zip(kinds, times_ms, strict=True))
    return replace(scenario, settings=tuple(changes))


class SettingsOperator:
    """The operator that changes the store settings in one run."""

    def __init__(self, world: SimWorld, scenario: Scenario) -> None:
        self._world, self._changes = world, scenario.settings
        self._rng = world.stream("settings")
        self._written: set[str] = set()
        """The stores to which a plain write was acknowledged."""

    async def run(self) -> None:
        """Make the scenario's changes one after another."""
        world = self._world
        start_ms, kv = world.now_ms, None
        while kv is None:
            with suppress(kvclient.NotConnected):
                kv = await kvclient.connect(world.addresses)
        async with kv:
            for number, change in enumerate(self._changes):
                await asyncio.sleep(max(0.0, (start_ms + change.at_ms - world.now_ms) / 1000))
                world.emit_event("change", change.what, str(change.node))
                if change.what == "retype":
                    name = f"typed{number}"
                    await asyncio.gather(self._declare(kv, name, type="counter"), self._write(kv, name))
                elif change.what == "retag":
                    name = f"tagged{number}"
                    await asyncio.gather(self._declare(kv, name, hash_tags=True), self._write(kv, name, "{t}"))
                else:
                    await self._outdate(kv, world.hosts[change.node], 1000 + 2 * number)

    async def _declare(self, kv: kvclient.Kv, store: str, **settings: Any) -> None:
        for _ in range(_TRIES):
            if await self._request(kv, m.DECLARE_STORES, {store: {**self._tables()["default"], **settings}}):
                return
            await asyncio.sleep(_POLL_S)

    async def _write(self, kv: kvclient.Kv, name: str, tag: str = "") -> None:
        store, how = kv.store(name), self._rng.choice(("eventual", "strong", "strong", "transaction"))
        epoch, end_s = self._view().epoch + self._rng.randrange(3), self._world.loop.now_s + 0.5
        while self._view().epoch < epoch and self._world.loop.now_s < end_s:  # aim at one step of the change
            await asyncio.sleep(0.002)
        await asyncio.sleep(self._rng.uniform(0, 0.03))
        with suppress(kvclient.KvError):
            if how == "transaction":
                await store.transact(dict.fromkeys((f"a{tag}", f"b{tag}"), kvclient.Put("plain")), timeout=1.0)
            else:
                await store.put(
                    f"k{tag}", "plain", consistency="strong" if how == "strong" else "eventual", timeout=1.0
                )
            self._written.add(name)

    async def _outdate(self, kv: kvclient.Kv, host: SimHost, ttl_s: int) -> None:
        stores = host.config.stores
        # The host may later join with this file, and members reject a joining node with other `hash_tags` (R89).
        edited = replace(stores["default"], name=_TUNED, ttl_s=ttl_s, hash_tags=False)
        host.config = replace(host.config, stores={**stores, _TUNED: edited})
        for _ in range(_TRIES):
            tables = self._tables()
            tuned = {**tables["default"], "ttl": ttl_s + 1, "hash_tags": False}
            if await self._request(kv, m.SET_STORES, {**tables, _TUNED: tuned}):
                break
            await asyncio.sleep(_POLL_S)
        else:
            return
        if host.is_up:
            host.node.reload(host.config)
        await asyncio.sleep(5 * _POLL_S)
        if self._tables().get(_TUNED, {}).get("ttl") == ttl_s:
            fail_check("outdated file undoes a change", f"{host.name} has replaced ttl = {ttl_s + 1} with {ttl_s}")

    async def _request(self, kv: kvclient.Kv, what: str, tables: Tables) -> bool:
        """Send a request to a random node, and return whether it is known to have succeeded."""
        links = [link for link in kv._pool.links.values() if link.is_open]
        if not links:
            return False
        request: Any = message(what, tables)
        reply = await self._rng.choice(links).send_request(request, self._world.loop.now_s + _REPLY_TIMEOUT_S)
        return isinstance(reply, m.Result) and "refused" not in reply.stats

    def _view(self) -> View:
        views = [host.node.view for host in self._world.members if host.has_run]
        return max(views, key=lambda view: view.membership.number)

    def _tables(self) -> Tables:
        return self._view().store_tables

    def _record(self) -> Tables:
        return self._tables() if self._view().membership.stores.tables else {}

    async def check(self) -> None:
        """Check that the nodes come to agree without a fence, and that no counter store has a plain value."""
        end_s = self._world.loop.now_s + END_S
        while unsettled := [host.name for host in filter(partial(_differs, self._record()), self._world.members)]:
            if self._world.loop.now_s > end_s:
                fail_check("store settings never settle", ", ".join(unsettled))
            await asyncio.sleep(_POLL_S)
        counters = {store for store, table in self._tables().items() if table["type"] == "counter"}
        if written := counters & self._written:
            fail_check("store with data changes its type", f"a plain write to {min(written)} was acknowledged")
        for host in self._world.members:
            for key, row in host.engine.scan(b"", b"\xff\xfe") if host.is_serving else ():
                bodies = (row.accepted.body, row.committed.body, row.overlay[ENTRY_BODY_AT:])
                if any(bodies) and not host.node.view.is_row_key(key):
                    fail_check("store with data changes its hash tags", f"{host.name} cannot find {name_of(key)!r}")
                if store_of(key).decode() in counters and any(map(_is_plain, bodies)):
                    fail_check("store with data changes its type", f"{host.name} has a plain value of {name_of(key)!r}")


def _differs(tables: Tables, host: SimHost) -> bool:
    """Return whether a node is fenced, or uses other settings than `tables`, the cluster's record.

    Without a record, `tables` is empty, and a node may use its file's edit alone (R122).
    """
    if not host.is_serving:
        return False
    view = host.node.view
    return bool(view.fence.stores) or (bool(tables) and view.store_tables != tables)


def _is_plain(body: bytes) -> bool:
    return bool(body and body_content(body)) and not is_crdt(body)
