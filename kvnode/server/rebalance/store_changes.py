"""Change the store settings on which the cluster has agreed (R120, R121).

The settings are part of the *epoch*, the numbered cluster configuration that also holds the ring. A change creates a
new epoch with the same ring, which is chosen, stored and announced like one for a membership change (`reconfiguration`,
`kvnode.server.cluster.epochs`). The agreed settings are the epoch's *store record*, which is unrelated to a key's
record. `View.membership` is the current `Epoch`, and `View.epoch` is its number.

A change of a store's type or `hash_tags` takes three epochs. It needs every node, because one node may hold the only
copy of a write:

1. The store is *fenced*: it takes no new writes. Each node finishes the writes that it has admitted, and reports that
   it holds no data of the store.
2. The epoch advances, so that replicas reject the messages that those writes left in flight. Each node reports again.
3. The new settings take effect. If a report was missing or showed data, the fence is lifted instead.

The node that was asked runs these steps. If it fails, any node lifts the fence after `FENCE_ABANDONED_S`.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from contextlib import closing
from math import inf
from typing import Any, Final, NamedTuple, cast

import msgpack  # type: ignore[import-untyped]

from kvclient.errors import ConfigError
from kvclient.wire.admin_replies import ChangeReply, SettingChange
from kvclient.wire.lock_keys import TOKENS
from kvclient.wire.stores import MAJORITY, R_MAJORITY_VERSION
from kvnode.config import DEFAULT_STORE, Limits, store_tables
from kvnode.core import membership, store_record
from kvnode.core.membership import ChangeRejected, Epoch, OutdatedPlan
from kvnode.core.model.row_key import partition_prefix
from kvnode.core.store_record import Change, StoreRecord, Tables
from kvnode.server import messages as m
from kvnode.server.cluster.identity import Identities
from kvnode.server.cluster.peers import ClientLink, Link
from kvnode.server.cluster.rpc import Inbox, Rpc, RpcTable, Steps, Waiting, sleep
from kvnode.server.cluster.timings import FENCE_ABANDONED_S, FENCED_S, HURRIED_REPORT_S, REPORT_S
from kvnode.server.coordinator.hints import store as hint_store
from kvnode.server.coordinator.request import Request
from kvnode.server.net.connection import SocketLink
from kvnode.server.rebalance.reconfiguration import Reconfiguration
from kvnode.server.replica.register_cache import Registers
from kvnode.server.runtime import Clock
from kvnode.server.security.audit import Audit
from kvnode.server.storage.engine import Engine, RowReader

_POLL_S: Final = 0.02


class StoreHasData(ChangeRejected):
    """The type or `hash_tags` of a store cannot change, because the store has data."""

    def __init__(self, text: str, store: str) -> None:
        super().__init__(text)
        self.store = store


class NoRecordYet(ChangeRejected):
    """A change of store settings was rejected because the cluster cannot agree on its first shared settings yet.

    Each node keeps using its own settings meanwhile.
    """


class Report(NamedTuple):
    """A node's reply to `StoreQuery`: its store settings, and which of the queried stores have data on it."""

    epoch: int
    ids: dict[str, int]
    is_drained: bool
    """Whether the node had finished all its writes to the fenced stores before it checked those stores for data.

    A store is fenced while its type or `hash_tags` is being changed.
    """
    holds: list[str]
    """The names of the queried stores that have data on the node."""
    tables: Tables
    """The node's own store settings; empty if it uses those that the cluster has decided."""
    only_tokens: list[str]
    """The stores in `holds` whose only data is the fencing token counter (R81)."""


Reports = dict[str, Report]


def has_data(engine: RowReader, partitions: int, store: str, besides: str = "") -> bool:
    """Return whether `engine` has a value, a tombstone, a proposal or a hinted write of `store`.

    The row of the key `besides` does not count.
    """
    for number in range(partitions):
        prefix = partition_prefix(number) + store.encode()
        ignored = prefix + b"\0" + besides.encode()
        with closing(engine.scan(prefix + b"\0", prefix + b"\1")) as rows:
            if any(
                key_state.accepted_ballot or key_state.committed_ballot or key_state.overlay
                for key, key_state in rows
                if key != ignored
            ):
                return True
    return hint_store.keeps_entries(engine, store)


class StoreChanges:
    """Validates and carries out changes of the store settings, and reports this node's part in them."""

    def __init__(
        self,
        rpcs: RpcTable,
        reconfiguration: Reconfiguration,
        identities: Identities,
        engine: Engine,
        registers: Registers,
        clock: Clock,
        limits: Limits,
        audit: Audit,
    ) -> None:
        self._rpcs = rpcs
        self._view = rpcs.peers.view
        self._reconfiguration = reconfiguration
        self._identities = identities
        self._engine = engine
        self._registers = registers
        self._clock = clock
        self._limits = limits
        self._audit = audit
        self._fenced_epoch = 0
        """The number of the latest epoch in which `tick` has found a fenced store."""
        self._abandoned_s = inf
        """The monotonic time from which the change of settings counts as abandoned, if that epoch is still current."""

    def handlers(self) -> dict[type[m.Message], Any]:
        """Return the handlers of this component, by message type."""
        return {m.StoreQuery: self.on_query}

    # -- reports

    def on_query(self, link: Link, query: m.StoreQuery) -> None:
        """Reply to a `StoreQuery` with this node's store settings and the queried stores that have data here."""

        def reply(report: Report) -> None:
            link.send(m.ProgressReply(query.number, report._asdict() | {"tables": store_tables.encoded(report.tables)}))

        self._report(query.stores, reply)

    def _report(self, stores: list[str], callback: Callable[[Report], object]) -> None:
        view = self._view
        epoch = view.epoch
        is_drained = view.fence.is_drained

        def on_written() -> None:
            holds = [store for store in stores if has_data(self._engine, view.partitions, store)]
            tables = {} if view.membership.stores.tables else view.store_tables
            only_tokens = [store for store in holds if not has_data(self._engine, view.partitions, store, TOKENS)]
            callback(Report(epoch, self._identities.bound, is_drained, holds, tables, only_tokens))

        if stores:
            self._registers.when_written(on_written)
        else:
            on_written()

    def _gather(self, rpc: Rpc, stores: list[str]) -> Waiting[Reports]:
        """Query this node and its peers about `stores`, and return their reports by node name.

        A node that does not reply in time is left out. If `stores` is empty, a suspected node gets less time.
        """
        view = self._view
        now_s = self._clock.monotonic_s()
        others = tuple(view.others)
        reports: Reports = {}
        rpc.send(others, now_s + (REPORT_S if stores else HURRIED_REPORT_S), _query, stores)
        for _ in others:
            index, reply = yield from self._reconfiguration.next_report(rpc, now_s)
            if isinstance(reply, m.ProgressReply):
                try:
                    reports[view.names[index]] = _parse_report(reply.stats)
                except ValueError as error:
                    rpc.protocol_error = m.MessageError(str(error))
        own: Inbox[Report] = Inbox(rpc)
        rpc.renew(self._clock.monotonic_s() + REPORT_S)
        self._report(stores, own.put)
        if (report := (yield from own.get_before_deadline())) is not None:
            reports[view.names[view.local]] = report
        return reports

    # -- operator requests

    def change(self, request: Request, change: m.ChangeMembership) -> None:
        """Handle a request to replace all store settings or to declare stores. Reply with the changes or an error."""
        rpc = self._rpcs.begin(request)
        rpc.run(self._change(rpc, request, change))

    def _change(self, rpc: Rpc, request: Request, change: m.ChangeMembership) -> Steps:
        is_dry = bool(change.options & m.CHANGE_DRY_RUN)
        is_declaring = change.what == m.DECLARE_STORES
        request.may_have_effect = not is_dry
        changes: list[Change] = []
        before = self._view.membership
        stats: ChangeReply = {"has_record": bool(before.stores.tables)}
        try:
            membership.check_planned_for(before, change.options >> m.CHANGE_IF_EPOCH_SHIFT)
            requested = self._parse(change.ring)
            if isinstance(link := request.link, SocketLink) and link.greeting.get("version", 0) < R_MAJORITY_VERSION:
                requested = self._keeping_majority(requested)
            wanted = self.without_postponed_majority(requested)
            stats["is_postponed"] = wanted != requested
            if is_declaring:  # a declaration only adds missing stores, so the existing ones keep their settings
                wanted = {**wanted, **self._view.store_tables}
            # If `decide` rejects the change, the reply still lists what it would have done. Settings without the
            # default store are incomplete, and cannot be compared.
            if DEFAULT_STORE in wanted:
                changes = store_record.differences(self._view.store_tables, wanted)
            changes = yield from self.decide(rpc, wanted, is_forced=not is_declaring, is_dry=is_dry)
            for store, key, was, now in () if is_dry else changes:
                self._audit.note("setting", cast(ClientLink, request.link), store=store, key=key, was=was, now=now)
        except ChangeRejected as refusal:
            stats |= {"refused": str(refusal), "has_no_record": isinstance(refusal, NoRecordYet)}
            stats["is_outdated"] = isinstance(refusal, OutdatedPlan)
        epoch = before if is_dry else self._view.membership
        stats |= {
            "epoch": epoch.number,
            "store_changes": [
                SettingChange(store=store, key=key, was=was, now=now) for store, key, was, now in changes
            ],
        }
        request.reply(m.Result(request.number, stats))

    def _keeping_majority(self, tables: Tables) -> Tables:
        """Return the `tables` of a command of release 0.13, which sends 1 in place of `r = "majority"` (R257)."""
        kept = dict(tables)
        for name, table in tables.items():
            store = self._view.stores.get(name, self._view.stores[DEFAULT_STORE])
            if store.r == MAJORITY and table["r"] == 1:
                kept[name] = {**table, "r": MAJORITY}
        return store_record.with_classic_r(kept)

    def _parse(self, packed: bytes) -> Tables:
        try:
            tables = store_tables.decoded(store_record.tables_from_plain(msgpack.unpackb(packed)))
            for store, table in tables.items():
                store_tables.check_table(store, table, self._limits)
        except (ConfigError, ValueError, msgpack.exceptions.UnpackException) as error:
            raise ChangeRejected(str(error) or "malformed store settings") from error
        return store_tables.with_defaults(tables)

    # -- deciding

    @property
    def awaited_upgrades(self) -> list[str]:
        """The nodes that have last run a release without `r = "majority"`."""
        older = self._identities.older_than(R_MAJORITY_VERSION)
        return [name for name in older if self._identities.last_version(name)]

    def without_postponed_majority(self, wanted: Tables) -> Tables:
        """Return `wanted`, except that the stores with `r = 1` keep it until the last node is upgraded (R257)."""
        held_back = store_record.keeping_r_1(wanted, self._view.store_tables)
        return held_back if held_back != wanted and self.awaited_upgrades else wanted

    def decide(self, rpc: Rpc, wanted: Tables, *, is_forced: bool, is_dry: bool = False) -> Waiting[list[Change]]:
        """Get the cluster to agree on the store settings `wanted`, and return the changes. Raises ChangeRejected.

        `wanted` must be derived from the settings that this node uses at the time of the call. With `is_dry`, the
        change is only checked.

        Until the cluster first agrees on settings, the nodes' files may differ. Such a difference is an error unless
        `is_forced` is true, in which case `wanted` overrides it.
        """
        if DEFAULT_STORE not in wanted:
            raise ChangeRejected(f"the store settings lack [stores.{DEFAULT_STORE}]")
        epoch = self._view.membership
        current = self._view.store_tables
        retyped = store_record.retyped(current, wanted)
        if len(retyped) > m.QUERIED_STORES_MAX:
            raise ChangeRejected(
                f"one change can set the types of {m.QUERIED_STORES_MAX} stores, not of {len(retyped)}"
            )
        reports = yield from self._gather(rpc, retyped)
        if any(report.epoch > epoch.number for report in reports.values()):
            raise _concurrent_change()
        changes = store_record.differences(current, wanted)
        changes += _overridden(changes, wanted, reports, is_forced=is_forced)
        if not changes:
            return []
        _check_no_data(reports, current, wanted)
        try:
            store_tables.check_size(wanted, self._limits)
        except ConfigError as error:  # without a record, each node can still use the settings of its own file
            raise (ChangeRejected if epoch.stores.tables else NoRecordYet)(str(error)) from error
        if not (is_forced or retyped) and self._others_use(wanted, reports):
            raise NoRecordYet("the other nodes already use these settings; choose them with `kvnode apply`")
        epoch = self._check_ready(epoch, reports, retyped)
        self._check_versions(changes)
        if is_dry:
            return changes
        if retyped:
            epoch = yield from self._fence_and_drain(rpc, epoch, retyped, wanted)
        record = store_record.next_record(epoch.stores, store_tables.encoded(wanted), changes, epoch.number + 1)
        epoch = yield from self._advance(rpc, epoch, record)
        yield from self._await_adoption(rpc, epoch)
        return changes

    def _others_use(self, tables: Tables, reports: Reports) -> bool:
        """Return whether this node has peers, and all of them already use the store settings `tables`.

        In that case the settings need not be recorded in the epoch. Recording them would prevent a rollback to an older
        release.
        """
        names = [self._view.names[index] for index in self._view.others]
        return bool(names) and all(name in reports and reports[name].tables == tables for name in names)

    def _check_ready(self, epoch: Epoch, reports: Reports, retyped: list[str]) -> Epoch:
        """Check that the store settings can change now. Raises ChangeRejected if not, as when too few nodes are up.

        Returns `epoch` with the nodes' ids and addresses filled in (R44), as the basis for the next epoch. `retyped`
        names the stores whose type or `hash_tags` would change.
        """
        # Every epoch after the first names each node's data directory (R44), which only a handshake reveals.
        peers = [node for node in epoch.ring.nodes if node.id != self._identities.own.name]
        if unknown := [node.id for node in peers if not node.node_id and node.id not in self._identities.bound]:
            raise NoRecordYet(
                "the cluster can decide store settings only after every node has connected once;"
                f" start {' and '.join(unknown)} first"
            )
        self._reconfiguration.check_majority("a change of store settings")
        membership.check_idle(epoch)
        if retyped and (missing := self._missing(reports)):
            raise ChangeRejected(
                f'the type or hash_tags of store "{retyped[0]}" can be set only while every node is up, because a node'
                f" may hold the only copy of a write; start {' and '.join(missing)}, or remove a lost node with"
                " `kvnode leave NODE --dead`"
            )
        return self._reconfiguration.bind(epoch, {name: {"ids": report.ids} for name, report in reports.items()})

    def _check_versions(self, changes: list[Change]) -> None:
        """Raise ChangeRejected if some node is too old for a changed setting, which it would ignore (R197)."""
        for store, key, _, now in changes:
            if outdated := self._identities.older_than(store_tables.needed_version(key, now)):
                raise ChangeRejected(
                    f'store "{store}" can have {key} = {json.dumps(now)} only when every node supports it; upgrade and'
                    f" start {' and '.join(outdated)} first"
                )

    def _missing(self, reports: Reports) -> list[str]:
        return [node.id for node in self._view.membership.live_nodes if node.id not in reports]

    def _fence_and_drain(self, rpc: Rpc, epoch: Epoch, stores: list[str], wanted: Tables) -> Waiting[Epoch]:
        """Fence `stores`, and return an epoch in which they are known to be empty. Raises ChangeRejected."""
        # A write of the first epoch may reach a replica after its report. In the second, replicas reject such writes.
        for _ in range(2):
            epoch = yield from self._advance(rpc, epoch, epoch.stores._replace(fenced=tuple(stores)))
            try:
                yield from self._await_empty(rpc, epoch, wanted)
            except ChangeRejected:
                yield from self._lift(rpc, epoch)
                raise
        return epoch

    def _await_empty(self, rpc: Rpc, epoch: Epoch, wanted: Tables) -> Steps:
        """Wait until every node reports that the stores fenced in `epoch` are empty and have no writes in progress."""
        until_s = self._clock.monotonic_s() + FENCED_S
        while self._view.membership.number <= epoch.number:
            reports = yield from self._gather(rpc, list(epoch.stores.fenced))
            _check_no_data(reports, self._view.store_tables, wanted)
            ready = {name: each for name, each in reports.items() if each.epoch == epoch.number and each.is_drained}
            if not (missing := self._missing(ready)):
                return
            if self._clock.monotonic_s() > until_s:
                raise ChangeRejected(
                    f'{" and ".join(missing)} did not confirm in time that store "{epoch.stores.fenced[0]}" has no data'
                    " and no write in progress; nothing was changed, so try again"
                )
            yield from sleep(_POLL_S)
        raise _concurrent_change()

    def _await_adoption(self, rpc: Rpc, epoch: Epoch) -> Steps:
        """Wait briefly until the responsive nodes adopt `epoch`, so that the client's next request sees the change."""
        until_s = self._clock.monotonic_s() + REPORT_S
        while self._clock.monotonic_s() < until_s:
            reports = yield from self._gather(rpc, [])
            if all(report.epoch >= epoch.number for report in reports.values()):
                return
            yield from sleep(_POLL_S)

    def _advance(self, rpc: Rpc, epoch: Epoch, record: StoreRecord) -> Waiting[Epoch]:
        """Propose the epoch after `epoch` with the store settings `record`, and return it once it is chosen.

        Raises ChangeRejected.
        """
        if self._view.membership.number != epoch.number:
            raise _concurrent_change()
        following = epoch._replace(number=epoch.number + 1, stores=record)
        if failure := (yield from self._reconfiguration.propose(rpc, following)):
            raise ChangeRejected(failure)
        return following

    def _lift(self, rpc: Rpc, epoch: Epoch) -> Steps:
        """Propose a new epoch that lifts the fence of `epoch`'s stores. Their settings do not change.

        If the proposal fails, `tick` tries again later.
        """
        try:
            yield from self._advance(rpc, epoch, epoch.stores._replace(fenced=()))
        except ChangeRejected:
            return

    def tick(self, now_s: float) -> None:
        """Allow writes to a store again if the change of settings that fenced it was abandoned."""
        epoch = self._view.membership
        if not epoch.stores.fenced:
            return
        if epoch.number != self._fenced_epoch:  # the change has taken a step, so its time starts again
            self._fenced_epoch = epoch.number
            self._abandoned_s = now_s + FENCE_ABANDONED_S
        elif now_s > self._abandoned_s:
            self._abandoned_s = now_s + FENCE_ABANDONED_S  # the time of the next try, in case this one fails
            rpc = self._rpcs.begin()
            rpc.run(self._lift(rpc, epoch))


def _overridden(changes: list[Change], wanted: Tables, reports: Reports, *, is_forced: bool) -> list[Change]:
    """Return the additional changes that `wanted` makes on nodes whose cluster files have different store settings.

    Settings that are already in `changes` are left out. Unless `is_forced` is true, any additional change raises
    NoRecordYet.
    """
    known = {(change.store, change.key) for change in changes}
    found = []
    for name, report in sorted(reports.items()):
        for change in store_record.differences(report.tables, wanted) if report.tables else ():
            if (change.store, change.key) in known:
                continue
            if not is_forced:
                raise NoRecordYet(
                    f"the nodes' files disagree: {change.contrast('the file here', f'that of {name}')}; choose the"
                    " settings with `kvnode apply`"
                )
            known.add((change.store, change.key))
            found.append(change)
    return found


def _check_no_data(reports: Reports, current: Tables, wanted: Tables) -> None:
    """Raise StoreHasData if `wanted` changes the type or `hash_tags` of a store that has data on some node."""
    for store, key, was, now in store_record.differences(current, wanted):
        holders = sorted(name for name, report in reports.items() if store in report.holds)
        if key in store_record.LAYOUT_KEYS and holders:
            has_only_tokens = all(store in reports[name].only_tokens for name in holders)
            if has_only_tokens and key == "hash_tags":  # the counter's key has no tag, so it stays in its partition
                continue
            if has_only_tokens and was == "value":
                raise StoreHasData(
                    f'the type of store "{store}" cannot change from "value" to {json.dumps(now)}, because a lock or a'
                    f" restore has created its hidden key {TOKENS}, which must stay so that no fencing token is reused;"
                    f' set type = "value" in [stores.{store}] of the cluster file, and use another store for the new'
                    " type",
                    store,
                )
            what, access = ("type", "be read as the new type") if key == "type" else ("setting", "be found afterwards")
            remedy = f"set {key} = {json.dumps(was)} in [stores.{store}] of the cluster file"
            if store in wanted:
                remedy += f", and use another store for the new {what}"
                remedy += " (`kvnode export` and `import` can copy the values)"
            raise StoreHasData(
                f'the {key} of store "{store}" cannot change from {json.dumps(was)} to {json.dumps(now)}, because the'
                f" store has data on {', '.join(holders)}, which could not {access} (deleted keys count until they are"
                f" purged); {remedy}",
                store,
            )


def _concurrent_change() -> ChangeRejected:
    return OutdatedPlan("the ring or the store settings were changed concurrently; try again")


def _query(number: int, epoch: int, stores: list[str]) -> m.StoreQuery:
    return m.StoreQuery(number, stores)


def _parse_report(stats: dict[str, Any]) -> Report:
    """Parse a peer's reply to `StoreQuery`. Raises ValueError if it is malformed."""
    kinds = {"epoch": int, "ids": dict, "is_drained": bool, "holds": list, "tables": dict, "only_tokens": list}
    if any(type(stats.get(field)) is not kind for field, kind in kinds.items()):
        raise ValueError("report on the store settings has missing or invalid fields")
    tables = store_tables.with_defaults(store_record.tables_from_plain(stats["tables"]))
    if tables and DEFAULT_STORE not in tables:
        raise ValueError("report on the store settings lacks the default store")
    return Report(stats["epoch"], stats["ids"], stats["is_drained"], stats["holds"], tables, stats["only_tokens"])
