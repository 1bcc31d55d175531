"""Conversations: who asks other nodes does it in one function that reads from top to bottom.

Decides: that each node that is asked gives exactly one answer, and who hears it.  Leaves to others: what is said.

A conversation is a generator that is given its `Conversation`, with which it asks:

    talk.ask(owners, until_s, m.Read, key, m.READ_STATE)     # sends, and goes on
    for _ in owners:
        index, answer = yield                                # waits
    yield 0.2                                                # pauses, in seconds

An answer is the node's message or, in its place, a `Silence`.  What comes while the generator is at something else is
kept for it.  To ask again ends what was asked before: a later answer to that reaches nobody.  Whoever else it waits for
calls `talk.tell`.

A conversation belongs to the epoch in which it began: who goes on after a change finds that nobody answers him until he
has looked up again where his key lives, with `place` (R40).

It is no task, no future and no timer: one sweep serves all deadlines, and a stopped node never resumes it.  What it
raises is its owner's defect (`defects`), and the node's if nobody owns it.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Generator, Iterable
from enum import Enum
from functools import partial
from typing import Any, Final, TypeVarTuple

from kvclient.wire import messages as m
from kvnode.cluster.error_boundary import ErrorBoundary, ErrorOwner
from kvnode.cluster.peers import Link, Peers
from kvnode.cluster.validation import CHECKS
from kvnode.cluster.view import Placement
from kvnode.runtime import Runtime

Fields = TypeVarTuple("Fields")


class NoReply(Enum):
    """What this side answers in the place of a node that does not."""

    UNSENT = "it could not be asked: nothing was sent"
    LOST = "it was asked, and its link was lost before it answered"
    EXPIRED = "it was asked, and has not answered in time"


UNSENT: Final = NoReply.UNSENT
LOST: Final = NoReply.LOST
EXPIRED: Final = NoReply.EXPIRED

MOVED_S: Final = 0.01
"""How long who met a later ring than this node has waits before he looks up again where his key lives."""


Steps = Generator[Any, Any, None]
"""Of a conversation: it yields None, or seconds, and is sent (node, m.Message | Silence)."""


class Rpc:
    """One conversation; its generator is given to `run`."""

    __slots__ = (
        "_answers",
        "_is_waiting",
        "_rpcs",
        "_steps",
        "epoch",
        "number",
        "owner",
        "pending",
        "protocol_error",
        "until_s",
    )  # fmt: skip

    def __init__(self, rpcs: RpcTable, owner: ErrorOwner | None) -> None:
        self._rpcs = rpcs
        self._steps: Steps | None = None
        self._is_waiting = False
        self._answers: list[Any] = []
        self.owner = owner
        self.epoch = rpcs.peers.view.epoch
        """What its messages carry."""
        self.number = 0
        self.pending = 0
        """Nodes whose answers are missing, as bits."""
        self.until_s = 0.0
        """When these count as EXPIRED; monotonic time."""
        self.protocol_error: m.MessageError | None = None
        """Set it while an answer is worked on to end the link that it came over, and not the conversation."""

    # -- for the generator

    def place(self, key: bytes) -> Placement:
        """Return where a row key lives now, and go on in that epoch."""
        placement = self._rpcs.peers.view.of_key(key)
        self.epoch = placement.epoch
        return placement

    def send(
        self, nodes: tuple[int, ...], until_s: float, kind: Callable[[int, int, *Fields], m.Message], *fields: *Fields
    ) -> int:
        """Send a message to some nodes, this one last, and return those that were reached as bits.

        `kind` makes it of a number, the epoch, and `fields`.
        """
        self.renew(until_s)
        peers = self._rpcs.peers
        members = 0
        for index in nodes:
            members |= 1 << index
        self.pending = members
        reached = peers.send(nodes, kind(self.number, self.epoch, *fields))
        if reached != members:
            for index in nodes:
                if not reached >> index & 1:
                    self.on_silence(index, UNSENT)
        return reached

    def send_some(
        self,
        nodes: Iterable[int],
        count: int,
        kind: Callable[[int, int, *Fields], m.Message],
        *fields: *Fields,
    ) -> int:
        """Ask up to `count` other nodes more, in this order, and go on waiting for those that were asked before; return
        those that were reached as bits."""
        peers = self._rpcs.peers
        message, reached = kind(self.number, self.epoch, *fields), 0
        for index in nodes:
            if not count:
                break
            link = peers.nodes[index].link
            if link is not None and link.send(message):
                reached |= 1 << index
                count -= 1
        self.pending |= reached
        return reached

    def renew(self, until_s: float) -> None:
        """Hear no more of what was asked before; `ask_some` asks anew."""
        rpcs = self._rpcs
        if self.number:
            del rpcs.open[self.number]
            self._answers.clear()
        rpcs.last_number = self.number = rpcs.last_number + 1
        rpcs.open[self.number] = self
        self.until_s = until_s
        self.pending = 0

    def has_moved(self, answer: m.Message | NoReply) -> bool:
        """Return whether a node has not done what it was asked because the ring is another: it says so, or its link has
        ended with the ring that this conversation belongs to."""
        if isinstance(answer, m.Refused):
            return answer.code == m.STALE_EPOCH
        return (answer is LOST or answer is UNSENT) and self.epoch != self._rpcs.peers.view.epoch

    def take_replies(self) -> list[Any]:
        """Return what has come during a pause."""
        answers, self._answers = self._answers, []
        return answers

    # -- for who begins it, and who tells it something

    def run(self, steps: Steps) -> None:
        """Begin."""
        self._steps = steps
        self._go_on(None)

    def notify(self, answer: Any) -> None:
        """Send the generator something that it waits for."""
        if self._is_waiting:
            self._go_on(answer)
        else:
            self._answers.append(answer)

    def end(self) -> None:
        """Ask nobody any more, and hear nobody."""
        self._steps = self.owner = None  # so that nothing is left in a circle, for the garbage collector
        self._is_waiting = False
        self.pending = 0
        if self.number:
            del self._rpcs.open[self.number]
            self.number = 0

    def _go_on(self, answer: Any) -> None:
        """Let the generator do what it can, until it waits for something that is not there."""
        steps = self._steps
        if steps is None or self._rpcs.is_stopped:
            return
        self._is_waiting = False
        try:
            step = steps.send(answer)
            while step is None and self._answers:
                step = steps.send(self._answers.pop(0))
            if step is None:
                self._is_waiting = True
            else:
                self._rpcs.pause(partial(self._go_on, None), step)
        except StopIteration:
            self.end()
        except Exception as defect:
            owner = self.owner
            self.end()
            self._rpcs.errors.take(defect, owner)
        if self.protocol_error is not None:
            complaint, self.protocol_error = self.protocol_error, None
            raise complaint

    # -- for the links

    def on_reply(self, index: int, reply: m.Message) -> None:
        """Take the answer of a node that was asked."""
        bit = 1 << index
        if self.pending & bit:
            self.pending ^= bit
            if self._is_waiting:
                self._go_on((index, reply))
            else:
                self._answers.append((index, reply))

    def expire(self) -> None:
        """Time is up for all that have not answered, or for what is waited for otherwise."""
        asked, number = self.pending, self.number
        self.until_s = math.inf
        if not asked and self._is_waiting:
            self.notify((-1, EXPIRED))
        while asked and self.number == number:
            index = (asked & -asked).bit_length() - 1
            asked &= asked - 1
            self.on_silence(index, EXPIRED)

    def on_silence(self, index: int, silence: NoReply) -> None:
        """A node that was asked will not answer."""
        bit = 1 << index
        if self.pending & bit:
            self.pending ^= bit
            self.notify((index, silence))


class RpcTable:
    """The conversations of one node."""

    def __init__(self, peers: Peers, runtime: Runtime) -> None:
        self.peers = peers
        self.errors = ErrorBoundary()
        self.open: dict[int, Rpc] = {}
        """By the number that each request carries, and its reply."""
        self.is_stopped = False
        self._timers = runtime.timers
        self.last_number = 0

    def begin(self, owner: ErrorOwner | None = None) -> Rpc:
        """Return a new conversation, to be `run`.  `owner` answers for what it raises."""
        return Rpc(self, owner)

    def pause(self, go_on: Callable[[], None], delay_s: float) -> None:
        """Call `go_on` after a pause, which may be as short as this turn of the loop."""
        if delay_s > 0.0:
            self._timers.call_later(delay_s, go_on)
        else:
            self._timers.call_soon(go_on)

    def on_reply(self, link: Link, reply: Any) -> None:
        """Hand a reply to the conversation that asked."""
        conversation = self.open.get(reply.number)
        if conversation is not None:
            check = CHECKS.get(type(reply))
            if check is not None:
                check(reply)
            conversation.on_reply(link.index, reply)

    def on_lost(self, index: int, last_number: float = math.inf) -> None:
        """Tell every conversation that a link to a node has ended; or only those that have asked up to a number."""
        for conversation in list(self.open.values()):
            if conversation.number <= last_number:
                conversation.on_silence(index, LOST)

    def tick(self, now_s: float) -> None:
        """End the waiting of those that have waited long enough."""
        for conversation in [late for late in self.open.values() if late.until_s < now_s]:
            conversation.expire()

    def stop(self) -> None:
        """Go on with nothing any more."""
        self.is_stopped = True
