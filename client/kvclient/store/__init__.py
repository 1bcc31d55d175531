"""Defines `Store`, the public API for reading and writing keys.

Each module of this package defines a base class of `Store` with one group of methods. A group that uses another group
derives from it. Each method validates its arguments and leaves the protocol to a module of `ops`.
"""

from __future__ import annotations

from kvclient.item import V
from kvclient.store.base import name_methods_after
from kvclient.store.computed import ComputeCalls
from kvclient.store.increments import IncrementCalls
from kvclient.store.transactions import TransactionCalls
from kvclient.store.watches import WatchCalls


class Store(ComputeCalls[V], TransactionCalls[V], IncrementCalls[V], WatchCalls[V]):
    """A named keyspace. Get one from `kv.store(name)`; any number of tasks may share it.

    An option that a call does not specify is taken from the store's defaults, then from the client's, and then from the
    cluster's settings for the store. The options are:

    - `consistency`: "eventual" (a read asks `r` replicas); "quorum" (`r` and `w` are at least a majority); "session"
      (writes are strong, and reads reflect everything that this client or session has written or read); or "strong"
      (linearizable). With the default `w`, a put or delete is a strong write at every level.
    - `concurrency`: "last-write" or "first-write". With "first-write", a write without an ETag succeeds only if the key
      does not exist. Such a write runs a Paxos round, as does every write with `etag=` or `create=True`.
    - `r`, `w`: the number of replicas that a read or write waits for, from 1 to the replication factor. By default, `r`
      is 1 and `w` is a majority. A smaller `w`, or a number for `w` in the cluster's settings, makes a put or delete an
      *eventual* write, which can be lost after it was acknowledged. `w="any"` accepts one durable copy on any node.
      Both are raised to what the consistency level requires. A put or delete with a version check waits for the
      greatest of `w`, `r` and a majority. Strong calls, and those that are always strong, such as `incr` and `lock`,
      ignore the cluster's `w` and `r`. A `w` that the program sets raises their writes too.
    - `ttl`: seconds until the key expires, greater than 0, or "never". **A put replaces the key's expiry**, so
      one without a `ttl` makes a key permanent unless the store has a default. Pass `ttl="keep"` to keep the expiry.
      `update` keeps it, unless the call, the handle, the client or the store gives a TTL.
    - `timeout`: seconds until the call gives up. The deadline is propagated to the replicas. If no timeout is set, a
      `put` of more than 256 KiB gets one more second for each MiB.
    - `exactly_once`: if True (the default), an eventual write is retried, on other nodes if necessary, until it is
      acknowledged, and takes effect once. False saves a round trip, but a node failure during the write then raises
      `OutcomeUnknown`. A default put or delete is not an eventual write, and always takes effect once.
    - `max_age`: a read may be served from this client's cache if the item was requested or written at most this many
      seconds ago. Concurrent reads of one key then share a request. 0 (the default) bypasses the cache.

    Wherever seconds are expected, a `datetime.timedelta` is accepted too. A `ttl` may also be text with units, such as
    "90s", "1h30m" or "7d". "6M" is rejected, because it could mean minutes or months.

    Every call can raise `InvalidRequest`, `AccessDenied`, `NotConnected`, `QuorumUnreachable`, `Overloaded` or
    `DeadlineExceeded`, all of which mean that it was not applied; for a batch, see `KvError.outcome`. Every write can
    also raise `OutcomeUnknown`. A write to a store with a size limit (a budget) can raise `StoreFull`.

    Cancelling a call is safe, but a write that was already sent may still be applied. Cancelling an iteration ends a
    `scan`, as it ends any generator. A `watch` or a `watch_prefix` stays usable.
    """

    def _plain(self) -> Store:
        return self

    def _other_store(self, name: str) -> Store:
        return Store(self._context, self._updates, name, self._context.options, self._seen)


name_methods_after(Store, *Store.__mro__)
