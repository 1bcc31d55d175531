"""The commands `plan` and `apply`, which update the store settings and the ring from the cluster file.

Exit codes: 0 done; 1 aborted; 2 not confirmed; 4 rejected, or nothing to change.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn

import click

from kvclient import ConfigError, KvError
from kvclient.wire import client_messages as m
from kvclient.wire.admin_replies import ChangeReply
from kvnode import config as configuration
from kvnode.local import statefile
from kvnode.local.plan import DEFAULT_CONFIG, DEFAULT_DATA_DIR
from kvnode.local.statefile import LocalError
from kvnode.tools.admin import addresses, output
from kvnode.tools.cli.base import command
from kvnode.tools.cli.change_runner import QUERY, REFUSED, START_S, ChangeRequest, ChangeRunner
from kvnode.tools.cli.options import ClusterOptions, json_option, target_options
from kvnode.tools.cli.ring import change_options
from kvnode.util import shell

if TYPE_CHECKING:
    from kvnode.config import Config, NodeConfig
    from kvnode.core.store_record import Change
    from kvnode.tools.admin.store_settings import Outcome

_ATTEMPTS = 3
"""Maximum attempts to apply store settings, if the cluster's configuration keeps changing after the dry run."""

unchanged_option = click.option(
    "--unchanged-ok", is_flag=True, help="Exit with code 0 instead of 4 if the cluster already matches the file."
)


@command("plan", short_help="Show what `apply` would change.")
@target_options
@json_option
@unchanged_option
def plan(cluster: ClusterOptions, as_json: bool, unchanged_ok: bool) -> None:
    """Show how an edited cluster file would change the store settings and the ring.

    The command warns of the consequences, such as evicted data, refused writes or weaker guarantees. For the ring, it
    also shows how much data moves, and which failures the new ring survives.
    """
    _apply(cluster, dry_run=True, yes=False, as_json=as_json, unchanged_ok=unchanged_ok)


@command("apply", short_help="Update the store settings and the ring from the cluster file.")
@change_options
@unchanged_option
@click.option(
    "--allow-other-cluster",
    is_flag=True,
    help="Proceed even if the file has no address of the cluster that --address or KVNODE_URL selects.",
)
def apply(cluster: ClusterOptions, **flags: bool) -> None:
    """Update the running cluster from the cluster file: the stores and their settings, zones, weights and added nodes.

    Nodes, gateways and connected clients follow without a restart. A store that is missing from the file gets the
    settings of "default". The type of a store can change only while it has no data and every node is up.

    The new ring also spreads the replicas over the hosts of each zone, if the present one does not. Nodes that are
    missing from the file are not removed; use `kvnode leave` for that.

    The command makes only the changes that it has shown. If the cluster is changed meanwhile, it exits with code 4.
    """
    _apply(cluster, **flags)


def _apply(cluster: ClusterOptions, **flags: bool) -> None:
    """Apply the cluster file that the user edits, not the effective configuration that `kvnode up` derived from it."""
    from kvnode.tools.admin import pending_edits

    file = cluster.config or (cluster.data_dir / statefile.CONFIG_FILE if cluster.data_dir else DEFAULT_CONFIG)
    if not (cluster.config or cluster.data_dir or file.exists()):
        file = DEFAULT_DATA_DIR / statefile.CONFIG_FILE
    found = cluster.target  # first, because it explains a missing file best
    runner = ApplyRunner(cluster, file, configuration.load(file), **flags)
    try:
        runner.apply()
    finally:  # most outcomes end with an exit code, also "nothing to change"
        if found.data_dir and statefile.is_supervised(found.data_dir):
            _note_other_edits(cluster, found.data_dir, runner)
        elif found.data_dir:
            pending_edits.note_other_data_dir(cluster.config, cluster.data_dir)


def _note_other_edits(cluster: ClusterOptions, directory: Path, runner: ApplyRunner) -> None:
    from kvnode.tools.admin import in_effect, pending_edits

    file = pending_edits.user_file(directory, cluster.config, cluster.data_dir)
    # With only --data-dir, the command has read the saved copy, and has not seen the user's edits at all.
    has_read_edits = file is None or cluster.config is not None or cluster.data_dir is None
    with suppress(ConfigError, LocalError):  # the command has done its work, and must not fail now
        effect = asyncio.run(in_effect.ask(directory, settle=runner.has_reloaded, suspected=runner.down_nodes))
        for message in pending_edits.silent_nodes(effect):
            output.notice(message)
        for pending in pending_edits.of_cluster(effect, file):
            if not (pending.is_shown_by_plan and has_read_edits) and pending.message != runner.refusal:
                output.notice(pending.message)


COMMANDS = (plan, apply)


class ApplyRunner(ChangeRunner):
    """Runs `kvnode plan` or `kvnode apply`.

    It checks the new store settings and the new ring before it changes anything, and changes the store settings first.
    Only the W and R of a store whose N falls change last, because they may not overlap among the old replicas (R155).
    """

    def __init__(
        self,
        cluster: ClusterOptions,
        file: Path,
        config: Config,
        *,
        unchanged_ok: bool,
        allow_other_cluster: bool = False,
        **flags: bool,
    ) -> None:
        """Prepare to plan or apply the cluster file `file`, whose parsed content is `config`."""
        from kvnode.config import store_tables
        from kvnode.core.membership import pack_ring
        from kvnode.server.cluster.view import ring_record

        super().__init__(
            cluster.target, ChangeRequest("apply", str(file), ring=pack_ring(ring_record(config))), **flags
        )
        self._cluster = cluster
        self._config = config
        self._unchanged_ok = unchanged_ok
        self._allow_other_cluster = allow_other_cluster
        self._tables = store_tables.to_tables(config.stores)
        """The file's store settings, in the form in which a change sends them."""
        self._fields = store_tables.to_welcome(config.stores)
        """The same settings, in the form in which the nodes report them."""
        self._previewed: Outcome | None = None
        """The changes of store settings that were previewed to the user, or None if the settings stay as they are."""
        self._deferred: list[Change] = []
        """The changes of W and R that wait for the new ring."""
        self._extra = {"store_changes": [], "consequences": []}
        self._unlisted: list[str] = []
        """The members that the file omits."""
        self.refusal = ""
        """The message about renamed nodes, if the file was rejected for them."""
        self.has_reloaded = False
        """Whether the nodes of a local cluster were told to reload."""

    def apply(self) -> None:
        """Preview the file's store settings and its ring, and apply them."""
        before = self._ask(QUERY)
        # Without a configuration in the target, the file and the cluster were selected separately.
        unchanged = self._check_cluster(before) if self._found.config is None else None
        if self._supervised:
            self._check_names(before)
        members = {node["name"] for node in before["nodes"]}
        new_nodes = [node.id for node in self._config.nodes if node.id not in members]
        listed = {node.id for node in self._config.nodes}
        self._unlisted = [node["name"] for node in before["nodes"] if node["stays"] and node["name"] not in listed]
        self._warn_of_unlisted()
        self._warn_of_quorums()
        if unchanged is not None:  # a second comparison could find a new difference, which the file must not undo
            self._reject(unchanged)
        planned = self._send_stores(dry_run=True)
        if planned.is_postponed:
            self._warn(["the stores for which the file states no r keep r = 1 until every node is upgraded"])
        if planned.changes or planned.refused:
            self._apply_with_stores(planned, new_nodes)
            return
        if not self._dry_run:
            self._update_supervisor(is_final=True)
        self.run(*new_nodes)

    def _apply_with_stores(self, planned: Outcome, new_nodes: Sequence[str]) -> None:
        """Continue `apply` for a file whose store settings differ. `planned` is the result of their dry run."""
        self._extra["store_changes"] = planned.to_json()
        if not self._as_json and planned.changes:
            output.echo(output.paragraphs([change.describe() for change in planned.changes]))
        ring = self._ask(self._request, m.CHANGE_DRY_RUN)
        keeps_ring = ring.get("is_unchanged", planned.is_unsupported and "refused" in ring and not new_nodes)
        if planned.refused and (keeps_ring or not planned.is_unsupported):
            self._reject({"refused": planned.refused})
        if planned.refused:  # the cluster cannot decide on settings yet, but its ring can change without them
            output.notice(f"the store settings stay as they are: {planned.refused}")
            self._extra["store_changes"] = []
        else:
            self._previewed = planned
            self._warn_of_settings(planned)
        if keeps_ring:
            self._apply_only_stores()
        else:
            self.run(*new_nodes)

    def _check_cluster(self, ring: ChangeReply) -> ChangeReply | None:
        """Warn if the file seems to describe another cluster than the selected one, or exit if it would change it.

        Such a file may well match, for example if a test cluster was started from it on free ports. The result is then
        the cluster's reply that nothing is to change, with which the command must end. A dry run only warns.
        """
        members = [addresses.split(node["address"]) for node in ring["nodes"]]
        listed = [(node.host, node.port) for node in self._config.nodes]
        if self._allow_other_cluster or addresses.overlap(listed, [*self._found.addresses, *members]):
            return None
        file = self._request.node
        selector = "--address" if self._cluster.address else "KVNODE_URL"
        own = shell.command("plan" if self._dry_run else "apply", "--config", file)
        problem = (
            f"{selector} selects {self._describe_cluster()}, but {file} has no address of that cluster, and describes"
            f" {self._config.cluster_name!r} at {self._config.nodes[0].address}. For the file's cluster, run {own}."
            " For the selected one, use the folder with its own file, or apply this file with --allow-other-cluster"
        )
        unchanged = None
        if not self._dry_run and (unchanged := self._unchanged_reply()) is None:
            self._reject({"refused": problem, "is_unchanged": False})
        output.notice(f"warning: {problem}")
        return unchanged

    def _unchanged_reply(self) -> ChangeReply | None:
        """Return the reply to a dry run if the file changes neither the ring nor the store settings, or else None."""
        ring = self._ask(self._request, m.CHANGE_DRY_RUN)
        if not ring.get("is_unchanged"):
            return None
        stores = self._send_stores(dry_run=True)
        return None if stores.changes or stores.refused else ring

    def _check_names(self, ring: ChangeReply) -> None:
        """Exit if the file gives a member another id. That would start a new node on an address in use."""
        from kvnode.tools.admin import pending_edits

        members = {node["name"]: addresses.split(node["address"]) for node in ring["nodes"]}
        if old_names := pending_edits.renamed(self._config.nodes, members):
            self.refusal = pending_edits.describe_renames(old_names)
            self._reject({"refused": self.refusal})

    def _reject(self, stats: ChangeReply) -> NoReturn:
        if not stats.get("is_unchanged"):
            super()._reject(stats)
        if self._previewed is not None:  # the ring was to change too, and the store settings are still to be applied
            self._reject_outdated(stats["refused"])
        text = f"nothing to change: {stats['refused']}{self._except_unlisted()}"
        if self._unchanged_ok:
            self._print_result(text, is_unchanged=True)
            sys.exit(0)
        if self._as_json:
            output.echo(output.as_json({**stats, **self._extra}))
        output.notice(f"{text}; with --unchanged-ok, the exit code for this is 0")
        sys.exit(REFUSED)

    def _print_result(self, text: str, **fields: bool) -> None:
        """Print `text`, or JSON that includes `fields`, as the result of a command that did not change the ring."""
        if self._as_json:
            done = {} if self._dry_run else {"done": True}
            output.echo(output.as_json({**done, **self._ask(QUERY), **self._extra, **fields}))
        elif text:
            output.line(text)

    def _done(self) -> str:
        return super()._done() + self._except_unlisted()

    def _except_unlisted(self) -> str:
        """Return the clause that qualifies a statement that the ring matches the file."""
        return f", except that it keeps {', '.join(self._unlisted)}" if self._unlisted else ""

    # -- consequences

    def _warn_of_unlisted(self) -> None:
        for name in self._unlisted:
            leave = output.advised(shell.command("leave", name))  # also for --json
            self._warn([f"{name} is not in the file, but remains a member and holds data; remove it with {leave}"])

    def _warn_of_quorums(self) -> None:
        from kvnode.tools.admin.store_summary import quorum_warnings

        self._warn(quorum_warnings(self._fields))

    def _warn_of_settings(self, planned: Outcome) -> None:
        from kvnode.tools.admin import consequences

        sizes = self._sizes(consequences.with_new_budget(planned.changes, self._tables))
        refuses = self._config.undeclared_stores == "refuse"
        self._warn(consequences.of_settings(planned.changes, self._tables, sizes, refuses_undeclared=refuses))

    def _store_settings(self) -> list[tuple[str, Mapping[str, Any]]]:
        return [*super()._store_settings(), *self._fields.items()]

    def _show(self, before: ChangeReply, planned: ChangeReply) -> None:
        from kvnode.core.store_record import Change
        from kvnode.tools.admin import consequences

        for store in sorted({*before["stores"], *planned["stores"]}):
            was, now = (_replicas(ring, store) for ring in (before, planned))
            if was != now and not self._as_json:
                output.line(Change(store, "replicas", was, now).describe())
        self._warn(consequences.of_ring(before, planned))
        super()._show(before, planned)

    def _show_without_nodes(self, names: Sequence[str]) -> None:
        from kvnode.core import membership, ring_description

        before = self._ask(QUERY)
        joining = {node.id: (node.host, node.port) for node in self._config.nodes if node.id in names}
        try:
            planned = ring_description.preview(before, membership.unpack_ring(self._request.ring), joining)
        except membership.ChangeRejected as refusal:
            self._reject({"refused": str(refusal)})
        self._show(before, planned)

    def _warn(self, warnings: list[str]) -> None:
        self._extra["consequences"] += warnings
        for warning in () if self._as_json else warnings:
            output.line(f"warning: {warning}")

    def _sizes(self, stores: list[str]) -> dict[str, int]:
        """Return the size in bytes of each of `stores`, omitting those that the nodes could not measure completely."""
        if not stores:
            return {}
        try:
            usage = self._cluster.run(lambda kv: kv.usage(*stores) if len(stores) == 1 else kv.usage())
        except KvError:  # the warning then says that the size is unknown
            return {}
        unused = dict.fromkeys(stores, 0) if usage["others"] is None and not usage["not_counted"] else {}
        sizes = {name: each["bytes"] if each["complete"] else None for name, each in usage["stores"].items()}
        return {name: size for name, size in (unused | sizes).items() if size is not None}

    # -- applying

    def _listed_nodes(self) -> Sequence[NodeConfig]:
        return self._config.nodes

    def _print_outcome(self, begun: ChangeReply, ended: ChangeReply) -> None:
        if self._deferred and not any(self._must_wait(change, ended) for change in self._deferred):
            self._deferred = []
            self._apply_stores()
        # The former number of replicas may have capped W and R in the supervisor's copy.
        self._update_supervisor(is_final=self._previewed is not None)
        super()._print_outcome(begun, ended)

    def _apply_only_stores(self) -> None:
        if not self._dry_run:
            self._confirm()
            self._apply_stores(is_final=True)
        self._print_result("" if self._dry_run else f"the store settings now match {self._request.node}")

    def _begin(self, before: ChangeReply) -> ChangeReply:
        if self._previewed is not None:
            self._check_ring(before)
            self._deferred = [change for change in self._previewed.changes if self._must_wait(change, before)]
            if self._deferred:
                output.notice("W and R change once the replicas have fallen; if this command ends early, run it again")
            self._apply_stores()
            self._follow(self._ask(QUERY))  # the ring cannot change before the nodes have cleaned up
        return super()._begin(before)

    def _must_wait(self, change: Change, ring: ChangeReply) -> bool:
        """Return whether `change` sets the W or R of a store that has more replicas in `ring` than in the file."""
        store = self._config.stores.get(change.store)
        replicas = _replicas(ring, change.store)
        return change.key in ("w", "r") and store is not None and store.replicas < replicas

    def _apply_stores(self, *, is_final: bool = False) -> None:
        """Apply the cluster file's store settings, except for the deferred changes.

        The command exits instead if the settings would now cause a change that the preview did not show (R155).
        """
        assert self._previewed is not None
        outcome = self._previewed
        for _ in range(_ATTEMPTS):
            outcome = self._send_stores(dry_run=True)
            if unseen := [change for change in outcome.changes if change not in self._previewed.changes]:
                self._reject_outdated(f"the file would now also change {unseen[0].describe()}")
            if not outcome.refused:
                outcome = self._send_stores(dry_run=False, if_epoch=outcome.epoch)
            if not outcome.is_outdated:
                break
        if outcome.refused:
            self._reject({"refused": outcome.refused})
        self._update_supervisor(is_final=is_final)

    def _update_supervisor(self, *, is_final: bool) -> None:
        """If `kvnode up` runs the cluster, have it copy the new store settings to its nodes' configuration file.

        `is_final` means that no further change of them follows, so the nodes reload that file.
        """
        if self._supervised:
            path = str(Path(self._request.node).absolute())
            text = self._config.to_toml()
            with suppress(LocalError):  # the cluster has the settings anyway, and `status` reports the stale copy
                statefile.send_request(
                    self._supervised, START_S, do="stores", config=path, text=text, is_final=is_final
                )
                self.has_reloaded |= is_final

    def _send_stores(self, *, dry_run: bool, if_epoch: int = 0) -> Outcome:
        from kvnode.tools.admin import store_settings

        found = self._found
        tables = dict(self._tables)
        for change in () if dry_run else self._deferred:
            tables[change.store] = {**tables[change.store], change.key: change.was}
        return asyncio.run(
            store_settings.replace(found.addresses, found.cluster, tables, dry_run=dry_run, if_epoch=if_epoch)
        )


def _replicas(ring: ChangeReply, store: str) -> int:
    return int(ring["stores"].get(store, ring["stores"]["default"])[0])
