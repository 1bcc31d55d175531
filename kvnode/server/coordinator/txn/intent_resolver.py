"""End the multi-key transactions whose tentative writes (*intents*) block other requests (R54, R55).

The blocked node queries a replica of the transaction's *primary*, the key that records its outcome. If that replica is
still coordinating the transaction, it tells the blocked node to wait. Any other reply determines the outcome, and the
intent is then resolved.

Deadlocks are prevented by wound-wait: an older transaction does not wait for a younger one, but aborts the younger
one's current try. Waits only go from younger to older, so there are no cycles and the oldest transaction always
completes. The intents of a failed coordinator block keys only until the failure is noticed.

`participants` carries the query, and `strong.key_queue` holds the blocked operations.
"""

from __future__ import annotations

from functools import partial
from typing import Any, Final

from kvclient.wire import codes
from kvnode.config import Limits
from kvnode.core.marks import mark
from kvnode.core.model.dedup import latest_intent
from kvnode.core.model.intents import Intent
from kvnode.core.model.operation import APPLIED, FENCED, Result
from kvnode.core.txn.participant import ResolveIntent, restarts
from kvnode.server import messages as m
from kvnode.server.cluster.rpc import Inbox, Rpc, RpcTable, Steps
from kvnode.server.cluster.timings import INTENT_DOUBLINGS_MAX, INTENT_GRACE_S, TXN_STEP_S
from kvnode.server.coordinator.strong.rounds import Strong
from kvnode.server.coordinator.txn.participants import MakeRequest, Participants, cleanup_operation
from kvnode.server.messages import Message
from kvnode.server.replica.register_cache import Registers
from kvnode.server.runtime import Runtime

_POLL_S: Final = 0.005
"""Interval at which a node checks whether a transaction's lock (intent) still blocks a key.

The node waits and polls at first, because the transaction's coordinator usually removes the lock.
"""


class IntentResolver:
    """Resolves the transaction intents that block keys on this node."""

    def __init__(self, rpcs: RpcTable, registers: Registers, strong: Strong, runtime: Runtime, limits: Limits) -> None:
        self._rpcs = rpcs
        self._peers = rpcs.peers
        self._registers = registers
        self._strong = strong
        self._clock = runtime.clock
        self._timers = runtime.timers
        self.participants = Participants(rpcs, strong, runtime, limits)
        self._polling: dict[bytes, float] = {}
        """Blocked keys that are being polled, each with the monotonic time at which polling began."""
        self._resolving: set[bytes] = set()

    def handlers(self) -> dict[type[Message], Any]:
        """Return the handlers for the transaction messages of other nodes, by message type."""
        return self.participants.handlers()

    @property
    def blocked_keys(self) -> int:
        """The number of keys whose intents this node is waiting for or resolving."""
        return len(self._polling) + len(self._resolving)

    def resolve(self, key: bytes, intent: Intent, is_older: bool) -> None:
        """Start to resolve a lock on `key`: query the transaction's outcome, then commit or discard `intent`.

        The query is normally sent after a grace period. It is sent at once if `is_older` is true, which means that an
        older transaction is waiting for the key.
        """
        if key in self._resolving:
            return
        if is_older:
            mark("older-transaction-wounds")
            self._resolving.add(key)
            self._timers.call_soon(partial(self._begin, key, intent, is_older=True))
        elif key not in self._polling:
            self._polling[key] = self._clock.monotonic_s()
            self._timers.call_later(_POLL_S, partial(self._poll, key))

    def _poll(self, key: bytes) -> None:
        since_s = self._polling.get(key)
        if since_s is None:
            return
        # Loading another large row would delay the group commit (R192).
        if self._registers.loads.is_full and self._registers.peek(key) is None:
            self._registers.loads.when_free(partial(self._poll, key))
            return
        intent = latest_intent(self._registers.get(key).latest)
        if intent is None:
            del self._polling[key]
            self._strong.on_ended(key)
        elif self._clock.monotonic_s() - since_s < _grace_s(intent):
            self._timers.call_later(_POLL_S, partial(self._poll, key))
        else:
            mark("intent-outlasts-grace")
            self._begin(key, intent, is_older=False)

    def _begin(self, key: bytes, intent: Intent, *, is_older: bool) -> None:
        self._polling.pop(key, None)
        self._resolving.add(key)
        rpc = self._rpcs.begin()
        rpc.run(self._resolve(rpc, key, intent, is_older=is_older))

    def _resolve(self, rpc: Rpc, key: bytes, intent: Intent, *, is_older: bool) -> Steps:
        """Ask a transaction's primary key for the outcome and, if it is known, commit or discard `intent` on `key`."""
        until_s = self._clock.monotonic_s() + TXN_STEP_S
        status = yield from self.participants.call_replica(
            rpc, intent.txn_primary, until_s, _status_request(intent, is_older)
        )
        code = ""
        if status.kind in (APPLIED, FENCED):
            txn_step = ResolveIntent(status.kind is APPLIED, status.run, intent.txn_primary)
            results: Inbox[Result] = Inbox(rpc)
            operation = cleanup_operation(intent.name, txn_step, results.put)
            rpc.renew(self._clock.monotonic_s() + TXN_STEP_S)
            self._strong.execute(key, self._peers.view.of_key(key), operation)
            yield from results.get_before_deadline()
        elif status.code != codes.TXN_IN_PROGRESS:
            mark("primary-unreachable")
            code = codes.QUORUM_UNREACHABLE
        self._resolving.discard(key)
        self._strong.on_ended(key, code)


def _grace_s(intent: Intent) -> float:
    """Return how long to wait for the transaction's own coordinator. The wait doubles with each of its restarts."""
    doublings = min(restarts(intent.run), INTENT_DOUBLINGS_MAX)
    return INTENT_GRACE_S * (1 << doublings)


def _status_request(intent: Intent, is_older: bool) -> MakeRequest:
    return lambda number, epoch, key: m.CheckTxnStatus(
        number, epoch, key, *intent.name, intent.run, intent.issued_ms, intent.deadline_ms, int(is_older)
    )
