"""The node's side of a snapshot backup: pause, take a snapshot of the rows, and serve it in pages (R115, R116).

During the pause no group commit completes, so the node acknowledges no write (R6). To clients, the pause looks like a
slow disk sync: the node rejects nothing and keeps serving reads. `kvnode.tools.bulk.backup.snapshot` pauses the nodes
together and merges their rows.

A snapshot belongs to one client connection, and no other connection can read it. The pause ends at the client's request
or at its time limit. The snapshot is closed with its connection, when its lease ends, when the disk or
SQLite's journal is full, or when its private copy fails.

The snapshot of a *follower*, which is a continuous backup, also lists the rows that have changed since an earlier one
of the same connection (R263). It is closed if `kvnode compact` has waited for it in vain, because the follower simply
takes another.
"""

from __future__ import annotations

import logging
from functools import partial
from typing import Final

from kvclient.wire import codes
from kvnode.core.model.dedup import has_txn_state
from kvnode.core.model.record import KeyState
from kvnode.server import messages as m
from kvnode.server.cluster.peers import Link
from kvnode.server.cluster.view import RING_PREFIX, View
from kvnode.server.coordinator.request import Request, RequestHandlers
from kvnode.server.coordinator.scheduling.backlog import Backlog
from kvnode.server.runtime import Runtime, TimerHandle
from kvnode.server.storage.changed_rows import ChangedRows
from kvnode.server.storage.engine import Engine
from kvnode.server.storage.errors import SnapshotLost
from kvnode.server.storage.snapshot import Snapshot

SNAPSHOTS_MAX: Final = 4
"""Maximum number of open snapshots. Each keeps up to two segments of the write-ahead log in memory."""
PAGE_ROWS_MAX: Final = 1000
_CHANGES_PAGE_KEYS: Final = 4000
_PAGE_BYTES: Final = 512 * 1024
_LAST_BACKUP: Final = "last-backup"
_LAST_POINT: Final = "last-point"
_ERASING: Final = "`kvnode compact` is erasing deleted values"
_CLOSED: Final = "it has closed the snapshot; see its log"

_log: Final = logging.getLogger("kvnode")


class _Lease:
    """An open snapshot, which its client must renew before `ends_s`."""

    def __init__(self, link: Link, number: int, snapshot: Snapshot, time_ms: int, ends_s: float) -> None:
        self.link = link
        self.number = number
        self.snapshot = snapshot
        self.time_ms = time_ms
        self.ends_s = ends_s
        self.is_of_follower = False
        self.changes: list[bytes] | None = None
        """The keys of the rows that may have changed since the follower's earlier snapshot, or None if unknown."""
        self.pause: TimerHandle | None = None
        """The timer that ends the snapshot's write pause, or None.

        During the pause, the node acknowledges no writes.
        """


class Snapshots:
    """The snapshots that clients hold on this node."""

    def __init__(self, view: View, engine: Engine, backlog: Backlog, runtime: Runtime) -> None:
        self._view = view
        self._engine = engine
        self._backlog = backlog
        self._clock = runtime.clock
        self._timers = runtime.timers
        self._leases: list[_Lease] = []
        self._changed: ChangedRows[Link] = ChangedRows(engine.groups)
        self.last_backup_ms = int.from_bytes(engine.load_meta(_LAST_BACKUP) or b"", "big")
        """When a client last reported a complete backup, or 0 (R153)."""
        self.last_point_ms = int.from_bytes(engine.load_meta(_LAST_POINT) or b"", "big")
        """The instant of the last point that a continuous backup has reported, or 0 (R153)."""

    @property
    def count(self) -> int:
        """The number of open snapshots."""
        return len(self._leases)

    def requests(self) -> RequestHandlers:
        """Return the handlers of a backup tool's requests to take, keep and read a snapshot.

        A request to read waits in the queue of slow requests. Requests to take or keep a snapshot run at once, because
        they begin and end a pause in which the node acknowledges no writes.
        """
        return {
            m.TakeSnapshot: self._take,
            m.TakeMarkedSnapshot: self._take,
            m.KeepSnapshot: self._keep,
            **self._backlog.as_slow(
                {m.ReadSnapshot: self._read, m.LookUpRows: self._read, m.ListChanges: self._list_changes}
            ),
        }

    def tick(self, now_s: float) -> None:
        """Close each snapshot whose client has disconnected or whose lease has ended.

        If the disk or the database's journal is full, close all snapshots.
        """
        for link in self._changed.followers:
            if not link.is_open:
                self._changed.forget(link)
        for lease in list(self._leases):
            if not lease.link.is_open:
                self._close(lease)
                continue
            why = "its lease has ended" if now_s > lease.ends_s else self._lack_of_room()
            if lease.is_of_follower and self._engine.is_erasure_held:
                why = why or _ERASING
            if why:
                _log.warning("closing the snapshot of a backup, because %s", why)
                self._close(lease)

    def _lack_of_room(self) -> str:
        """Return why the node has no room for what a snapshot keeps, or ""."""
        if not self._engine.writable:
            return "its disk is full"
        if self._engine.footprint().is_journal_full:
            return "writes during a backup have filled SQLite's journal; back up while there are fewer writes"
        return ""

    def _take(self, request: Request, message: m.TakeSnapshot) -> None:
        if not 0 < message.pause_ms <= m.SNAPSHOT_PAUSE_MS_MAX:
            limit = m.SNAPSHOT_PAUSE_MS_MAX
            request.fail(codes.INVALID_REQUEST, f"a pause must last 1 to {limit} ms, got {message.pause_ms} ms")
            return
        is_of_follower = isinstance(message, m.TakeMarkedSnapshot)
        for earlier in list(self._leases):
            # A follower checks an earlier snapshot while it takes further ones.
            if earlier.link is request.link and (not is_of_follower or earlier.number == message.number):
                self._close(earlier)
        must_yield = is_of_follower and self._engine.is_erasure_held
        if obstacle := (_ERASING if must_yield else self._obstacle(message.epoch)):
            request.fail(codes.OVERLOADED, obstacle)
            return
        ends_s = self._clock.monotonic_s() + m.SNAPSHOT_LEASE_S
        lease = _Lease(request.link, message.number, self._engine.snapshot(), self._clock.wall_ms(), ends_s)
        lease.is_of_follower = is_of_follower
        self._leases.append(lease)
        self._engine.groups.pause()
        lease.pause = self._timers.call_later(message.pause_ms / 1000, partial(self._end_pause, lease))
        if isinstance(message, m.TakeMarkedSnapshot):
            changes = self._changed.on_snapshot(request.link, message.mark, message.since)
            lease.changes = changes
            count = m.CHANGES_UNKNOWN if changes is None else len(changes)
            request.reply(m.MarkedSnapshotReply(request.number, lease.time_ms, is_paused=1, changes=count))
        else:
            request.reply(m.SnapshotReply(request.number, lease.time_ms, is_paused=1))

    def _obstacle(self, epoch: int) -> str:
        """Return why no snapshot can be taken now, or ""."""
        membership = self._view.membership
        if membership.is_joint or not self._view.is_active:
            return "a membership change is in progress"
        if epoch != membership.number:
            return f"it has epoch {membership.number}, and the command has epoch {epoch}"
        if len(membership.live_nodes) < len(membership.ring.nodes):  # clients do not know the reduced replica sets
            return "a node that was declared dead is still in the ring"
        if why := self._lack_of_room():
            return why
        if self._engine.groups.is_paused or len(self._leases) >= SNAPSHOTS_MAX:
            return "other backups are running"
        return ""

    def _keep(self, request: Request, message: m.KeepSnapshot) -> None:
        if message.keep == m.BACKUP_COMPLETE:  # this report needs no open snapshot
            self._note_backup(request)
            return
        if message.keep == m.POINT_STORED:
            self._note_point(request, message.snapshot)
            return
        if (lease := self._renewed(request, message.snapshot)) is None:
            return
        was_paused = lease.pause is not None
        self._end_pause(lease)
        if not message.keep:
            self._close(lease)
        request.reply(m.SnapshotReply(request.number, lease.time_ms, int(was_paused)))

    def _note_backup(self, request: Request) -> None:
        self.last_backup_ms = self._clock.wall_ms()
        if self._engine.has_reserve:
            self._engine.put_meta(_LAST_BACKUP, self.last_backup_ms.to_bytes(8, "big"), sync=True, callback=None)
        request.reply(m.SnapshotReply(request.number, self.last_backup_ms, is_paused=0))

    def _note_point(self, request: Request, time_ms: int) -> None:
        # A time in the future would keep the alert silent after the follower has stopped.
        self.last_point_ms = max(0, min(time_ms, self._clock.wall_ms()))
        if self._engine.has_reserve:  # a power cut only makes the point seem older, so the write needs no sync
            self._engine.put_meta(_LAST_POINT, self.last_point_ms.to_bytes(8, "big"), sync=False, callback=None)
        request.reply(m.SnapshotReply(request.number, self.last_point_ms, is_paused=0))

    def _read(self, request: Request, message: m.ReadSnapshot | m.LookUpRows) -> None:
        if (lease := self._renewed(request, message.snapshot)) is None:
            return
        if isinstance(message, m.LookUpRows) and len(message.keys) > PAGE_ROWS_MAX:
            request.fail(codes.INVALID_REQUEST, f"a page has at most {PAGE_ROWS_MAX} keys, got {len(message.keys)}")
            return
        try:
            if isinstance(message, m.LookUpRows):
                states, more = lease.snapshot.lookup([key for key in message.keys if key < RING_PREFIX], _PAGE_BYTES)
            else:
                rows_max = min(max(1, message.limit), PAGE_ROWS_MAX)
                states, more = lease.snapshot.page(message.start, min(message.end, RING_PREFIX), rows_max, _PAGE_BYTES)
        except SnapshotLost as error:
            _log.warning("closing the snapshot of a backup, because %s; check the disk, and back up again", error)
            self._close(lease)
            request.fail(codes.INVALID_REQUEST, _CLOSED)
            return
        request.reply(m.SnapshotPage(request.number, [snapshot_row(key, state) for key, state in states], int(more)))

    def _list_changes(self, request: Request, message: m.ListChanges) -> None:
        if (lease := self._renewed(request, message.snapshot)) is None:
            return
        changes = lease.changes
        if changes is None or not 0 <= message.offset < len(changes):
            request.fail(codes.INVALID_REQUEST, f"the snapshot has no changed row at offset {message.offset}")
            return
        keys: list[bytes] = []
        size = 0
        for key in changes[message.offset : message.offset + _CHANGES_PAGE_KEYS]:
            keys.append(key)
            size += len(key)
            if size >= _PAGE_BYTES:
                break
        request.reply(m.ChangesPage(request.number, keys))

    def _renewed(self, request: Request, number: int) -> _Lease | None:
        """Renew and return the lease of the request's snapshot. If there is none, fail the request."""
        for lease in self._leases:
            if lease.link is request.link and lease.number == number:
                lease.ends_s = self._clock.monotonic_s() + m.SNAPSHOT_LEASE_S
                return lease
        request.fail(codes.INVALID_REQUEST, _CLOSED)
        return None

    def _end_pause(self, lease: _Lease) -> None:
        if lease.pause is not None:
            lease.pause.cancel()
            lease.pause = None
            self._engine.groups.resume()

    def _close(self, lease: _Lease) -> None:
        self._leases.remove(lease)
        self._end_pause(lease)
        lease.snapshot.close()


def snapshot_row(key: bytes, state: KeyState) -> m.SnapshotRow:
    """Return the row that a backup gets for a key: its latest accepted or committed record, and its eventual write.

    These determine the key's value (R15), and are usually the same on all replicas.
    """
    is_proposed = state.accepted_ballot > state.committed_ballot
    ballot = state.accepted_ballot if is_proposed else state.committed_ballot
    record = state.accepted if is_proposed else state.committed
    dedup_table = record.dedup_table if has_txn_state(record.dedup_table) else b""
    return key, ballot, record.body, dedup_table, state.overlay, int(state.settled and not is_proposed)
