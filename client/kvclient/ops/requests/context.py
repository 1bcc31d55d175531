"""What all calls of one client share: its connections, and the state that outlives any connection."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial

from kvclient.net.addressing.store_names import StoreNames
from kvclient.net.connections.connection import BULK_BYTES, NodeConnection
from kvclient.net.connections.direct import DirectPool
from kvclient.net.routing.pool import ConnectionPool
from kvclient.operation_ids import IssuedIds
from kvclient.options import Options
from kvclient.recording import Hook
from kvclient.state.busy_keys import BusyKeys
from kvclient.state.hot_keys import IN_FLIGHT_MAX, HotKeys
from kvclient.state.large_values import LargeValues
from kvclient.state.locks import Locks
from kvclient.state.read_cache import ReadCache
from kvclient.state.series import Series
from kvclient.state.session import CLIENT_KEYS_MAX, SessionVersions
from kvclient.state.unknown_writes import UnknownWrite, UnknownWrites


class ClientContext:
    """The state that all calls of one client share, including its connection pool.

    Code that needs only the connections takes the `ConnectionPool` instead.
    """

    def __init__(
        self,
        pool: ConnectionPool,
        options: Options,
        settle: Callable[[ClientContext, Sequence[UnknownWrite], float], Awaitable[None]],
    ) -> None:
        """`settle` is `settle.settle`, which reads cannot import, because the writes that it sends build on them."""
        self.pool = pool
        self.loop = pool.loop
        self.router = pool.router
        self.direct: DirectPool | None = None
        """A sync client's pool of per-thread connections, or None. It duplicates `pool.direct` for a faster lookup."""
        self.options = options
        """The client's default options, for stores that do not override them."""
        self.series = Series()
        self.hot_keys = HotKeys(pool.loop)
        self._hot_names = self.hot_keys.running  # saves a lookup in uncompiled code for each strong write
        self.busy_keys = BusyKeys()
        self.issued = IssuedIds()
        self.unknown_writes = UnknownWrites()
        self.unknown_names = self.unknown_writes.by_name  # saves a lookup in uncompiled code for each call
        self._settle = settle
        self.seen = SessionVersions(keys_max=CLIENT_KEYS_MAX)
        self.cache = ReadCache(pool.loop, pool.stalls)
        self.large_values = LargeValues(BULK_BYTES)
        self.locks = Locks()
        self.store_names = StoreNames()
        self.hook = Hook()
        self._owner = pool.new_owner()
        """Closes the connections once no store, call or lease uses this context. The pool must not refer to it."""
        pool.on_new_cluster = partial(_forget_cluster, self.seen, self.cache, self.locks, self.unknown_writes)
        pool.on_time_step = self.locks.renew_all
        pool.before_close = self.locks.release_all

    def allow_threads(self) -> None:
        """Prepare the client for calls that start on threads other than the event loop's.

        Those threads then send first attempts on their own sockets, and locks protect the client's shared state.
        """
        self.pool.use_direct_connections()
        self.direct = self.pool.direct
        self.series.allow_threads()
        self.seen.allow_threads()

    def may_lack_own_write(self, link: NodeConnection, name: bytes) -> bool:
        """Return whether a strong operation sent to `link` may miss this client's last eventual write of `name` (R111).

        The result is False if a quorum is known to have that write. It is also False if the node of `link` is a replica
        of the key and acknowledged the write. A node that is not a replica only forwards writes, so its acknowledgement
        does not count.
        """
        holder = self.seen.holder(name)
        return bool(holder) and (holder != link.name or link not in self.router.replicas(name))

    def is_hot(self, name: bytes) -> bool:
        """Return whether a further strong write of the key `name` needs a place in `hot_keys`."""
        return name in self._hot_names or self.series.count_incomplete(name) >= IN_FLIGHT_MAX

    def unsettled(self, name: bytes, strong: int, r: int, is_prefix: bool = False) -> list[UnknownWrite]:
        """Return the unknown writes that must be settled before this read of a key, or of a prefix (R281)."""
        if not self.unknown_names or not (strong or r >= max(2, self.router.table.settings_for(name).majority)):
            return []
        return self.unknown_writes.of(name, is_prefix=is_prefix)

    def settle(self, writes: Sequence[UnknownWrite], deadline_s: float) -> Awaitable[None]:
        """Make the outcomes of `writes` final. Raises the errors of a read."""
        return self._settle(self, writes, deadline_s)

    def retire(self, series: Series) -> None:
        """Start a new series of operation ids, because an operation of `series` ended with an unknown outcome."""
        if self.series is series:
            fresh = Series()
            if self.direct is not None:
                fresh.allow_threads()
            self.series = fresh


def _forget_cluster(seen: SessionVersions, cache: ReadCache, locks: Locks, unknown_writes: UnknownWrites) -> None:
    """Drop the key versions and cached values, and check the leases, after a switch to another cluster (R154)."""
    seen.clear()
    cache.clear()
    unknown_writes.clear()
    locks.renew_all()
