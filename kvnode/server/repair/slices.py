"""Holds back an incoming batch of repairs until the replica has room for it, and splits one that is too large.

The node passes the batches of hinted handoff, anti-entropy and streaming through `RepairGate` to their handlers.

A batch waits while the rest of the write-ahead log is kept for clients (R94), and while transfers rest (R144). Each
sender awaits its reply, which bounds the waiting batches.

A batch is applied in slices if it names more large rows than the replica may load at once (R192). The sender limits the
size of its batch, but a thousand small tombstones can replace a thousand large values. Each slice is handled like a
message of its own, so it passes the same checks. The sender gets one reply, after the last slice. If a slice is
rejected, the sender repeats the whole batch, which is safe because repairs are idempotent.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from msgspec.structs import replace

from kvclient.wire import codes
from kvnode.core.marks import mark
from kvnode.server import messages as m
from kvnode.server.cluster.peers import Link
from kvnode.server.cluster.repair_budget import RepairBudget
from kvnode.server.cluster.rpc import RpcTable
from kvnode.server.cluster.validation import check_records
from kvnode.server.repair.anti_entropy import codec
from kvnode.server.replica.register_cache import Registers
from kvnode.server.storage.group_commit import GroupCommitter

_POLL_S: Final = 0.005
WAIT_S_MAX: Final = 5.0
"""The longest wait of a batch for its turn, so that clients' writes cannot stop a transfer."""

Batch = m.Hints | m.Records
Reply = m.HintsReply | m.RecordsReply
Handler = Callable[[Any, Any], None]
IsFilling = Callable[[bytes], bool]


class RepairGate:
    """Decides when a batch of repairs is applied, and whether as a whole."""

    def __init__(
        self, rpcs: RpcTable, registers: Registers, groups: GroupCommitter, budget: RepairBudget, is_filling: IsFilling
    ) -> None:
        """`is_filling` tells whether a row key is in a partition of which this node is receiving its first copy."""
        self.rpcs = rpcs
        self.registers = registers
        self._groups = groups
        self._budget = budget
        self._is_filling = is_filling

    def wrap(self, handlers: dict[type[m.Message], Handler]) -> dict[type[m.Message], Handler]:
        """Return replacements for those of `handlers` that apply batches of repairs."""
        return {kind: partial(self._handle, handlers[kind]) for kind in (m.Hints, m.Records)}

    def wait_s(self, batch: Batch) -> float:
        """Return how long `batch` should wait before it asks again, or 0 if it may be applied now."""
        if not self._groups.has_spare_room:
            return _POLL_S
        # A batch of hints is small, and the rests of a stream could starve it (R184).
        return self._budget.rest_s() if isinstance(batch, m.Records) else 0.0

    def loadable(self, batch: Batch, keys: list[bytes]) -> int:
        """Return how many of the first `keys` of `batch` the replica may work on at once."""
        # A new replica lacks the rows, so looking for them would only slow down the transfer.
        is_streamed = isinstance(batch, m.Records) and bool(keys) and all(map(self._is_filling, (keys[0], keys[-1])))
        return len(keys) if is_streamed else self.registers.preload(keys)

    def _handle(self, handler: Handler, link: Link, batch: Batch) -> None:
        keys = _keys(batch)
        is_read_repair = not batch.number
        if is_read_repair or batch.epoch != self.rpcs.peers.view.epoch:  # the handler rejects another epoch
            handler(link, batch)
        elif self.wait_s(batch):
            mark("repairs-wait-for-their-turn")
            _Slices(self, handler, link, batch).resume()
        elif self.loadable(batch, keys) == len(keys):
            handler(link, batch)
        else:
            _Slices(self, handler, link, batch).apply_next()


def _keys(batch: Batch) -> list[bytes]:
    return batch.fields[:: m.RECORD_FIELDS]


def _validate(batch: Batch, registers: Registers) -> None:
    """Raise MessageError for a malformed batch now, while that still closes the sender's link."""
    check_records(batch.fields)
    if not all(map(registers.is_row_key, _keys(batch))):
        raise m.MessageError("invalid row key in a batch of repairs")


class _Slices:
    """One batch that is being applied. It is also the link on which the handler replies to each slice."""

    def __init__(self, gate: RepairGate, handler: Handler, link: Link, batch: Batch) -> None:
        _validate(batch, gate.registers)
        self.index = link.index
        self.requests = 0
        self._gate = gate
        self._handler = handler
        self._rpcs = gate.rpcs
        self._registers = registers = gate.registers
        self._waits_until_s = gate.rpcs.event_clock.now_s() + WAIT_S_MAX
        self._link = link
        self._batch = batch
        self._keys = _keys(batch)
        self._settled = codec.unpack_numbers(batch.settled, len(self._keys)) if isinstance(batch, m.Records) else []
        self._removals = registers.removals.count
        self._start = self._end = 0
        """The bounds of the current slice, as indexes of `_keys`."""
        self._changed = 0
        self._outcomes = b""

    @property
    def is_open(self) -> bool:
        return self._link.is_open

    def apply_next(self) -> None:
        """Pass the handler as many of the remaining records as the replica may load at once."""
        batch = self._batch
        start = self._end
        self._start = start
        self._end = start + self._gate.loadable(batch, self._keys[start:])
        fields = batch.fields[m.RECORD_FIELDS * start : m.RECORD_FIELDS * self._end]
        if isinstance(batch, m.Records):
            settled = [at - start for at in self._settled if start <= at < self._end]
            self._handler(self, replace(batch, fields=fields, settled=codec.pack_numbers(settled)))
        else:
            self._handler(self, replace(batch, fields=fields))

    def send(self, message: m.Message) -> bool:
        """Take the handler's reply to a slice. Go on with the next slice, or reply to the sender after the last."""
        if not isinstance(message, Reply):
            return self._link.send(message)
        total = self._add(message)
        if self._end == len(self._keys):
            return self._link.send(total)
        self._rpcs.pause(self.resume, 0.0)
        return True

    def send_short(self, message: m.Message) -> bool:
        return self._link.send_short(message)

    def _add(self, reply: Reply) -> Reply:
        """Add the reply to one slice, and return the reply to all slices so far."""
        if isinstance(reply, m.HintsReply):
            self._outcomes += reply.outcomes
            return replace(reply, outcomes=self._outcomes)
        self._changed += reply.changed
        return replace(reply, changed=self._changed)

    def resume(self) -> None:
        """Apply the next slice, once the replica has room for it."""
        registers = self._registers
        if self._rpcs.is_stopped or not self.is_open:
            return
        if (wait_s := self._gate.wait_s(self._batch)) and self._rpcs.event_clock.now_s() < self._waits_until_s:
            self._rpcs.pause(self.resume, wait_s)
        elif registers.loads.is_full:
            registers.loads.when_free(self.resume)
        elif all(registers.removals.has_spared(key, self._removals) for key in self._keys[self._end :]):
            self.apply_next()
        else:  # the record could revive the key (R37)
            self._link.send(m.Refused(self._batch.number, codes.BUSY, "a key of the batch was purged meanwhile"))
