"""Mutants of the rules for cloned nodes and restored clusters (R1, R188-R191)."""

from __future__ import annotations

from kvclient.state.locks import Locks
from kvnode.server.cluster.identity import Identities
from kvnode.server.cluster.restore_time import RestoreTime
from kvnode.server.cluster.view import table_for_clients
from kvnode.server.coordinator.client_updates import ClientUpdates
from kvnode.server.node.incumbents import Incumbents
from scripts.harness.simulator.patching import Patcher


def incumbent_is_not_probed(patch: Patcher) -> None:
    patch.setattr(Incumbents, "probe", lambda incumbents, link, callback: callback(None))


def incumbents_own_heartbeats_are_ignored(patch: Patcher) -> None:
    patch.setattr(Incumbents, "check_inbound", lambda incumbents, fields: None)


def any_reply_proves_that_the_incumbent_runs(patch: Patcher) -> None:
    on_heartbeat = Incumbents.on_heartbeat
    patch.setattr(Incumbents, "on_heartbeat", lambda own, index, sent_ns: on_heartbeat(own, index, 1 << 62))


def earlier_process_is_bound_again(patch: Patcher) -> None:
    patch.setattr(Identities, "_is_superseded", lambda identities, other: False)


def clone_lists_its_stored_addresses(patch: Patcher) -> None:
    patch.setattr(ClientUpdates, "_build_table", lambda own: table_for_clients(own._config, own._view))


def clone_welcomes_clients_at_once(patch: Patcher) -> None:
    patch.setattr(Identities, "awaits_peers", False)


def clusters_are_told_apart_by_name_only(patch: Patcher) -> None:
    patch.setattr(Identities, "is_foreign", lambda identities, fields: False)


def any_admitted_node_sets_its_address(patch: Patcher) -> None:
    patch.setattr(Identities, "owns_name", lambda identities, fields: True)


def retries_run_across_a_restore(patch: Patcher) -> None:
    patch.setattr(RestoreTime, "is_after", lambda restore_time, issued_ms: False)


def leases_are_not_checked_in_a_new_cluster(patch: Patcher) -> None:
    patch.setattr(Locks, "renew_all", lambda locks: None)
