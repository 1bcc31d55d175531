"""Apply edits of the store settings in this node's cluster file to the whole cluster (R122).

At a start or reload, a three-way merge (`core.store_record`) finds the file's edits. An edit is a setting that has
changed in the file but not in the cluster. The node proposes the edits until the cluster accepts or refuses them, and
uses the cluster's settings meanwhile. It then saves the file's settings as the base of the next merge. If it crashes
before saving them, it repeats the merge.

Until the cluster first agrees on settings, each node also saves its current settings on its own disk. Release 0.3
ignores both the merge base and these saved settings.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Callable
from math import inf
from typing import Final, NamedTuple

import msgpack  # type: ignore[import-untyped]

from kvclient.wire.handshake import Greeting
from kvclient.wire.status import SettingsStatus
from kvnode.config import store_tables
from kvnode.core import store_record
from kvnode.core.membership import ChangeRejected
from kvnode.core.store_record import FileMemory, Tables
from kvnode.server.cluster.rpc import Rpc, RpcTable, Steps
from kvnode.server.cluster.view import crdt_types, ring_key
from kvnode.server.rebalance.store_changes import NoRecordYet, StoreChanges, StoreHasData, has_data
from kvnode.server.runtime import Clock
from kvnode.server.storage.engine import Engine, RowReader

TYPES_META: Final = "types"
"""The storage metadata key under which a node saves the types of its CRDT stores. Release 0.3 uses it too.

It is written only until the cluster first agrees on its store settings.
"""
_META: Final = "store-file"
_RETRY_S_MIN: Final = 0.1
_RETRY_S_MAX: Final = 2.0
_ANNOUNCE_S: Final = 5.0
"""Maximum time for which a starting node delays reporting to its process that it has begun to serve.

The node delays the report until the cluster has accepted or refused the store settings edited in its cluster file.
"""
_LISTED_MAX: Final = 8

_log: Final = logging.getLogger("kvnode")


class Saved(NamedTuple):
    """The state that a node saves on its own disk to track the store settings.

    `memory` is the node's earlier view of its cluster file, against which it detects edits. `own` has the settings that
    the node uses until the cluster agrees on shared ones.
    """

    memory: FileMemory
    own: Tables
    """The node's own store settings while the cluster has not decided any; otherwise empty."""


def load_saved(engine: RowReader) -> Saved | None:
    """Load the saved local state for store settings. Return None if it is missing or obsolete."""
    if not (packed := engine.load_meta(_META)):
        return None
    tables, changed_in, agreed, own = msgpack.unpackb(packed, use_list=False)
    if own and crdt_types(own) != json.loads(engine.load_meta(TYPES_META) or b"{}"):
        return None  # release 0.3 has run here since, with other types
    return Saved(FileMemory(store_tables.with_defaults(tables), changed_in, agreed), store_tables.with_defaults(own))


class StoreFile:
    """Proposes to the cluster the edits that an operator has made to the store settings in this node's cluster file."""

    def __init__(
        self,
        rpcs: RpcTable,
        changes: StoreChanges,
        engine: Engine,
        clock: Clock,
        saved: Saved | None,
        on_stores: Callable[[], None],
    ) -> None:
        """Create the tracker of edits to the cluster file's store settings. The caller must call `load` next.

        `on_stores` is called when this node switches to other store settings without a decision by the cluster.
        """
        self._rpcs = rpcs
        self._peers = rpcs.peers
        self._view = rpcs.peers.view
        self._changes = changes
        self._engine = engine
        self._clock = clock
        self._saved = saved
        self._on_stores = on_stores
        self._loaded: Tables | None = None
        """The store settings that were read from the cluster file at the latest start or reload.

        It becomes None once the cluster has accepted or refused the edits in them.
        """
        self._postponed: Tables | None = None
        """The settings of the latest start or reload, while their `r = "majority"` waits for an upgrade (R257)."""
        self._on_disk: Tables = {}
        self._refused: dict[str, str] = {}
        """The reason for each store whose edit was refused."""
        self._obstacle = ""
        """Why the latest proposal of the file's edits failed, if it will be retried; otherwise ""."""
        self._is_proposing = False
        self._next_s = 0.0
        self._retry_s = _RETRY_S_MIN
        self._announce: Callable[[], None] | None = None
        self._announce_s = inf

    def load(self, file: Tables) -> None:
        """Load the cluster file's store settings at a start or reload, so that `tick` proposes their edits."""
        self._on_disk = file
        self._begin_merge(file)

    def _begin_merge(self, file: Tables) -> None:
        self._loaded = self._changes.without_postponed_majority(file)
        self._postponed = None if self._loaded == file else file
        if self._postponed is not None:
            nodes = " and ".join(self._changes.awaited_upgrades)
            _log.info("the stores for which the cluster file states no r keep r = 1 until the upgrade of %s", nodes)
        self._refused = {}
        self._obstacle = ""
        self._next_s = 0.0
        self._retry_s = _RETRY_S_MIN
        self._fence(self._wanted())

    def observe(self, file: Tables) -> None:
        """Record the cluster file's current store settings, without proposing them to the cluster.

        A later reload compares the file with this record to find the edited settings. Call this method whenever the
        file or the cluster's settings change.
        """
        self._on_disk = file
        if self._saved is not None:
            view = self._view
            self._save(
                store_record.observe(self._saved.memory, file, view.store_tables, view.membership.stores.changed_in)
            )
        self._fence(self._wanted())

    def when_decided(self, announce: Callable[[], None]) -> None:
        """Call `announce` once the cluster has accepted or refused the cluster file's edits of store settings.

        If that takes longer than `_ANNOUNCE_S` seconds, `announce` is called anyway.
        """
        now_s = self._clock.monotonic_s()
        self._resume_after_upgrade()
        self._announce = announce
        self._announce_s = now_s + _ANNOUNCE_S
        if self._wanted() == self._view.store_tables:
            self._announce_s = now_s
        self.tick(now_s)

    def tick(self, now_s: float) -> None:
        """Propose the cluster file's pending edits of store settings. The node must be serving.

        Once none remain, save the file's settings as the base against which later edits are detected.
        """
        if self._announce is not None and now_s >= self._announce_s:
            announce, self._announce = self._announce, None
            announce()
        self._resume_after_upgrade()
        if self._loaded is None or self._is_proposing or now_s < self._next_s:
            return
        wanted = self._wanted()
        self._fence(wanted)
        if wanted != self._view.store_tables:
            self._is_proposing = True
            rpc = self._rpcs.begin()
            rpc.run(self._propose(rpc, wanted))
            return
        self._obstacle = ""
        self._announce_s = now_s
        if self._is_up_to_date():
            self._finish(self._loaded)

    def _resume_after_upgrade(self) -> None:
        if self._postponed is not None and not self._changes.awaited_upgrades:
            # The operator may have added `r = 1` to the file since it was loaded.
            self._begin_merge(store_record.keeping_r_1(self._postponed, self._on_disk))

    def _wanted(self) -> Tables:
        """Return the store settings in use, with the cluster file's pending edits applied.

        Refused edits are left out.
        """
        current = self._view.store_tables
        if self._loaded is None or self._saved is None:
            return current
        merged = store_record.merge(self._saved.memory, self._loaded, current, self._view.membership.stores.changed_in)
        return store_record.except_stores(merged, current, self._refused)

    def _fence(self, wanted: Tables) -> None:
        self._view.fence.set_wanted(store_record.retyped(self._view.store_tables, wanted))

    def _is_up_to_date(self) -> bool:
        """Return whether this node is connected to a majority, and no connected node has a later epoch."""
        view = self._view
        peers = self._peers
        number = view.membership.number
        is_behind = any(peer.link is not None and (peer.epoch or 0) > number for peer in peers.nodes)
        return not is_behind and view.of_key(ring_key(number)).voters.can_complete_round(peers.up)

    def _propose(self, rpc: Rpc, wanted: Tables) -> Steps:
        """Propose the file's edits, starting with those that change no store's type.

        A change of type goes last, because it needs every node and may have to wait for one.
        """
        view = self._view
        current = view.store_tables
        same_types = store_record.except_stores(wanted, current, store_record.retyped(current, wanted))
        try:
            proposal = wanted if same_types == current else same_types
            for change in (yield from self._changes.decide(rpc, proposal, is_forced=False)):
                _log.info("applied an edit of the cluster file: %s", change.describe())
            self._obstacle = ""
        except StoreHasData as refusal:
            _log.error("an edit of the cluster file is ignored: %s", refusal)
            self._refused[refusal.store] = str(refusal)
        except ChangeRejected as obstacle:
            if isinstance(obstacle, NoRecordYet) and same_types != current and view.store_tables is current:
                self._use(same_types)
            elif str(obstacle) != self._obstacle:
                self._obstacle = str(obstacle)
                _log.info("an edit of the cluster file has to wait: %s", obstacle)
            self._next_s = self._clock.monotonic_s() + self._retry_s
            self._retry_s = min(2 * self._retry_s, _RETRY_S_MAX)
        finally:
            self._is_proposing = False

    def _use(self, tables: Tables) -> None:
        """Make this node use the store settings `tables`, without a decision by the cluster.

        Does nothing if the cluster has already agreed on settings.
        """
        view = self._view
        if self._saved is not None and view.is_active and view.membership.stores == store_record.NO_RECORD:
            view.use_own_stores(tables)
            self._save(self._saved.memory)
            self._on_stores()

    def on_handshake(self, fields: Greeting) -> None:
        """Switch to the store types in this node's cluster file, if a peer's handshake shows that the peer uses them.

        The peer rejects nodes with other store types, so without the switch this node could never connect and propose
        the change. This happens only before the cluster has agreed on settings. Until then, a peer can take the types
        from its own file, at its first start after an upgrade from release 0.3 or older.
        """
        view = self._view
        if self._loaded is None or fields["epoch"] != view.membership.number or fields["placing"] == view.digest:
            return
        wanted = self._wanted()
        stores = store_record.retyped(view.store_tables, wanted)
        if (
            fields["placing"] == view.digest_with(wanted)
            and set(store_record.tagged(wanted)) == view.tagged  # keys move only behind a decided fence (R163)
            and view.fence.is_drained
            and not any(has_data(self._engine, view.partitions, store) for store in stores)
        ):
            self._use(wanted)

    def _finish(self, file: Tables) -> None:
        self._loaded = None
        current = self._view.store_tables
        changed_in = self._view.membership.stores.changed_in
        earlier = {} if self._saved is None else self._saved.memory.changed_in
        self._save(store_record.after_merge(earlier, file, self._on_disk, current, changed_in))
        if differences := self._differences(file):
            _log.warning("using the cluster's store settings, not those of the file: %s", "; ".join(differences))
        self.observe(self._on_disk)

    def _save(self, memory: FileMemory) -> None:
        saved = Saved(memory, {} if self._view.membership.stores.tables else self._view.store_tables)
        if saved == self._saved:
            return
        self._saved = saved
        stored = [*memory._replace(tables=store_tables.encoded(memory.tables)), store_tables.encoded(saved.own)]
        self._engine.put_meta(_META, msgpack.packb(stored), sync=False, callback=None)
        if saved.own:
            self._engine.put_meta(TYPES_META, json.dumps(crdt_types(saved.own)).encode(), sync=False, callback=None)

    def _differences(self, file: Tables) -> list[str]:
        changes = store_record.differences(self._view.store_tables, file)
        return [change.contrast("the file", "the cluster") for change in changes[:_LISTED_MAX]]

    def stats(self) -> SettingsStatus:
        """Return the STATUS fields for the store settings."""
        view = self._view
        current = self._view.store_tables
        on_disk = self._changes.without_postponed_majority(self._on_disk)
        differences = self._differences(on_disk)
        merged = current
        if differences and self._saved is not None:
            merged = store_record.merge(self._saved.memory, on_disk, current, view.membership.stores.changed_in)
        return {
            "stores_differ": differences,
            "has_edits": merged != current,
            "is_upgrading": bool(self._changes.awaited_upgrades),
            "is_proposing": self._wanted() != view.store_tables,
            "reason": self._obstacle or next(iter(self._refused.values()), ""),
            "own_stores": {} if view.membership.stores.tables else store_tables.without_defaults(view.store_tables),
        }
