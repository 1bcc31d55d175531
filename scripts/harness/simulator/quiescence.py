"""Liveness checks after all faults have ended: replicas converge, every key is readable, and every node accepts writes.

Replicas must first converge on their own, without read repair (R32). Each key is then read once strongly, which may
decide a proposal whose outcome was unknown, and once from all its replicas; after that the replicas must agree again.
The writes come last and are not part of the history, so that they cannot hide lost data.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

import kvclient
from kvclient.errors import KvError
from kvclient.wire.values import body_content, body_times, body_version
from kvnode.config import Limits
from kvnode.core.model.dedup import has_txn_state
from kvnode.core.model.record import KeyState
from kvnode.core.model.row_key import name_of, prefix_of, store_of
from kvnode.core.model.version import version_text
from kvnode.core.paxos.register import visible_body
from kvnode.server.repair.row_walker import INTERVAL_S
from kvnode.testing.simulation.world import SimHost
from scripts.harness.simulator.compiled import has_oracle
from scripts.harness.simulator.faults import clocks_are_correct
from scripts.harness.simulator.hints_only import enable_anti_entropy, find_exemption
from scripts.harness.simulator.leak_check import check_leaks
from scripts.harness.simulator.nemesis import Nemesis
from scripts.harness.simulator.node_check import check_node
from scripts.harness.simulator.restart_check import check_restart
from scripts.harness.simulator.scenario import Scenario
from scripts.harness.simulator.violation import fail_check
from scripts.harness.simulator.watchers import FINAL_STATE_S
from scripts.harness.simulator.workload import RunContext

READ_TIMEOUT_S: Final = 10.0
"""Time within which a read must succeed."""
WRITE_TIMEOUT_S: Final = 2.0
"""Timeout of one write attempt. Some attempt must succeed within `READ_TIMEOUT_S`."""
CONVERGENCE_S: Final = 40.0
"""Time within which replicas must converge on their own. Anti-entropy runs every few seconds (`run.REPAIR_LIMITS`)."""
AGREEMENT_S: Final = 10.0
"""Time within which replicas must agree after read repair."""
TRANSACTIONS_S: Final = 20.0
"""Time within which transactions whose coordinators crashed must be fully resolved."""
PURGE_S: Final = 20.0
"""Time after gc_grace within which tombstones must be purged, given the waits in `short_timeouts`."""
RESTART_CHECK_FRACTION: Final = 0.3
"""Fraction of the eligible runs that end with `check_restart`."""
POLL_S: Final = 0.25
POLL_S_MAX: Final = 2.0

ReadValue = str | int | None


def _latest(host: SimHost, key: bytes, row: KeyState) -> KeyState:
    """Return a node's newest state of a key: the cached one if there is one, since a commit may be only in memory."""
    register = host.node.registers.peek(key)
    return host.node.registers.deltas.apply(key, row) if register is None else register.latest


class QuiescenceCheck:
    """The checks at the end of a run, after all faults have been healed."""

    def __init__(self, scenario: Scenario, context: RunContext, nemesis: Nemesis) -> None:
        self._scenario, self._context, self._nemesis = scenario, context, nemesis
        self._world = context.world
        self._ahead_s = clock_ahead_s(scenario)

    async def run(self) -> None:
        """Check that replicas converge, return the same values to all clients, and accept writes.

        Past clock faults must not delay this (R2-R5).
        """
        await self._wait_for_operations()
        if not self._scenario.cluster.compares:
            await self._check_hints_converge()
        await self._check_convergence()
        whole = {host.index for host in self._world.hosts if host.is_serving} - self._nemesis.damaged
        is_kept = len(whole) == len(self._world.members) and self._scenario.cluster.durability == "fsync"
        is_kept = is_kept and not any(change.what == "replace" for change in self._scenario.changes)
        await self._context.crdts.check(CONVERGENCE_S, whole, is_kept=is_kept)
        if self._context.prefix_watchers:  # before the reads, whose folds would notify the watchers again
            await self._world.run_client("scanner", self._check_prefix_watchers)
        await self._world.run_client("reader", self._read_all)
        if differing := await self._wait_for_convergence(AGREEMENT_S):
            fail_check("replicas differ after read repair", differing)
        for host in self._world.hosts:
            if host.is_serving:
                check_node(host, is_damaged=host.index in self._nemesis.damaged)
        await self._wait_for_transactions()
        ttls_ms = [act.ttl_ms for acts in self._scenario.clients for act in acts]
        if any(ttls_ms):  # wait until every TTL has expired on the slowest clock
            await asyncio.sleep(max(ttls_ms) / 1000 + self._ahead_s + clock_behind_s(self._scenario))
        is_whole = all(host.is_serving for host in self._world.members) and not self._nemesis.damaged
        has_purges = is_whole and self._scenario.cluster.gc_grace_s > 0  # a purge waits for all replicas
        if has_purges:
            await self._wait_for_purges()
        if has_oracle():  # compiled objects do not list their attributes
            hosts = [host for host in self._world.members if host.is_serving]
            await check_leaks(hosts, is_whole=is_whole, extra_s=2 * self._ahead_s + clock_behind_s(self._scenario))
        if has_purges:
            await self._check_purges_last()
        await self._world.run_client("judge", self._make_final_reads)
        await self._write_everywhere()
        if self._allows_restart_check() and self._world.stream("revival?").random() < RESTART_CHECK_FRACTION:
            await check_restart(self._world, self._nemesis)

    def _allows_restart_check(self) -> bool:
        """Return whether the run has no lasting fault or setting that would invalidate `check_restart`."""
        cluster = self._scenario.cluster
        is_whole = all(host.is_serving for host in self._world.members) and not self._nemesis.damaged
        is_usual = cluster.mix == "allow" and cluster.durability == "fsync" and not cluster.bytes_max
        return is_whole and is_usual and clocks_are_correct(self._scenario)

    async def _check_hints_converge(self) -> None:
        """Check that hints alone make the replicas converge, unless the run is exempt. Then enable anti-entropy."""
        differing = await self._wait_for_convergence(CONVERGENCE_S)
        if differing and not find_exemption(self._world, self._scenario, self._context.operations):
            fail_check("hint was lost", differing)
        enable_anti_entropy(self._world)

    async def _wait_for_operations(self) -> None:
        """Wait until no node has a client request in flight.

        An operation reported as unknown keeps running until its deadline, which is set by its first coordinator's clock
        (R24).
        """
        end_s = self._world.loop.now_s + READ_TIMEOUT_S + self._ahead_s + clock_behind_s(self._scenario)
        while busy := [host.name for host in self._world.hosts if host.is_serving and host.node.statistics.in_flight]:
            if self._world.loop.now_s > end_s:
                fail_check("operation never finishes", ", ".join(busy))
            await asyncio.sleep(POLL_S)

    async def _wait_for_transactions(self) -> None:
        """Wait until no intent or commit record remains (R55). Nodes with corrupted disks are skipped."""
        end_s = self._world.loop.now_s + TRANSACTIONS_S
        while left := [
            f"{name_of(key)!r} at {host.name}"
            for host in self._world.members
            if host.is_serving and host.index not in self._nemesis.damaged
            for key, row in host.engine.scan(b"", b"\xff\xff")
            if has_txn_state(_latest(host, key, row).committed.dedup_table)
        ]:
            if self._world.loop.now_s > end_s:
                fail_check("transaction is never resolved", ", ".join(left))
            await asyncio.sleep(POLL_S)

    async def _wait_for_purges(self) -> None:
        """Check that every tombstone with a short `gc_grace` is purged from every disk.

        It allows extra time if clocks were ahead, because a floor is never raised to a promise from the future (R36).
        """
        cluster = self._scenario.cluster
        kept = {side.name.encode() for side in cluster.side_stores if side.gc_grace_s > PURGE_S}
        short_s = [side.gc_grace_s for side in cluster.side_stores if side.gc_grace_s <= PURGE_S]
        end_s = self._world.loop.now_s + max([cluster.gc_grace_s, *short_s]) + PURGE_S + 2 * self._ahead_s
        end_s += self._untracked_proposals_s()
        while left := self._tombstones(kept):
            if self._world.loop.now_s > end_s:
                fail_check("tombstone is never purged", left)
            await asyncio.sleep(POLL_S)

    def _untracked_proposals_s(self) -> float:
        """Return the time that the proposals beyond `undecided_max` may take, because a purge waits for them.

        A node scans a partition once in `INTERVAL_S`, and each scan decides `undecided_max` of its proposals.
        """
        limit = self._scenario.cluster.limits.get("undecided_max", Limits().undecided_max)
        proposals = Counter(
            (host.index, prefix_of(key))
            for host in self._world.members
            for key, row in host.engine.scan(b"", b"\xff\xff")
            if _latest(host, key, row).accepted_ballot
        )
        return INTERVAL_S * (max(proposals.values(), default=0) // limit)

    async def _check_purges_last(self) -> None:
        """Check that a restart of all nodes brings no purged key back."""
        for host in self._world.members:
            self._world.crash(host.index)
            self._nemesis.start(host.index)
        await self._world.serving()
        if differing := await self._wait_for_convergence(CONVERGENCE_S):
            fail_check("replicas differ after a restart", differing)

    async def _check_convergence(self) -> None:
        if differing := await self._wait_for_convergence(CONVERGENCE_S):
            fail_check("replicas do not converge", differing)

    def _tombstones(self, kept: set[bytes]) -> str:
        """Describe the tombstones and expired values that remain on any node outside the stores `kept`, if any."""
        left = []
        for host in self._world.members:
            for key, row in host.engine.scan(b"", b"\xff\xff"):
                body = b"" if store_of(key) in kept else visible_body(_latest(host, key, row))
                if body and (not body_content(body) or 0 < body_times(body)[0] <= host.clock.wall_ms()):
                    left.append(f"{name_of(key)!r} at {host.name}: {version_text(body_version(body))}")
        return "; ".join(left)

    # -- reads

    async def _read_all(self, kv: kvclient.Kv) -> None:
        for key in self._scenario.keys:
            await self._read(kv, key, "strong", lambda: 0)
            await self._read(kv, key, "eventual", partial(self._live_count, key))
        # Convergence leaves out damaged nodes, so a write that only such a node holds needs read repair.
        for key in self._context.promises.workload.keys if self._nemesis.damaged else ():
            with suppress(KvError):
                await kv.get(key, r=self._live_count(key), timeout=READ_TIMEOUT_S)

    async def _make_final_reads(self, kv: kvclient.Kv) -> None:
        final_values: dict[str, ReadValue] = {}
        for key in self._scenario.keys:
            final_values[key] = await self._read(kv, key, "strong", lambda: 0, is_final=True)
            await self._read(kv, key, "eventual", lambda: 1, is_final=True)
        if wrong := await self._context.transactions.verify(
            partial(kv.get, consistency="strong", timeout=READ_TIMEOUT_S)
        ):
            fail_check("transactions are not serializable", wrong)
        await self._context.promises.read_finally(kv, READ_TIMEOUT_S)
        await self._context.aimed.workload.read_finally(kv, READ_TIMEOUT_S)
        await self._check_scan(kv, final_values)
        await self._check_watchers(final_values)
        await self._check_prefix_watchers(kv)

    async def _check_prefix_watchers(self, kv: kvclient.Kv) -> None:
        for watcher in self._context.prefix_watchers:
            if watcher.name not in self._nemesis.dead_clients:
                await watcher.check_final_state(kv)

    async def _read(
        self, kv: kvclient.Kv, key: str, consistency: Any, r: Callable[[], int], *, is_final: bool = False
    ) -> ReadValue:
        """Read a key and record the result, retrying for up to `READ_TIMEOUT_S`."""
        recorder = self._context.recorder
        end_s = self._world.loop.now_s + READ_TIMEOUT_S
        while True:
            index = recorder.invoke("reader", "read", key, mode=consistency, is_final=is_final)
            try:
                item = await kv.get(key, consistency=consistency, r=r() or None, timeout=READ_TIMEOUT_S)
            except KvError as error:
                recorder.fail(index, error.code)
                if not error.retryable or self._world.loop.now_s > end_s:
                    fail_check(
                        "read fails after all faults have ended", f"{consistency} read of {key}, r={r()}: {error}"
                    )
            else:
                self._context.check_read(key, item, is_strong=consistency == "strong")
                observed = self._context.history_value(item)
                recorder.ok(index, observed, item.etag if item else None)
                return observed
            await asyncio.sleep(POLL_S)

    async def _check_scan(self, kv: kvclient.Kv, final_values: dict[str, ReadValue]) -> None:
        """Check that a scan returns the same values as single reads. Keys with a TTL are skipped, since they may
        expire.
        """
        scanned = {item.key: self._context.history_value(item) async for item in kv.scan("")}
        for prefix in sorted({key[0] for key in final_values} - {"t"}) if self._scenario.cluster.has_tags else ():
            listed = [item.key async for item in kv.scan(prefix, reverse=True) if item.key in final_values]
            present = [key for key, value in final_values.items() if key.startswith(prefix) and value is not None]
            if listed != sorted(present, reverse=True):
                fail_check("scan differs from read", f"the reverse scan of the tag {prefix} returned {listed}")
        for key, observed in final_values.items():
            if not key.startswith("t") and scanned.get(key) != observed:
                fail_check(
                    "scan differs from read", f"{key}: scan returned {scanned.get(key)!r}, read returned {observed!r}"
                )

    async def _check_watchers(self, final_values: dict[str, ReadValue]) -> None:
        """Check that every live watcher eventually receives its key's final value."""
        end_s = self._world.loop.now_s + FINAL_STATE_S
        for watcher in self._context.watchers:
            if watcher.name in self._nemesis.dead_clients:
                continue
            while self._context.history_value(watcher.last) != final_values[watcher.key]:
                if self._world.loop.now_s > end_s:
                    text = (
                        f"{watcher.key}: watch returned {watcher.last!r}, read returned {final_values[watcher.key]!r}"
                    )
                    fail_check("watch misses the final state", f"{watcher.name}, {text}")
                await asyncio.sleep(POLL_S)

    # -- writes

    async def _write_everywhere(self) -> None:
        """Check that each node accepts writes, to new and existing keys, from a client that can reach
        only that node.
        """
        hosts, keys = self._world.members, self._scenario.keys
        for host in hosts:
            if host.is_serving:
                some = (own_key(host.index), *keys[host.index :: len(hosts)])
                await self._world.run_client_at(host, _writer_at(host), partial(self._write_at, host, some))
            else:
                self._check_damaged(host)

    async def _write_at(self, host: SimHost, keys: tuple[str, ...], kv: kvclient.Kv) -> None:
        for key in keys:
            if self._scenario.cluster.mix == "allow":
                await self._write(kv, host, key, is_strong=False)
            await self._write(kv, host, key, is_strong=True)

    async def _write(self, kv: kvclient.Kv, host: SimHost, key: str, *, is_strong: bool) -> None:
        """Write a key through `host`, retrying for up to `READ_TIMEOUT_S`.

        An eventual write waits for all live replicas, so that one that rejects writes is noticed. The node may exit
        here if the write makes it detect corruption.
        """
        consistency: Any = "strong" if is_strong else "eventual"
        end_s, poll_s = self._world.loop.now_s + READ_TIMEOUT_S, POLL_S
        while host.is_serving:
            value = f"{host.name} at {self._world.loop.now_s}".encode()  # the oracle requires unique values
            index = self._context.last_writes.invoke(_writer_at(host), "write", key, value.decode(), mode=consistency)
            w = None if is_strong else self._live_count(key)
            try:
                item = await kv.put(key, value, consistency=consistency, w=w, timeout=WRITE_TIMEOUT_S)
            except KvError as error:
                self._context.last_writes.info(index, error.code)
                if self._world.loop.now_s > end_s:
                    text = f"{consistency} write of {key} at {host.name}, w={w}: {error}"
                    fail_check("write fails after all faults have ended", text)
            else:
                self._context.last_writes.ok(index, etag=item.etag)
                self._context.check_acknowledged(key, item, 0 if is_strong else w or 1)
                return
            await asyncio.sleep(poll_s)
            poll_s = min(2 * poll_s, POLL_S_MAX)
        self._check_damaged(host)

    def _check_damaged(self, host: SimHost) -> None:
        """Check that a node that is not serving has a corrupted disk, which is the only valid reason."""
        if host.index not in self._nemesis.damaged:
            fail_check("node does not serve after all faults have ended", f"{host.name}: {host.death}")

    # -- convergence

    async def _wait_for_convergence(self, within_s: float) -> str:
        """Wait up to `within_s` seconds for all replicas to converge. Return the remaining differences, or ""."""
        end_s = self._world.loop.now_s + within_s
        while (differing := self._describe_differences()) and self._world.loop.now_s < end_s:
            await asyncio.sleep(POLL_S)
        return differing

    def _describe_differences(self) -> str:
        """Describe the keys whose replicas differ in version or hold an undecided proposal (R32), or return ""."""
        texts = []
        keys = [("default", key) for key in (*self._scenario.keys, *self._context.promises.workload.keys)]
        for store, key in (*keys, *self._context.aimed.workload.keys):
            observed = {}
            for host in self._live_owners(key, store):
                if host.index not in self._nemesis.damaged:  # the read would make a corrupted node exit
                    key_state = host.node.registers.get(self._context.row_key(key, store)).durable
                    # settled means absent (R38)
                    body = b"" if key_state.settled and not key_state.overlay else visible_body(key_state)
                    observed[host.name] = version_text(body_version(body))
                    if key_state.accepted_ballot:
                        texts.append(f"{key}: {host.name} has an undecided proposal")
            if len(set(observed.values())) > 1:
                texts.append(f"{key}: {', '.join(f'{name} {version}' for name, version in observed.items())}")
        return "; ".join(texts)

    def _live_owners(self, key: str, store: str = "default") -> list[SimHost]:
        owners = self._world.owners(f"{store}\0{key}".encode())
        return [host for host in owners if host.is_serving]

    def _live_count(self, key: str) -> int:
        return len(self._live_owners(key))


def own_key(node: int) -> str:
    """Return the key that only the final writer at `node` writes."""
    return f"w{node}"


def _writer_at(host: SimHost) -> str:
    return f"writer at {host.name}"


def clock_ahead_s(scenario: Scenario) -> float:
    """Return an upper bound, in seconds, on how far any clock was ahead."""
    return _clock_wrong_s(scenario, 1)


def clock_behind_s(scenario: Scenario) -> float:
    """Return an upper bound, in seconds, on how far any clock was behind."""
    frozen_ms = sum(fault.for_ms for fault in scenario.faults if fault.kind == "frozen clock")
    return _clock_wrong_s(scenario, -1) + frozen_ms / 1000


def _clock_wrong_s(scenario: Scenario, sign: int) -> float:
    wrong_ms = max([0, *(sign * offset for offset in scenario.cluster.offsets_ms)])
    for fault in scenario.faults:
        if fault.kind == "clock":
            wrong_ms += max(0, sign * int(fault.amount))
        elif fault.kind == "drift":
            wrong_ms += int(max(0.0, sign * fault.amount) * fault.for_ms)
    return wrong_ms / 1000
