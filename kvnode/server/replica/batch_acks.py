"""The replica's side of request batching: one reply for the items of a batch that had the usual outcome (R97).

`kvnode.server.cluster.batching` describes the exchange.
"""

from __future__ import annotations

from typing import Final

from kvnode.core.model.record import KeyState
from kvnode.core.paxos.register import Register
from kvnode.server import messages as m
from kvnode.server.cluster.batching import item_number
from kvnode.server.cluster.peers import Link

_BATCH_REPLY: Final = m.BatchReply
_NUMBER_MIN: Final = -(1 << 62)


class BatchAcks:
    """Collects the acknowledgements of one batch, and sends them once all rows that they depend on are durable (R6).

    The handler calls `next_item` before each item, and `close` after the last. An item that it does not acknowledge
    needs an ordinary reply.
    """

    __slots__ = ("_acks", "_durable", "_is_closed", "_link", "_number", "_registers", "_states")

    def __init__(self, link: Link, number: int) -> None:
        """Begin the reply to the batch `number`. Raises MessageError if that is not the number of a batch."""
        if not _NUMBER_MIN < number < 0:
            raise m.MessageError(f"a batch needs a negative request number above {_NUMBER_MIN}, got {number}")
        self._link = link
        self._number = number
        self._acks: list[bytes | None] = []
        self._registers: list[Register] = []
        self._states: list[KeyState] = []
        self._durable = 0
        self._is_closed = False

    def next_item(self) -> int:
        """Begin the next item, and return the request number for an ordinary reply to it."""
        self._acks.append(None)
        return item_number(self._number, len(self._acks) - 1)

    def ack(self, ack: bytes) -> None:
        """Acknowledge the current item."""
        self._acks[-1] = ack

    def await_row(self, register: Register) -> None:
        """Delay the reply until the row with the register's latest state is durable.

        The caller must write that row with this object as its callback.
        """
        self._registers.append(register)
        self._states.append(register.latest)

    def close(self) -> None:
        """End the batch, and reply now if no row is pending."""
        self._is_closed = True
        self._reply_if_durable()

    def __call__(self) -> None:
        """Handle the completion of the next row. Rows complete in the order in which they were written."""
        self._registers[self._durable].on_durable(self._states[self._durable])
        self._durable += 1
        self._reply_if_durable()

    def _reply_if_durable(self) -> None:
        if self._is_closed and self._durable == len(self._states):
            self._link.send(_BATCH_REPLY(self._number, self._acks))
