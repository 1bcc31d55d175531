"""CRDT mutants that lose, undo or double-count an operation (R84-R88)."""

from __future__ import annotations

from copy import copy
from typing import Any

from kvclient import consistency
from kvclient.net.connections.replies import UNSENT
from kvclient.ops.requests import eventual_write
from kvclient.wire.crdt import Actor, decode, encode
from kvclient.wire.values import ENTRY_CRDT, body_content, body_times, body_version
from kvnode.core.model import crdt
from kvnode.core.model.hlc import timestamp_to_ms
from kvnode.core.model.record import NO_ENTRY, entry_version
from kvnode.core.model.version import version_timestamp
from kvnode.core.paxos import change, proposer
from kvnode.core.paxos.register import Register
from kvnode.server.coordinator.eventual import crdt as crdt_writes
from kvnode.server.coordinator.eventual.crdt import CrdtWrites
from kvnode.server.coordinator.eventual.read_fanout import ReadFanout
from kvnode.server.messages import ADD, PUT_BESIDE, REMOVE
from scripts.harness.simulator.patching import Patcher


def actor_id_is_reused_after_crash(patch: Patcher) -> None:
    actor = crdt._actor
    patch.setattr(crdt, "_actor", lambda seen, origin: actor(seen, origin._replace(since=origin.writer & ~0xFFFFFF)))


def register_actor_id_is_constant(patch: Patcher) -> None:
    actor = crdt._actor
    patch.setattr(crdt, "_actor", lambda seen, origin: actor(seen, origin) if origin.writer else Actor(bytes(16)))


def crdt_overlays_replace_instead_of_merge(patch: Patcher) -> None:
    store = Register.store

    def replaced(register: Any, entry: Any) -> Any:
        if entry[0] & ENTRY_CRDT:
            register.latest = register.latest._replace(overlay=NO_ENTRY)
        return store(register, entry)

    patch.setattr(Register, "store", replaced)


def commit_drops_crdt_overlay(patch: Patcher) -> None:
    patch.setattr("kvnode.core.paxos.register.remaining_overlay", lambda record, overlay: NO_ENTRY)


def only_latest_crdt_overlay_is_folded(patch: Patcher) -> None:
    def latest(base: Any, one: Any, other: Any) -> Any:
        last = max(one, other, key=entry_version)
        return crdt.merge_overlay(base, last) if last[0] & ENTRY_CRDT else last

    patch.setattr(proposer, "combine_entries", latest)


def merge_keeps_removed_elements(patch: Patcher) -> None:
    def left(state: Any, other: Any) -> Any:
        return {dot: x for dot, x in state.dots.items() if dot in other.dots or dot[1] >= other.seen.get(dot[0], 0)}

    patch.setattr(crdt, "_surviving_dots", left)


def removal_does_not_advance_version_vector(patch: Patcher) -> None:
    done = crdt.apply_op

    def uncounted(body: Any, act: Any, origin: Any) -> Any:
        after = done(body, act, origin)
        if act.action != REMOVE or after == body:
            return after
        seen = decode(body_content(body)).seen
        content = encode(decode(body_content(after))._replace(seen=seen))
        return crdt._pack(seen, content, version_timestamp(body_version(after)), body_times(after))

    patch.setattr(crdt, "apply_op", uncounted)


def crdt_version_omits_content_hash(patch: Patcher) -> None:
    patch.setattr(crdt, "xxh3_64_intdigest", lambda content: 0)


def add_writes_the_expiry_again(patch: Patcher) -> None:
    times = crdt._times

    def dated(body: Any, content: Any, op: Any, origin: Any) -> Any:
        expires_ms, set_ms = times(body, content, op, origin)
        return expires_ms, max(set_ms, timestamp_to_ms(origin.timestamp)) if op.action == ADD else set_ms

    patch.setattr(crdt, "_times", dated)


# -- coordinator and client mutants, used only by the simulator


class _StaleRegister:
    """A register wrapper whose first read of `latest` returns the durable state instead."""

    def __init__(self, register: Any) -> None:
        self._register = register
        self._key_states = [register.durable]

    @property
    def latest(self) -> Any:
        return self._key_states.pop() if self._key_states else self._register.latest

    def __getattr__(self, name: str) -> Any:
        return getattr(self._register, name)


class _StaleRegisters:
    def __init__(self, registers: Any) -> None:
        self._registers = registers

    def get(self, key: bytes) -> Any:
        return _StaleRegister(self._registers.get(key))


def crdt_op_ignores_unsynced_state(patch: Patcher) -> None:
    merge = CrdtWrites._merge

    def stale(merges: Any, *arguments: Any) -> Any:
        behind = copy(merges)
        behind._registers = _StaleRegisters(merges._registers)
        return merge(behind, *arguments)

    patch.setattr(CrdtWrites, "_merge", stale)


def majority_crdt_op_reads_only_its_replica(patch: Patcher) -> None:
    begin = ReadFanout.begin
    patch.setattr(ReadFanout, "begin", lambda fanout, read: read.on_body(b"") if read.on_body else begin(fanout, read))


def add_ignores_undecided_creation(patch: Patcher) -> None:
    patch.setattr(crdt_writes, "_is_existence_undecided", lambda state: False)


def quorum_of_one_replica_is_eventual(patch: Patcher) -> None:
    patch.setattr(consistency, "runs_strongly", lambda settings, level: level in ("strong", "session"))


class _NeverUnequal:
    def __ne__(self, other: object) -> bool:
        return False


def crdt_op_is_replicated_without_local_store(patch: Patcher) -> None:
    patch.setattr(crdt_writes, "entry_version", lambda entry: _NeverUnequal())


def client_retries_crdt_op(patch: Patcher) -> None:
    async def merge(context: Any, message: Any, timeout_s: float) -> Any:
        deadline_s, message.number = context.loop.time() + timeout_s, 0
        again = eventual_write.MergeAttempts(context, message, deadline_s, may_repeat=True)
        return (await again.run(None, UNSENT)).reply

    patch.setattr(eventual_write, "merge", merge)


def accept_ignores_unmerged_crdt_overlay(patch: Patcher) -> None:
    patch.setattr("kvnode.core.paxos.register._is_unseen", lambda overlay, record, base: entry_version(overlay) > base)


def put_beside_replaces_siblings(patch: Patcher) -> None:
    apply_op = crdt.apply_op

    def replacing(body: Any, op: Any, origin: Any) -> Any:
        return apply_op(body, op._replace(read=None) if op.action == PUT_BESIDE else op, origin)

    patch.setattr(crdt, "apply_op", replacing)


def put_beside_is_not_deduplicated(patch: Patcher) -> None:
    remember = change._remember

    def forgetful(key: Any, operation: Any, *outcome: Any) -> None:
        if (op := operation.steps[0].crdt_op) is None or op.action != PUT_BESIDE:
            remember(key, operation, *outcome)

    patch.setattr(change, "_remember", forgetful)


def old_crdt_state_is_always_rejected(patch: Patcher) -> None:
    patch.setattr("kvnode.server.replica.acceptor._is_redundant_crdt_state", lambda state, entry: False)


def default_removal_is_merged(patch: Patcher) -> None:
    for_majority = consistency._is_majority_write

    def only_values(settings: Any, options: Any, w: int) -> bool:
        return settings.type == "value" and for_majority(settings, options, w)

    patch.setattr(consistency, "_is_majority_write", only_values)
