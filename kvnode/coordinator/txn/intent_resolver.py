"""Intent resolution: a request that is blocked by a transaction's intent ensures that the transaction ends (R54, R55).

The blocked node queries the transaction's primary. If the node that it queries is still coordinating the transaction,
it is told to wait. Any other reply determines the outcome, and the intent is then resolved.

Deadlocks are prevented by wound-wait: an older transaction does not wait for a younger one, but fences it. Waits only
go from younger to older, so there are no cycles and the oldest transaction always completes. The intents of a failed
coordinator block keys only until the failure is noticed.

This module also sends and handles the messages of two-phase commit. `core.txn.participant` implements their effect on a
key, and `strong.key_queue` holds the blocked operations.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from functools import partial
from typing import Any, Final

from kvclient.wire import messages as m
from kvclient.wire.messages import Message
from kvnode.cluster.peers import Link
from kvnode.cluster.rpc import EXPIRED, MOVED_S, Rpc, RpcTable, Steps
from kvnode.config import Limits
from kvnode.coordinator.request import answer_of, result_of
from kvnode.coordinator.strong.key_queue import FOR_EVER_MS
from kvnode.coordinator.strong.rounds import Strong
from kvnode.coordinator.validation import BadField, Edits
from kvnode.core.model.dedup import latest_intent
from kvnode.core.model.intents import Intent, TxnId
from kvnode.core.model.operation import APPLIED, FENCED, NOT_APPLIED, Operation, Result, TxnStep
from kvnode.core.txn.participant import CheckTxnStatus, Prewrite, ResolveIntent, restarts
from kvnode.replica.register_cache import Registers
from kvnode.runtime import Runtime

_LOOK_S: Final = 0.005
"""Interval at which a blocked node checks whether the intent is gone. Usually another node resolves it."""
_PATIENCE_S: Final = 0.02
"""How long a blocked node polls before it queries the primary; doubled for each restart of the transaction. The queried
node may not be the coordinator, and would otherwise repeatedly fence a transaction that takes longer than this.
"""
_DOUBLINGS_MAX: Final = 5
"""Limits that wait. Eventual operations wait for at most a second, and must see an abandoned intent
resolved by then.
"""
_SILENT_S: Final = 0.5
"""Reply timeout, after which the request is sent again: to the same replica, or to the next if that one
is suspected.
"""
_ASKED_S: Final = 2.0
"""Total time allowed for querying a transaction's status."""
_AT_ONCE_MAX: Final = 256
"""Maximum number of concurrent participant requests of one transaction."""

Errand = tuple[bytes, Callable[[Result], None], Any, tuple[Any, ...]]
"""A request to one key of a transaction: the row key, the result callback, the message type and its fields."""


class Errands:
    """A set of requests to the keys of one transaction, of which a limited number run concurrently."""

    def __init__(self, left: list[Errand]) -> None:
        self.left = left
        self.rpcs: list[Rpc] = []

    def end(self) -> None:
        """Cancel the requests that are unsent or in flight. Their callbacks are not called."""
        self.left.clear()
        for rpc in self.rpcs:
            rpc.end()


class IntentResolver:
    """Resolves the transaction intents that block keys on this node, and exchanges two-phase-commit messages."""

    def __init__(self, rpcs: RpcTable, registers: Registers, strong: Strong, runtime: Runtime, limits: Limits) -> None:
        self._rpcs = rpcs
        self._peers = rpcs.peers
        self._registers = registers
        self._strong = strong
        self._clock, self._timers = runtime.clock, runtime.timers
        self._edits = Edits(limits)
        self.at_work: dict[TxnId, int] = {}
        """The current run number of each transaction that this node is coordinating."""
        self._looked: dict[bytes, float] = {}
        """Blocked keys that are being polled, each with the monotonic time at which polling began."""
        self._asking: set[bytes] = set()
        strong.on_held = self.resolve

    # -- blocked keys

    def resolve(self, key: bytes, intent: Intent, is_older: bool) -> None:
        """Ensure that the intent on `key` gets resolved.

        If `is_older` is true, an older transaction is waiting, and the primary is queried immediately instead of after
        a grace period.
        """
        if key in self._asking:
            return
        if is_older:
            self._asking.add(key)
            self._timers.call_soon(partial(self._begin, key, intent, is_older=True))
        elif key not in self._looked:
            self._looked[key] = self._clock.monotonic_s()
            self._timers.call_later(_LOOK_S, partial(self._look, key))

    def _look(self, key: bytes) -> None:
        since_s = self._looked.get(key)
        if since_s is None:
            return
        intent = latest_intent(self._registers.get(key).latest)
        if intent is None:
            del self._looked[key]
            self._go_on(key)
        elif self._clock.monotonic_s() - since_s < _PATIENCE_S * 2 ** min(restarts(intent.run), _DOUBLINGS_MAX):
            self._timers.call_later(_LOOK_S, partial(self._look, key))
        else:
            self._begin(key, intent, is_older=False)

    def _begin(self, key: bytes, intent: Intent, *, is_older: bool) -> None:
        self._looked.pop(key, None)
        self._asking.add(key)
        rpc = self._rpcs.begin()
        rpc.run(self._end(rpc, key, intent, is_older=is_older))

    def _end(self, rpc: Rpc, key: bytes, intent: Intent, *, is_older: bool) -> Steps:
        """Query the transaction's status at its primary, and resolve its intent on `key` if the outcome is known."""
        until_s = self._clock.monotonic_s() + _ASKED_S
        fields = (*intent.name, intent.run, intent.issued_ms, intent.deadline_ms, int(is_older))
        fate = yield from self._ask(rpc, intent.txn_primary, until_s, m.CheckTxnStatus, *fields)
        code = ""
        if fate.kind in (APPLIED, FENCED):
            part = ResolveIntent(fate.kind is APPLIED, fate.run)
            operation = Operation((), *intent.name, 1, 0, 0, FOR_EVER_MS, rpc.notify, part)
            self._strong.submit_part(key, self._peers.view.of_key(key), operation)
            self._strong.start_ready()
            yield
        elif fate.code != "being decided":
            code = "quorum-unreachable"
        self._asking.discard(key)
        self._go_on(key, code)

    def _go_on(self, key: bytes, code: str = "") -> None:
        self._strong.on_ended(key, code)
        self._strong.start_ready()

    # -- outgoing participant requests

    def ask_all(self, errands: list[Errand], until_s: float) -> Errands:
        """Send each call to a replica of its key, with the monotonic deadline `until_s`. Return a handle to cancel
        them.
        """
        asked = Errands(errands)
        while errands and len(asked.rpcs) < _AT_ONCE_MAX:
            rpc = self._rpcs.begin()
            asked.rpcs.append(rpc)
            rpc.run(self._ask_some(rpc, asked, until_s))
        return asked

    def _ask_some(self, rpc: Rpc, errands: Errands, until_s: float) -> Steps:
        while errands.left:
            key, then, kind, fields = errands.left.pop()
            then((yield from self._ask(rpc, key, until_s, kind, *fields)))

    def _ask(self, rpc: Rpc, key: bytes, until_s: float, kind: Any, *fields: Any) -> Generator[Any, Any, Result]:
        """Send an idempotent transaction request to a replica of `key`, retrying until `until_s`, and return its
        result.

        Without a quorum or a timely reply, the result is NOT_APPLIED with an error code.
        """
        # the key comes from an intent or commit record that another node wrote
        if not self._peers.view.is_row_key(key):
            return Result(NOT_APPLIED, code="quorum-unreachable")
        refusals = 0
        while (now_s := self._clock.monotonic_s()) < until_s:
            placement = rpc.place(key)
            if not placement.voters.can_complete_round(self._peers.up):
                return Result(NOT_APPLIED, code="quorum-unreachable")
            owners = self._peers.by_trust(
                tuple(index for index in placement.owners if placement.voters.members >> index & 1)
            )
            rpc.send((owners[refusals % len(owners)],), min(until_s, now_s + _SILENT_S), kind, key, *fields)
            self._strong.start_ready()
            _, answer = yield
            if isinstance(answer, m.ForwardReply):
                return result_of(answer.answer)
            if answer is not EXPIRED:
                refusals += not rpc.has_moved(answer)
                yield MOVED_S
        return Result(NOT_APPLIED, code="deadline-exceeded")

    # -- incoming participant requests

    def handlers(self) -> dict[type[Message], Any]:
        """Return the handlers for the transaction messages of other nodes, by message type."""
        return {m.Prewrite: self._on_intend, m.CheckTxnStatus: self._on_ask, m.ResolveIntent: self._on_finish}

    def _on_intend(self, link: Link, intend: m.Prewrite) -> None:
        part = Prewrite(intend.run, intend.since_ms, intend.digest, intend.txn_primary)
        self._take(link, intend, part, intend.deadline_ms, intend.steps)

    def _on_ask(self, link: Link, ask: m.CheckTxnStatus) -> None:
        is_late = self._clock.wall_ms() > ask.deadline_ms
        if self.at_work.get((ask.series, ask.sequence), 0) >= ask.run and not (ask.is_older or is_late):
            _answer(link, ask.number, Result(NOT_APPLIED, code="being decided"))
        else:
            self._take(link, ask, CheckTxnStatus(ask.run, ask.deadline_ms))

    def _on_finish(self, link: Link, finish: m.ResolveIntent) -> None:
        self._take(link, finish, ResolveIntent(bool(finish.is_applied), finish.run))

    def _take(
        self, link: Link, message: m.TxnRequest, part: TxnStep, deadline_ms: int = FOR_EVER_MS, packed: bytes = b""
    ) -> None:
        """Validate a transaction message, and queue its step on the local key."""
        view, key, number = self._peers.view, message.key, message.number
        if not view.is_row_key(key):
            raise m.MessageError("a part of a transaction for what is no key")
        placement = view.of_key(key)
        if message.epoch != view.epoch or not placement.is_local:
            link.send(
                m.Refused(number, m.STALE_EPOCH, f"this node goes by epoch {view.epoch}, or owns the key no more")
            )
            return
        try:
            steps = self._edits.of_steps(placement, packed, message.issued_at_ms) if packed else ()
        except BadField:  # this node's limits differ from the coordinator's
            _answer(link, number, Result(NOT_APPLIED, code="other limits"))
            return
        first_incomplete = message.first_incomplete if isinstance(message, m.Prewrite) else 0
        operation = Operation(
            steps, message.series, message.sequence, 1, first_incomplete, message.issued_at_ms, deadline_ms,
            partial(_answer, link, number), part,
        )  # fmt: skip
        self._strong.submit_part(key, placement, operation)


def _answer(link: Link, number: int, result: Result) -> None:
    link.send(m.ForwardReply(number, answer_of(number, result)))
