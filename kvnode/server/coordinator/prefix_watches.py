"""Prefix subscriptions: bounded sets of changed keys, which clients collect by long polling (R108).

A subscription reports every key under its prefix whose state changes on this replica, as soon as reads can see the
change (R6). It reports the key's version and never its value, because the client reads the key strongly. A subscription
that may have missed a change either ends or reports an overflow.

Without subscriptions, no listener is registered. With them, a change costs one dictionary lookup for each distinct
prefix length.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from itertools import islice
from math import inf
from typing import Final

from kvclient.wire import codes
from kvclient.wire.values import KEY_BYTES_MAX, NO_VERSION, STORE_BYTES_MAX, Version, body_is_absent, body_version
from kvnode.config import Limits
from kvnode.core.model.record import KeyState
from kvnode.core.model.row_key import PARTITION_BYTES
from kvnode.core.paxos.register import visible_body
from kvnode.core.quorum import Voters
from kvnode.server import messages as m
from kvnode.server.cluster.peers import Link
from kvnode.server.cluster.rpc import RpcTable
from kvnode.server.coordinator.authorization import deny_if_revoked
from kvnode.server.coordinator.request import Request, RequestHandlers
from kvnode.server.coordinator.validation import BadField
from kvnode.server.replica.register_cache import OnChange, Registers
from kvnode.server.runtime import Runtime

LEASE_S: Final = 10.0
"""How long a subscription survives without a poll."""
_REPLY_KEYS_MAX: Final = 512
"""Maximum number of keys in one reply.

With keys of the maximum length, a reply has about 540 KiB, which is within every client's frame limit.
"""
_NODE_KEYS_MAX: Final = 65_536
"""Maximum number of changed keys that all subscriptions on a node may buffer until their clients poll.

At this limit, a subscription that gets another change reports an overflow to its client. Subscriptions that hold fewer
than `_RESERVED_KEYS` keys are exempt.
"""
_RESERVED_KEYS: Final = 64
_SWEEP_S: Final = 0.5
_NO_QUORUM: Final = "this node has no quorum for the store, so it may miss changes"
_OTHER_RING: Final = "the ring has changed; subscribe again"


class _Subscription:
    """One client's subscription to a prefix."""

    def __init__(self, number: int, link: Link, name: bytes) -> None:
        self.number = number
        self.link = link
        self.name = name
        self.store = name.partition(b"\0")[0]
        self.keys: dict[bytes, None] = {}
        """The row keys that have changed since they were last reported, oldest first."""
        self.has_overflowed = False
        self.poll: Request | None = None
        self.until_s = 0.0
        """Monotonic deadline of the subscription.

        If a poll is waiting at that time, it gets an empty reply. Otherwise the subscription ends.
        """


class PrefixWatches:
    """The prefix subscriptions of one node."""

    def __init__(
        self, rpcs: RpcTable, registers: Registers, runtime: Runtime, limits: Limits, send_ring: Callable[[Link], bool]
    ) -> None:
        """Connect the collaborators. `send_ring` sends a client the current ring unless it has it already."""
        self._peers = rpcs.peers
        self._errors = rpcs.errors
        self._registers = registers
        self._clock = runtime.clock
        self._timers = runtime.timers
        self._limits = limits
        self._send_ring = send_ring
        self._listener: OnChange = self._on_change
        self._subscriptions: dict[int, _Subscription] = {}
        self._by_name: dict[bytes, list[_Subscription]] = {}
        self._prefix_ends: list[int] = []
        """The distinct lengths of the subscribed prefixes, measured from the start of a row key, in ascending order.

        To find the subscriptions for a changed key, the key is truncated to each length and looked up.
        """
        self._voters: dict[bytes, set[Voters]] = {}
        """For each watched store, the replica sets of the partitions that this node replicates."""
        self._changed: dict[bytes, bool] = {}
        """The watched keys that changed in this loop iteration, each with whether its report must wait for the disk."""
        self._held_keys = 0
        self._last_number = 0
        self._next_sweep_s = 0.0

    @property
    def count(self) -> int:
        """The number of subscriptions."""
        return len(self._subscriptions)

    # -- requests

    def requests(self) -> RequestHandlers:
        """Return the handlers of a prefix watch's requests."""
        return {m.WatchPrefix: self.on_request, m.ReadVersions: self.on_read_versions}

    def on_request(self, request: Request, message: m.WatchPrefix) -> None:
        """Create, poll or cancel a subscription. Raises BadField."""
        if not 0 <= message.timeout_ms <= self._limits.timeout_s_max * 1000:
            raise BadField(f"timeout must be 0 to {self._limits.timeout_s_max:g} s, got {message.timeout_ms} ms")
        if not message.subscription:
            self._subscribe(request, message)
            return
        subscription = self._subscriptions.get(message.subscription)
        # Comparing the name ensures that the permission was checked for the subscription's own prefix (S6).
        if subscription is None or subscription.link is not request.link or subscription.name != message.name:
            request.fail(codes.NOT_CONNECTED, "the subscription has ended; subscribe again")
        elif not message.timeout_ms:
            self._end(subscription, codes.NOT_CONNECTED, "the subscription was cancelled")
            request.reply(m.ChangedKeys(request.number, subscription.number, 0, []))
        elif subscription.poll is not None:
            raise BadField("a poll of this subscription is already waiting; send one at a time")
        else:
            self._hold(subscription, request, message.timeout_ms / 1000)
            if subscription.keys or subscription.has_overflowed:
                self._answer(subscription)

    def on_read_versions(self, request: Request, message: m.ReadVersions) -> None:
        """Reply with the versions of the keys in `message`, once their pending writes are durable.

        Every key must start with the prefix in `message`. Raises BadField or BadName.
        """
        view = self._peers.view
        start = len(_parse_store(message.name)) + 1
        names = [message.name[:start] + key.encode() for key in message.keys]
        if not all(name.startswith(message.name) for name in names):  # the permission covers only the prefix (S6)
            raise BadField("every key must start with the prefix")
        keys = [view.of(name).prefix + name for name in names]
        reply = partial(self._errors.run, request, partial(self._reply_versions, request, message, keys))
        if any((register := self._registers.peek(key)) is not None and register.pins for key in keys):
            self._registers.when_written(reply)
        else:
            reply()

    def _reply_versions(self, request: Request, message: m.ReadVersions, keys: list[bytes]) -> None:
        view = self._peers.view
        registers = self._registers
        found: list[tuple[str, bytes]] = []
        if view.is_active and message.epoch == view.membership.number and not view.membership.is_joint:
            for key, row_key in zip(message.keys, keys, strict=True):
                if view.of_key(row_key).is_local and not registers.scans.may_hide(row_key, registers.durable(row_key)):
                    found.append((key, self._version(row_key)))
        request.reply(m.ChangedKeys(request.number, subscription=0, overflowed=0, changes=found))

    def _subscribe(self, request: Request, message: m.WatchPrefix) -> None:
        view = self._peers.view
        limit = self._limits.prefix_watches_max
        store = _parse_store(message.name)
        is_same_ring = self._send_ring(request.link) and message.epoch == view.membership.number and view.is_active
        if not is_same_ring or view.is_fenced(store.decode()):  # a fenced store's keys may have moved (R163)
            request.fail(codes.QUORUM_UNREACHABLE, _OTHER_RING)
            return
        if self.count >= limit:
            request.fail(codes.OVERLOADED, f"node limit of {limit} prefix watches reached (prefix_watches_max)")
            return
        if not self._has_quorum(store):
            request.fail(codes.QUORUM_UNREACHABLE, _NO_QUORUM)
            return
        self._last_number += 1
        subscription = _Subscription(self._last_number, request.link, message.name)
        if not self._subscriptions:
            self._registers.listeners.append(self._listener)
        self._subscriptions[subscription.number] = subscription
        self._by_name.setdefault(subscription.name, []).append(subscription)
        self._prefix_ends = sorted({*self._prefix_ends, PARTITION_BYTES + len(subscription.name)})
        # An eventual write that is still on its way to the disk is not reported, and a scan would not see it yet.
        self._hold(subscription, request, inf)
        self._registers.when_written(partial(self._answer, subscription))

    def _hold(self, subscription: _Subscription, request: Request, wait_s: float) -> None:
        """Keep the long poll `request` waiting on `subscription` for up to `wait_s` seconds.

        A waiting poll does not count as a request in flight, so it does not delay a shutdown.
        """
        subscription.poll = request
        subscription.until_s = request.started_s + wait_s
        request.statistics.on_long_poll()

    def _release(self, subscription: _Subscription) -> Request | None:
        """Detach and return the subscription's waiting request, or None. The caller must reply to it."""
        request, subscription.poll = subscription.poll, None
        if request is not None:
            request.statistics.in_flight += 1
            subscription.until_s = self._clock.monotonic_s() + LEASE_S
        return request

    def _answer(self, subscription: _Subscription) -> None:
        request = self._release(subscription)
        if request is not None:
            self._errors.run(request, partial(self._reply, subscription, request))

    def _reply(self, subscription: _Subscription, request: Request) -> None:
        if deny_if_revoked(request, subscription.name):
            return
        keys = list(islice(subscription.keys, _REPLY_KEYS_MAX))
        start = PARTITION_BYTES + len(subscription.store) + 1
        for key in keys:
            del subscription.keys[key]
        self._held_keys -= len(keys)
        has_overflowed, subscription.has_overflowed = subscription.has_overflowed, False
        changes: list[tuple[str, bytes]] = [(key[start:].decode(), self._version(key)) for key in keys]
        request.reply(m.ChangedKeys(request.number, subscription.number, int(has_overflowed), changes))

    def _version(self, key: bytes) -> Version:
        body = visible_body(self._registers.durable(key))
        return NO_VERSION if body_is_absent(body) else body_version(body)

    # -- changes

    def _on_change(self, key: bytes, before: KeyState, after: KeyState) -> None:
        for end in self._prefix_ends:
            if key[PARTITION_BYTES:end] in self._by_name:
                if not self._changed:
                    self._timers.call_soon(self._flush)
                self._changed[key] = bool(after.overlay)
                return

    def _flush(self) -> None:
        """Report the keys that changed in this event-loop iteration to their subscriptions.

        A Paxos commit is reported at once. An eventual write is reported when it is durable (R6).
        """
        changed, self._changed = self._changed, {}
        if unwritten := [key for key, has_overlay in changed.items() if has_overlay]:
            self._registers.when_written(partial(self._report, unwritten))
        self._report([key for key, has_overlay in changed.items() if not has_overlay])

    def _report(self, keys: list[bytes]) -> None:
        touched: dict[int, _Subscription] = {}
        for key in keys:
            for end in self._prefix_ends:
                if end > len(key):
                    break
                for subscription in self._by_name.get(key[PARTITION_BYTES:end], ()):
                    self._add(subscription, key)
                    touched[subscription.number] = subscription
        for subscription in touched.values():
            is_confirmed = subscription.until_s != inf  # `_subscribe` waits for the disk without a deadline
            if is_confirmed:
                self._answer(subscription)

    def _add(self, subscription: _Subscription, key: bytes) -> None:
        keys = subscription.keys
        if subscription.has_overflowed or key in keys:
            return
        is_node_full = self._held_keys >= _NODE_KEYS_MAX and len(keys) >= _RESERVED_KEYS
        if is_node_full or len(keys) >= self._limits.prefix_watch_keys_max:
            subscription.has_overflowed = True
            self._held_keys -= len(keys)
            keys.clear()
        else:
            keys[key] = None
            self._held_keys += 1

    # -- ending subscriptions

    def tick(self, now_s: float) -> None:
        """Answer the long polls that have timed out, and end the subscriptions that cannot continue.

        A subscription ends if its client has disconnected or stopped polling, or if its store has no quorum.
        """
        if now_s < self._next_sweep_s:
            return
        self._next_sweep_s = now_s + _SWEEP_S
        stores = {subscription.store for subscription in self._subscriptions.values()}
        self._voters = {store: voters for store, voters in self._voters.items() if store in stores}
        cut_off = {store for store in stores if not self._has_quorum(store)}
        for subscription in list(self._subscriptions.values()):
            is_due = now_s >= subscription.until_s
            if not subscription.link.is_open or (is_due and subscription.poll is None):
                self._end(subscription, codes.NOT_CONNECTED, "the client has disconnected")
            elif subscription.store in cut_off:
                self._end(subscription, codes.QUORUM_UNREACHABLE, _NO_QUORUM)
            elif is_due:
                self._answer(subscription)

    def on_epoch(self) -> None:
        """End all subscriptions, because each was made for the placement of the previous ring."""
        self._voters.clear()
        for subscription in list(self._subscriptions.values()):
            self._end(subscription, codes.QUORUM_UNREACHABLE, _OTHER_RING)

    def _has_quorum(self, store: bytes) -> bool:
        view = self._peers.view
        healthy = self._peers.responsive
        if store not in self._voters:
            placements = view.of_store(store.decode())
            self._voters[store] = {placement.voters for placement in placements if placement.is_local}
        return all(voters.can_complete_round(healthy) for voters in self._voters[store])

    def _end(self, subscription: _Subscription, code: str, text: str) -> None:
        del self._subscriptions[subscription.number]
        self._held_keys -= len(subscription.keys)
        alike = self._by_name[subscription.name]
        alike.remove(subscription)
        if not alike:
            del self._by_name[subscription.name]
            self._prefix_ends = sorted({PARTITION_BYTES + len(name) for name in self._by_name})
        if not self._subscriptions:
            self._registers.listeners.remove(self._listener)
        request = self._release(subscription)
        if request is not None:
            request.fail(code, text)


def _parse_store(name: bytes) -> bytes:
    """Return the store name from `name`, which consists of a store name, a zero byte and a key prefix.

    Raises BadField if `name` is malformed.
    """
    store, separator, prefix = name.partition(b"\0")
    if not separator or not 0 < len(store) <= STORE_BYTES_MAX or len(prefix) > KEY_BYTES_MAX:
        raise BadField(
            f"a prefix watch needs a store name of 1 to {STORE_BYTES_MAX} bytes, a zero byte, and a prefix of at most"
            f" {KEY_BYTES_MAX} bytes"
        )
    try:
        name.decode()
    except UnicodeDecodeError as error:
        raise BadField(f"store name and prefix must be valid UTF-8: {error}") from None
    return store
