"""Preserve read-your-writes when a coordinator acknowledges an eventual write before its own disk has it (R29).

A replica exposes only durable state (R6), so until its disk catches up it would answer a read of such a key with the
previous value. The read is therefore forwarded to a replica that acknowledged the write. The read instead waits for the
local disk, until its deadline, if no such replica replies or if another node has already forwarded it.

If the local disk hangs for long enough, its backlog fills up and the local replica rejects writes. `Forwarder` then
forwards CRDT operations, because they need a replica that accepts them (R88). Each rejected write returns to this
replica as a hint, some time after the disk has caught up. Until the hint arrives, reads of the key are still forwarded,
but they do not wait if no other replica replies.

At most `KEYS_MAX` keys are tracked while they wait for the disk, and as many while they wait for hints. Beyond that,
the key that was written longest ago is read locally again.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from kvclient.wire import codes
from kvclient.wire.values import Version, body_version
from kvnode.core.marks import mark
from kvnode.core.paxos.register import exposed_body
from kvnode.server import messages as m
from kvnode.server.cluster.rpc import NEXT_REPLY, Rpc, RpcTable, Steps, sleep
from kvnode.server.coordinator.request import Request
from kvnode.server.replica.register_cache import Registers
from kvnode.server.runtime import Clock

KEYS_MAX: Final = 65_536
_REPLY_S: Final = 1.0
"""How long this node waits for the reply after it forwards a read to another replica.

The node then tries the next replica. If the local disk has the write by then, the node reads locally instead.
"""
_POLL_S: Final = 0.02
_HINTS_S: Final = 60.0
"""How long after a disk stall this node expects to receive hints for the writes that it rejected during the stall."""


class _Unsynced(NamedTuple):
    version: Version
    holders: int
    """Bitmask of the replicas that have acknowledged the write."""
    barrier: int
    """The number of the first disk barrier that began after this write.

    A barrier is a wait for all pending disk writes. When this barrier ends, the write is on the local disk, unless the
    local replica rejected it.
    """


class UnsyncedWrites:
    """The keys with an acknowledged write that is not on the local disk yet."""

    def __init__(self, rpcs: RpcTable, registers: Registers, clock: Clock) -> None:
        self._rpcs = rpcs
        self._peers = rpcs.peers
        self._registers = registers
        self._clock = clock
        self.keys: OrderedDict[bytes, _Unsynced] = OrderedDict()
        self._barriers = 0
        """Number of disk barriers that were started so far. A barrier is a wait for all pending disk writes.

        One barrier is in progress whenever `keys` is not empty.
        """
        self._passed: OrderedDict[bytes, _Unsynced] = OrderedDict()
        """The keys of acknowledged writes that no longer wait for the local disk, but may still be missing locally.

        A write is missing if the local replica rejected it. It then arrives later as a hint.
        """
        self._passed_until_s = 0.0

    def add(self, key: bytes, version: Version, holders: int) -> None:
        """Record an acknowledged write of `version` to `key` that may not be on the local disk yet.

        `holders` is the bitmask of the replicas that have the write on disk.
        """
        keys = self.keys
        earlier = keys.get(key)
        if earlier is not None and earlier.version > version:  # acknowledgements can arrive out of order
            return
        is_first = not keys
        keys[key] = _Unsynced(version, holders, self._barriers + 1)
        keys.move_to_end(key)
        if len(keys) > KEYS_MAX:
            keys.popitem(last=False)
        if is_first:  # otherwise a barrier is running, and its end begins the next
            self._begin_barrier()

    def add_merged(self, key: bytes, holder: int, body: bytes) -> None:
        """Record the result of a CRDT operation that this replica has forwarded to the replica `holder` (R88)."""
        mark("merge-forwarded")
        self.add(key, body_version(body), 1 << holder)

    def _begin_barrier(self) -> None:
        self._barriers += 1
        self._registers.when_written(partial(self._on_barrier, self._barriers))

    def _on_barrier(self, number: int) -> None:
        keys = self.keys
        passed = self._passed
        while keys and next(iter(keys.values())).barrier <= number:
            key, unsynced = keys.popitem(last=False)
            passed[key] = unsynced
            passed.move_to_end(key)
            if len(passed) > KEYS_MAX:
                passed.popitem(last=False)
        self._passed_until_s = self._clock.monotonic_s() + _HINTS_S
        if keys:
            self._begin_barrier()

    def lacks(self, key: bytes) -> bool:
        """Return whether the local copy of `key` may lack a write that this node has acknowledged."""
        if not self.keys and not self._passed:
            return False
        if key in self.keys:
            return True
        passed = self._passed
        if passed and self._clock.monotonic_s() > self._passed_until_s:
            passed.clear()
        if key not in passed:
            return False
        if body_version(exposed_body(self._registers.get(key).durable)) < passed[key].version:
            mark("acknowledged-write-missing-locally")
            return True
        del passed[key]
        return False

    def read(self, request: Request, key: bytes, get: m.Get, read_locally: Callable[[], None]) -> None:
        """Serve a read of a key whose latest write may not be on the local disk yet.

        `get` is forwarded to a replica that has the write. If the local disk catches up instead, the callback
        `read_locally` serves the read.
        """
        rpc = self._rpcs.begin(request)
        rpc.run(self._read(rpc, request, key, get, read_locally))

    def _read(self, rpc: Rpc, request: Request, key: bytes, get: m.Get, read_locally: Callable[[], None]) -> Steps:
        deadline_s = request.started_s + get.timeout_ms / 1000
        tried = 0
        while self.lacks(key):
            is_pending = key in self.keys
            unsynced = self.keys[key] if is_pending else self._passed[key]
            now_s = self._clock.monotonic_s()
            if now_s >= deadline_s:
                mark("unsynced-read-expires")
                request.fail(codes.DEADLINE_EXCEEDED)
                return
            # Two nodes with slow disks could otherwise pass the read back and forth.
            untried = 0 if request.is_forwarded else unsynced.holders & self._peers.up & ~tried
            if not untried and not is_pending:
                # The disk has rejected the write, so waiting for the disk would not bring it.
                mark("unsynced-read-falls-back")
                del self._passed[key]
                break
            if not untried:
                mark("unsynced-read-waits-for-disk")
                tried = 0
                yield from sleep(_POLL_S)
                continue
            unsuspected = untried & ~self._peers.health_table.suspected
            target = (unsuspected or untried).bit_length() - 1  # all of them have the write, so any will do
            tried |= 1 << target
            until_s = min(deadline_s, now_s + _REPLY_S + 2 * self._peers.round_trip_s(target))
            rpc.send((target,), until_s, m.forward, get)
            _, reply = yield NEXT_REPLY
            if not isinstance(reply, m.ForwardReply):
                continue
            # Once the disk has caught up, the local copy is a better answer than another replica's failure.
            is_final_failure = is_pending and isinstance(reply.answer, m.Failed)
            if isinstance(reply.answer, m.ItemReply) or is_final_failure:
                mark("unsynced-read-relayed")
                request.traffic = None  # the other replica has counted the request (R134)
                reply.answer.number = request.number
                request.reply(reply.answer)
                return
        read_locally()
