"""Applies a batch of repairs in slices if it names more large rows than the replica may load at once (R192).

The sender limits the size of its batch, but a thousand small tombstones can replace a thousand large values. Each slice
is handled like a message of its own, so it passes the same checks. The sender gets one reply, after the last slice. If
a slice is rejected, the sender repeats the whole batch, which is safe because repairs are idempotent.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from msgspec.structs import replace

from kvclient.wire import codes
from kvnode.server import messages as m
from kvnode.server.cluster.peers import Link
from kvnode.server.cluster.rpc import RpcTable
from kvnode.server.cluster.validation import check_records
from kvnode.server.repair.anti_entropy import codec
from kvnode.server.replica.register_cache import Registers

Batch = m.Hints | m.Records
Reply = m.HintsReply | m.RecordsReply
Handler = Callable[[Any, Any], None]
IsFilling = Callable[[bytes], bool]


def sliced(
    handlers: dict[type[m.Message], Handler], rpcs: RpcTable, registers: Registers, is_filling: IsFilling
) -> dict[type[m.Message], Handler]:
    """Return replacements for those of `handlers` that apply batches of repairs.

    `is_filling` tells whether a row key is in a partition of which this node is still receiving its first copy.
    """
    kinds = (m.Hints, m.Records)
    return {kind: partial(_handle, handlers[kind], rpcs, registers, is_filling) for kind in kinds}


def _handle(
    handler: Handler, rpcs: RpcTable, registers: Registers, is_filling: IsFilling, link: Link, batch: Batch
) -> None:
    view = rpcs.peers.view
    keys = _keys(batch)
    # A new replica lacks the rows, so looking for them would only slow down the transfer.
    is_streamed = isinstance(batch, m.Records) and bool(keys) and is_filling(keys[0]) and is_filling(keys[-1])
    if is_streamed or not batch.number or batch.epoch != view.epoch or registers.preload(keys) == len(keys):
        handler(link, batch)
    else:
        _validate(batch, registers)
        _Slices(handler, rpcs, registers, link, batch).apply_next()


def _keys(batch: Batch) -> list[bytes]:
    return batch.fields[:: m.RECORD_FIELDS]


def _validate(batch: Batch, registers: Registers) -> None:
    """Raise MessageError for a malformed batch now, while that still closes the sender's link."""
    check_records(batch.fields)
    if not all(map(registers.is_row_key, _keys(batch))):
        raise m.MessageError("invalid row key in a batch of repairs")


class _Slices:
    """One batch that is being applied. It is also the link on which the handler replies to each slice."""

    def __init__(self, handler: Handler, rpcs: RpcTable, registers: Registers, link: Link, batch: Batch) -> None:
        self.index = link.index
        self.requests = 0
        self._handler = handler
        self._rpcs = rpcs
        self._registers = registers
        self._link = link
        self._batch = batch
        self._keys = _keys(batch)
        self._settled = codec.unpack_numbers(batch.settled, len(self._keys)) if isinstance(batch, m.Records) else []
        self._removals = registers.removals.count
        self._start = self._end = self._changed = 0
        self._outcomes = b""

    @property
    def is_open(self) -> bool:
        return self._link.is_open

    def apply_next(self) -> None:
        batch = self._batch
        start = self._end
        self._start, self._end = start, start + self._registers.preload(self._keys[start:])
        fields = batch.fields[m.RECORD_FIELDS * start : m.RECORD_FIELDS * self._end]
        if isinstance(batch, m.Records):
            settled = [at - start for at in self._settled if start <= at < self._end]
            self._handler(self, replace(batch, fields=fields, settled=codec.pack_numbers(settled)))
        else:
            self._handler(self, replace(batch, fields=fields))

    def send(self, message: m.Message) -> bool:
        if not isinstance(message, Reply):
            return self._link.send(message)
        total = self._add(message)
        if self._end == len(self._keys):
            return self._link.send(total)
        self._rpcs.pause(self._resume, 0.0)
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

    def _resume(self) -> None:
        registers = self._registers
        if self._rpcs.is_stopped or not self.is_open:
            return
        if registers.loads.is_full:
            registers.loads.when_free(self._resume)
        elif all(registers.removals.has_spared(key, self._removals) for key in self._keys[self._end :]):
            self.apply_next()
        else:  # the record could revive the key (R37)
            self._link.send(m.Refused(self._batch.number, codes.BUSY, "a key of the batch was purged meanwhile"))
