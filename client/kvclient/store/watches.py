"""The calls that follow the changes of a key or a prefix."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Mapping
from typing import Any, cast

from kvclient.consistency import READ_QUORUM
from kvclient.errors import KvError
from kvclient.item import Item, V
from kvclient.ops.watches.watch import KeyWatch
from kvclient.ops.watches.watch_prefix import PrefixWatch
from kvclient.options import Seconds, check_prefix
from kvclient.store.prefixes import PrefixCalls


class WatchCalls(PrefixCalls[V]):
    """The part of `Store` that watches keys."""

    def watch(
        self, key: str, *, timeout: Seconds | None = None, wait_for_cluster: bool = False
    ) -> AsyncGenerator[Item[V] | None]:
        """Iterate over the states of `key`: first its current item, and then the latest item after each change.

        A watch is no event log. It may skip intermediate states, but it delivers the latest one and never goes back in
        time. It survives connection and node failures.

        Example:
            await kv.put("job/7", "done")  # usually another process does this later
            async for item in kv.watch("job/7"):
                if item is not None and item.value == "done":
                    break
            print(item.value)  # prints: done

        Args:
            key: The key, 1 to 1,024 bytes in UTF-8.
            timeout: Seconds allowed for each strong read that the watch makes. None uses the store's timeout, which is
                5 unless configured.
            wait_for_cluster: Keep waiting during an outage of any length, as `lock` does, and log a warning instead of
                raising an error. Use this in a worker that must outlive outages.

        Returns:
            An endless asynchronous iterator of items, with None when the key does not exist.
            Its `aclose` ends the watch, also while a loop is waiting in it.

        Raises:
            InvalidRequest: An argument is invalid.
            KvError: No quorum replied within `timeout`; raised during iteration. Iterate over the same object again to
                continue without missing a change.

        The watch polls one replica. If that replica misses a change, the watch detects the change within 30 s. The one
        exception to these guarantees is an eventual write that reached only one replica, if that replica stays
        unreachable for a long time.
        """
        timeout_s = self._defaults.timeout(timeout)
        name = self._defaults.row_name(key)
        watch = KeyWatch(
            self._context,
            self._seen.note,
            key,
            name,
            timeout_s,
            wait_for_cluster=wait_for_cluster,
            present=self._present,
        )
        return watch.states()

    def watch_prefix(
        self, prefix: str = "", *, timeout: Seconds | None = None, wait_for_cluster: bool = False
    ) -> PrefixWatch[V]:
        """Iterate over the keys that start with `prefix`: first every existing key, and then each change.

        The iterator yields pairs of a key and its item. The item is None if the key was deleted or has expired. After
        the existing keys, it yields `("", None)` once, to mark the end of the initial state.

        For each key, the promise is that of `watch`: intermediate states may be skipped, the latest is always
        delivered, and states never go back in time. There is no order between keys, and the keys of one transaction may
        arrive separately. The watch survives node failures and membership changes, and keeps the version of every
        existing key under the prefix in memory.

        Args:
            prefix: Watch the keys that start with this prefix. "" watches the whole store.
            timeout: Seconds for which the watch retries a scan or read that fails. None uses the store's timeout,
                which is 5 unless configured.
            wait_for_cluster: Keep waiting during an outage of any length, as `lock` does, and log a warning instead of
                raising an error. Use this in a worker that must outlive outages.

        Returns:
            An endless asynchronous iterator of `KeyChange` pairs.
            Its `aclose` ends the watch, also while a loop is waiting in it.

        Raises:
            InvalidRequest: An argument is invalid.
            AccessDenied: The user may not read every key with this prefix; raised during iteration.
            KvError: No quorum replied within `timeout`; raised during iteration. Iterate over the same object again to
                continue without missing a change.
        """
        timeout_s = self._defaults.timeout(timeout)
        check_prefix("a prefix", prefix)
        return PrefixWatch(
            self._pool,
            self._name,
            prefix,
            lambda after: self.scan(prefix, after=after, complete=cast(Any, READ_QUORUM), timeout=timeout_s),
            self._read_listed,
            timeout_s,
            wait_for_cluster,
        )

    async def _read_listed(self, keys: list[str], **options: Any) -> Mapping[str, Item | KvError | None]:
        """Read keys for a prefix watch. A subclass returns None for the keys that its `scan` hides, such as locks."""
        found: Mapping[str, Item | KvError | None] = await self.get_many(keys, raise_errors=False, **options)
        return found
