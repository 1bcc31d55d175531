"""The replica's side of request batching: one reply acknowledges all requests of a batch that succeeded (R97).

A request that needs another answer, such as a rejection, gets a separate message. `kvnode.server.cluster.batching`
describes the exchange.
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
    """Collects the acknowledgements for a batch of requests, and sends them as one reply once their writes are durable.

    The message handler calls `next_item` before each request, and `close` after the last. If it does not acknowledge a
    request here, it must send a separate reply. No state is acknowledged before it is durable (R6).
    """

    __slots__ = ("_acks", "_durable", "_is_closed", "_link", "_number", "_registers", "_states")

    def __init__(self, link: Link, number: int) -> None:
        """Create an empty reply to the batch with the request number `number`.

        Raises MessageError if `number` is outside the range of negative numbers that batches use.
        """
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
        """Start handling the batch's next request, and return its request number.

        The caller needs the number only if it sends a separate reply to that request.
        """
        self._acks.append(None)
        return item_number(self._number, len(self._acks) - 1)

    def ack(self, ack: bytes) -> None:
        """Put `ack` into the batch's reply, as the acknowledgement of the request that is being handled."""
        self._acks[-1] = ack

    def await_row(self, register: Register) -> None:
        """Delay the batch's reply until the latest state of `register` is on disk.

        The caller must write that state, and pass this object as the write's callback.
        """
        self._registers.append(register)
        self._states.append(register.latest)

    def close(self) -> None:
        """Mark all requests of the batch as handled, and send the reply now unless it still waits for disk writes."""
        assert not self._is_closed, "the batch would get a second reply"
        self._is_closed = True
        self._reply_if_durable()

    def __call__(self) -> None:
        """Handle the completion of one of the batch's disk writes, and send the reply after the last.

        Writes complete in the order in which they were submitted.
        """
        self._registers[self._durable].on_durable(self._states[self._durable])
        self._durable += 1
        self._reply_if_durable()

    def _reply_if_durable(self) -> None:
        if self._is_closed and self._durable == len(self._states):
            self._link.send(_BATCH_REPLY(self._number, self._acks))
