"""Mutants that weaken the default calls of a store with `w = "majority"` (R256, R243, R265)."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from kvclient import consistency
from kvclient.options import Options, StoreSettings
from kvclient.wire.write_flags import is_converted
from kvnode.server import messages as m
from kvnode.server.cluster.rpc import Rpc
from kvnode.server.coordinator import key_requests
from kvnode.server.coordinator.eventual import conversion
from kvnode.server.coordinator.strong.rounds import Strong
from scripts.harness.simulator.patching import Patcher


def default_write_is_sent_as_eventual(patch: Patcher) -> None:
    """A client does this until it learns that its store's `w` has become "majority"."""
    patch.setattr(consistency, "_is_majority_write", lambda *arguments: False)


def node_does_not_convert_a_majority_write(patch: Patcher) -> None:
    """It shows only together with `default_write_is_sent_as_eventual`."""
    patch.setattr(conversion, "_should_be_strong", lambda write: False)


def majority_write_is_acknowledged_before_it_is_shown(patch: Patcher) -> None:
    patch.setattr(key_requests, "replicas_to_await", lambda placement, w, first: w if is_converted(first) else 0)


def shown_commit_is_not_synced(patch: Patcher) -> None:
    send = Rpc.send

    def mutated(rpc: Rpc, nodes: tuple[int, ...], until_s: float, build: Any, *fields: Any) -> None:
        if build is m.SyncCommit:
            build, fields = m.ReadBatch, ([(fields[0],)],)
        send(rpc, nodes, until_s, build, *fields)

    patch.setattr(Rpc, "send", mutated)


def default_read_asks_one_replica(patch: Patcher) -> None:
    patch.setattr(consistency, "read_level", consistency.consistency_level)


def default_crdt_change_waits_for_one_replica(patch: Patcher) -> None:
    sizes = consistency.quorum_sizes

    def mutated(settings: StoreSettings, options: Options) -> consistency.QuorumSizes:
        return sizes(settings if settings.type == "value" else replace(settings, w=1), options)

    patch.setattr(consistency, "quorum_sizes", mutated)


def cached_promise_is_used_without_a_quorum(patch: Patcher) -> None:
    """The write's `Accept` then reaches too few replicas, and stays in doubt (R19)."""
    patch.setattr(Strong, "_has_responsive_quorum", lambda strong, queue: True)
