"""What to do when the first attempt did not succeed (R21-R25): where to go next, when to stop, what to call the end.

Decides, beyond the protocol page:
- **Where next**: the reachable owner of the partition that refused least often, the better placed first; without a
  reachable owner any node that serves; without one, wait for a connection until the deadline.  The first visit to a
  node is immediate, a second one waits a jittered moment (50 to 100 ms).
- **Giving up early**: once every reachable owner has refused `REFUSALS_MAX` times, the last reason is raised, long
  before the deadline: a cluster that says "too few replicas" from all sides is believed.
- **Overloaded** is repeated at the same node, which is the best place for the key, `OVERLOADS_MAX` times with pauses
  that grow fast, and then raised.  So a burst ends well.  Where most requests were refused lately it is raised at once,
  for asking again would make it worse; and at this side's own bounds.
- **An operation that may have been applied** is asked for with the same id until it is settled or the deadline is
  there, whatever the nodes refuse meanwhile; then it is OutcomeUnknown, never a failure.  A node that says that nobody
  can tell any more (settled, unknown) is asked no further.
- **A request that ends nodes** must not be led from one to the next: once `DEATHS_MAX` connections have died under it,
  none of which said goodbye, it is given up.

There is one attempt at a time: when the next is sent, the link of the one before is gone, suspected, or has answered,
and what it may still answer is dropped.  So every answer taken here is the latest attempt's (R23).
"""

from __future__ import annotations

import asyncio
import logging
from copy import copy
from dataclasses import KW_ONLY, dataclass, field
from typing import TypeVar

from kvclient import runtime
from kvclient.errors import (
    BY_CODE,
    ClockSkew,
    DeadlineExceeded,
    InternalError,
    InvalidRequest,
    KvError,
    NotConnected,
    OutcomeUnknown,
    Overloaded,
)
from kvclient.net.connection import EXPIRED, LOST, UNSENT, NodeConnection, Reply
from kvclient.net.pool import ConnectionPool
from kvclient.operation_ids import Series
from kvclient.wire.messages import Failed, Get, GetTimestamp, ItemReply, Merge, Message, Mutate, Write

REFUSALS_MAX = 2
OVERLOADS_MAX = 5
DEATHS_MAX = 2
PAUSE_S = 0.1
OVERLOAD_PAUSE_S = 0.01
OVERLOAD_PAUSE_S_MAX = 1.0

Kind = TypeVar("Kind", bound=Message)
AnyRequest = TypeVar("AnyRequest", Get, Mutate | Write | Merge)


def error_of(link: NodeConnection | None, answer: Reply) -> KvError:
    """Return what an answer that is no success says."""
    if isinstance(answer, Failed):
        error = BY_CODE.get(answer.code, KvError)(answer.text)
        error.outcome = answer.outcome
        return error
    if link is None:
        return NotConnected("no node of the cluster is connected: are the nodes up?")
    if answer is EXPIRED:
        return DeadlineExceeded(f"{link.name} did not answer in time")
    when = "before the request left" if answer is UNSENT else "while the request waited for its answer"
    return NotConnected(f"the connection to {link.name} was lost {when}")


_log = logging.getLogger(__name__)


class Failover:
    """The way of one request through the nodes."""

    def __init__(self, cluster: ConnectionPool, name: bytes, deadline_s: float) -> None:
        self._cluster = cluster
        self._name = name
        self._deadline_s = deadline_s
        self._refusals: dict[str, int] = {}
        self._overloads = 0
        self._deaths: list[str] = []
        """Nodes whose connection died while the request waited there."""
        self._again: NodeConnection | None = None
        self._last: KvError | None = None
        self.is_stubborn = False
        """True: go on until the deadline, whatever is refused."""

    def note(self, link: NodeConnection | None, answer: Reply) -> KvError:
        """Remember a refusal and return it as an error."""
        self._last = error = error_of(link, answer)
        if _log.isEnabledFor(logging.DEBUG):
            _log.debug("a request for %r did not succeed: %r", self._name.replace(b"\0", b"/").decode(), str(error))
        self._again = None
        if link is not None:
            if isinstance(error, Overloaded):
                self._overloads += 1
                link.overloads += 1
                self._again = link
            else:
                self._refusals[link.name] = self._refusals.get(link.name, 0) + 1
            if answer is LOST and link.has_died:
                self._deaths.append(link.name)
            if isinstance(answer, Failed) and isinstance(error, NotConnected):
                link.note_serving(False)
            if isinstance(answer, Failed) and isinstance(error, DeadlineExceeded | ClockSkew):
                link.ask_time()  # for us there is time left: its clock, which deadlines are said in, may have been set
        return error

    async def next(self) -> NodeConnection:
        """Return where to go now.  Raises the reason why there is nowhere to go, or no time."""
        cluster = self._cluster
        if len(self._deaths) >= DEATHS_MAX:
            raise InternalError(
                f"the connections to {' and '.join(self._deaths)} died while this request waited there, so it is not "
                "carried to another node: it may be what ends them; see their logs"
            )
        paused = False
        while True:
            left_s = self._deadline_s - cluster.loop.time()
            if cluster.is_closed:
                raise NotConnected("the client is closed: connect again")
            if left_s <= 0:
                raise self._late()
            if (again := self._overloaded()) is not None:
                pause_s = min(OVERLOAD_PAUSE_S_MAX, OVERLOAD_PAUSE_S * 4 ** min(self._overloads, OVERLOADS_MAX))
                pause_s *= 0.5 + runtime.fraction()
                if 2 * pause_s > left_s and not self.is_stubborn and self._last is not None:
                    raise self._last  # asked so late, an answer may not come in time: that would be an unknown outcome
                await asyncio.sleep(min(left_s, pause_s))
                self._again = None
                if again.is_usable:
                    return again
                continue
            link, refusals = self._best()
            if link is None:
                await cluster.wait_for_change(left_s)
            elif refusals == 0 or paused:
                return link
            elif refusals >= REFUSALS_MAX and not self.is_stubborn and self._last is not None:
                raise self._last
            else:
                await asyncio.sleep(min(left_s, PAUSE_S * (0.5 + runtime.fraction() / 2)))
                paused = True

    def _overloaded(self) -> NodeConnection | None:
        again = self._again
        if again is None or self.is_stubborn or self._last is None:
            return again
        if self._overloads > OVERLOADS_MAX or again.is_swamped:
            raise self._last
        return self._again

    def _best(self) -> tuple[NodeConnection | None, int]:
        router = self._cluster.router
        links = router.owners(router.table.partition(self._name)) or router.others()
        if not links:
            return None, 0
        link = min(links, key=lambda link: self._refusals.get(link.name, 0))
        return link, self._refusals.get(link.name, 0)

    def _late(self) -> KvError:
        if self._last is None:
            return error_of(None, UNSENT)
        if isinstance(self._last, NotConnected | DeadlineExceeded):
            return self._last
        error = DeadlineExceeded(f"the time was up; the last refusal was: {self._last}")
        error.__cause__ = self._last
        return error


async def get(cluster: ConnectionPool, message: Get, deadline_s: float) -> ItemReply:
    """Read a key from the best node for it, or from others."""
    link = cluster.router.pick(message.name)
    answer = UNSENT if link is None else await link.send_request(message, deadline_s)
    return answer if isinstance(answer, ItemReply) else await read(cluster, message, deadline_s, link, answer)


async def read(
    cluster: ConnectionPool, message: Get, deadline_s: float, link: NodeConnection | None, answer: Reply
) -> ItemReply:
    """Repeat a read, on other nodes if need be, until one answers with an item."""
    tour = Failover(cluster, message.name, deadline_s)
    while not isinstance(answer, ItemReply):
        error = tour.note(link, answer)
        if isinstance(error, InvalidRequest):
            raise error
        link = await tour.next()
        message = again(message, cluster, deadline_s)
        answer = await link.send_request(message, deadline_s)
    return answer


def again(message: AnyRequest, cluster: ConnectionPool, deadline_s: float) -> AnyRequest:
    """Return a copy of a request to be sent once more: the first may still wait to be written."""
    message = copy(message)
    if not isinstance(message, Mutate):
        message.timeout_ms = max(1, int((deadline_s - cluster.loop.time()) * 1000))
    return message


def can_stamp(cluster: ConnectionPool, name: bytes, w: int) -> bool:
    """Return whether an eventual write may be stamped before it is sent: only owners stamp.

    With w="any" (0) and none of them in reach it is sent as it is, and once.
    """
    return w > 0 or cluster.router.has_owner(name)


def send(
    link: NodeConnection, message: Mutate | Write | Merge, deadline_s: float, *, may_repeat: bool
) -> asyncio.Future[Reply]:
    """Send a request with an effect.

    A WRITE that may be repeated asks for its stamp on the way: as long as none stands in it, it had no effect, whatever
    became of the link (R25).
    """
    size = len(message.content)
    if may_repeat and isinstance(message, Write) and not message.stamp:
        stamp = GetTimestamp(0, message.name, message.timeout_ms, message.token)
        return link.send_request(stamp, deadline_s, size, write=message)
    return link.send_request(message, deadline_s, size, patient=not may_repeat)


@dataclass
class WriteRetryLoop:
    """The further attempts of one request with an effect, until its outcome is definite or the time is up."""

    cluster: ConnectionPool
    message: Mutate | Write | Merge
    """The latest attempt."""
    deadline_s: float
    _: KW_ONLY
    may_repeat: bool
    """The request has an id, or a stamp as soon as it has an effect."""
    operation_id: str = ""
    series: Series | None = None
    is_named: bool = False
    """Earlier calls may have sent it as well."""
    maybe: bool = field(default=False, init=False)
    """An attempt may have been applied."""

    async def run(self, link: NodeConnection | None, answer: Reply, *wanted: type[Kind]) -> Kind:
        """Return an answer of a wanted kind.  Raises OutcomeUnknown, or what says that nothing was applied."""
        tour = Failover(self.cluster, self.message.name, self.deadline_s)
        while not isinstance(answer, wanted):
            error = tour.note(link, answer)
            self._judge(answer, error)
            tour.is_stubborn = self.maybe
            try:
                if isinstance(answer, Failed) and self.maybe:
                    await asyncio.sleep(PAUSE_S / 5 * runtime.fraction())
                link = await tour.next()
                message = self._next_attempt()
                answer = await send(link, message, self.deadline_s, may_repeat=self.may_repeat)
            except KvError as error:
                if self.maybe or self.is_named:
                    raise self.unknown(error) from error
                raise
        return answer

    def _judge(self, answer: Reply, error: KvError) -> None:
        """Raise what ends the matter; otherwise remember whether this attempt may have been applied."""
        is_failed = isinstance(answer, Failed)
        is_unknown = not self._is_unstamped() and (
            error.outcome != "not applied" if is_failed else answer is not UNSENT
        )
        is_invalid = isinstance(error, InvalidRequest)
        # A node judges the form by its own limits: that does not speak for what another has applied.
        is_final = isinstance(answer, Failed) and answer.is_final and not (is_invalid and (self.maybe or self.is_named))
        if is_final:  # it holds for every attempt
            if is_unknown:
                raise self._unknown_for_ever(error) from error
            raise error
        self.maybe = self.maybe or is_unknown
        if self.maybe and not self.may_repeat:
            raise self.unknown(error) from error
        if is_invalid and not self.maybe:
            if self.is_named:
                raise self.unknown(error) from error
            raise error

    def _next_attempt(self) -> Mutate | Write | Merge:
        self.message = message = again(self.message, self.cluster, self.deadline_s)
        if isinstance(message, Mutate):
            message.attempt += 1
            if self.series is not None:
                message.first_incomplete = self.series.first_incomplete(message.name)
        elif self._is_unstamped():
            self.may_repeat = can_stamp(self.cluster, message.name, message.w)
        return message

    def _is_unstamped(self) -> bool:
        """Return whether the latest attempt was a request for a stamp, and no more."""
        return self.may_repeat and isinstance(self.message, Write) and not self.message.stamp

    @property
    def attempt(self) -> int:
        """The number of the latest attempt of a mutation."""
        return self.message.attempt if isinstance(self.message, Mutate) else 1

    def _unknown_for_ever(self, error: KvError) -> OutcomeUnknown:
        text = f"the write may or may not have taken effect, and no node can tell any more ({error})"
        return OutcomeUnknown(f"{text}: read the key to see what stands there", self.operation_id, retryable=False)

    def unknown(self, error: KvError) -> OutcomeUnknown:
        """Return what is to be raised when `error` ends a request that may have been applied."""
        mend = "ask again with its operation id" if self.operation_id else "read the key to see what stands there"
        is_once = isinstance(self.message, Merge)  # repeated it would count twice
        text = f"the write may or may not take effect ({error}): {mend}"
        return OutcomeUnknown(text, self.operation_id, retryable=not is_once)
