"""Gives scans and counts read-your-writes consistency (R140).

A scan returns each replica's committed value, which may lag behind a transaction that has just completed. The client
therefore reads a scanned key again, as `get` would, in two cases:

- The client has already seen a newer version of the key.
- The client has used the key before, and the replica reports a write in progress.

All other keys are returned as scanned, so a scan does not wait for a transaction on keys that the client has not used.
The exception is a store whose W is N, where one replica must show every acknowledged write.
"""

from __future__ import annotations

import logging
from typing import Final

from kvclient.consistency import ONE_REPLICA, ReadPlan
from kvclient.errors import DeadlineExceeded, KvError
from kvclient.ops.requests.batch import IN_FLIGHT_MAX, each
from kvclient.ops.requests.context import ClientContext
from kvclient.ops.requests.read import read_body
from kvclient.options import store_prefix
from kvclient.state.session import SessionVersions
from kvclient.wire.client_messages import UNDECIDED_MARK
from kvclient.wire.values import NO_VERSION, Version, body_is_absent, body_version

Row = tuple[str, bytes]
"""A key and its encoded value. In a complete (quorum) scan, an empty value means that the key needs a strong read."""
READS_S_MAX: Final = 2.0
"""Time limit for rereading the keys of one scan page that may be outdated.

One read may wait a second for a transaction that has locked its key (R56).
"""
_log = logging.getLogger(__name__)


class OwnWrites:
    """Gives one scan read-your-writes, by comparing its rows with the versions that the client or session has seen."""

    def __init__(
        self, context: ClientContext, seen: SessionVersions, store: str, plan: ReadPlan, timeout_s: float
    ) -> None:
        self._context = context
        self._seen = seen
        self._store = store
        self._prefix = store_prefix(store)
        self._plan = plan if plan.is_session else ONE_REPLICA
        self._timeout_s = timeout_s
        self._has_failed = False
        self.rereads_all_undecided = False
        """Whether every key with a write in progress is read again, even if the caller has not used it (R215)."""
        self.is_ordered = context.router.table.settings(store).type == "value"
        """Whether the store's versions can be compared. It is False for a CRDT store."""
        self.fits_any_quorum = False
        """Whether a scan of a quorum may leave out a key's first replica, which gets an eventual write first (R200)."""

    async def settle(self, prefix: str, plan: ReadPlan) -> None:
        """Before a listing of a majority, settle the client's unknown writes under `prefix` (R281)."""
        context = self._context
        writes = context.unsettled(self._prefix + prefix.encode(), plan.strong, plan.r, is_prefix=True)
        # An outage can leave thousands, so each batch gets the whole timeout, as each page of the listing does.
        for first in range(0, len(writes), IN_FLIGHT_MAX):
            await context.settle(writes[first : first + IN_FLIGHT_MAX], context.loop.time() + self._timeout_s)

    def version(self, key: str) -> Version:
        """Return the highest version of `key` that the caller has seen, or NO_VERSION."""
        return self._seen.version(self._prefix + key.encode())

    def note(self, key: str, version: Version) -> None:
        """Record that the caller has seen `version`, so that its next write of `key` is ordered after it (R50)."""
        self._seen.note(self._prefix + key.encode(), version)

    def is_outdated(self, key: str, body: bytes) -> bool:
        """Return whether the caller has seen a newer version of `key` than `body`, which must not be empty."""
        seen = self.version(key) if self.is_ordered else NO_VERSION
        return seen != NO_VERSION and body_version(body) < seen

    def _are_current(self, rows: list[Row]) -> bool:
        """Return whether no row needs a correction. That is usual, and saves a copy of each row."""
        for key, body in rows:
            if body_is_absent(body) or body.startswith(UNDECIDED_MARK) or self.is_outdated(key, body):
                return False
        return True

    def blank_outdated(self, rows: list[Row]) -> list[Row]:
        """Return the `rows` of a quorum scan, with an empty value wherever the caller has already seen a newer version.

        An empty value tells the scan to read that key again strongly.
        """
        if self._are_current(rows):
            return rows
        return [(key, b"" if body and self.is_outdated(key, body) else body) for key, body in rows]

    async def corrected(self, rows: list[Row], *, values: bool) -> list[Row]:
        """Reread the scanned `rows` that may be outdated, and return the rows whose keys exist.

        A row is reread if the caller has seen a newer version of its key. It is also reread if the caller has used the
        key and a write to it is in progress. If a read fails, its row is returned as scanned, and later pages of the
        scan are no longer reread. With `rereads_all_undecided`, the read's error is raised instead.
        """
        if self._are_current(rows):
            return rows
        bodies = dict(rows)
        doubtful = []
        for key, body in rows:
            if body.startswith(UNDECIDED_MARK):
                bodies[key] = body.removeprefix(UNDECIDED_MARK)
                if self.rereads_all_undecided or self.version(key) != NO_VERSION:
                    doubtful.append(key)
            elif self.is_outdated(key, body):
                doubtful.append(key)
        if doubtful and not self._has_failed:
            bodies |= await self._read(doubtful, values=values)
        return [row for row in bodies.items() if not body_is_absent(row[1])]

    async def _read(self, keys: list[str], *, values: bool) -> dict[str, bytes]:
        context = self._context
        reads_s = self._timeout_s if self.rereads_all_undecided else min(self._timeout_s, READS_S_MAX)
        until_s = context.loop.time() + reads_s

        async def one(key: str) -> bytes:
            if (left_s := until_s - context.loop.time()) <= 0:
                late = DeadlineExceeded(f"the reads took more than {reads_s:g} s")
                raise context.pool.stalls.explain(late)
            return await read_body(context, self._seen, self._prefix + key.encode(), self._plan, left_s, value=values)

        results = await each(keys, one)
        if errors := [result for result in results.values() if isinstance(result, KvError)]:
            if self.rereads_all_undecided:  # W + R > N promises every acknowledged write, so a stale row would be wrong
                raise errors[0]
            self._has_failed = True
            _log.warning("a scan or count of store %r may miss this client's latest writes: %s", self._store, errors[0])
        return {key: body for key, body in results.items() if isinstance(body, bytes)}
