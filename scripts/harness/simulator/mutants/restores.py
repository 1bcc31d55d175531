"""Mutants of a restore before the first start (R146-R148)."""

from __future__ import annotations

import shutil
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

from kvclient.wire.handshake import Greeting
from kvnode.core.model import fencing_tokens
from kvnode.core.paxos import key_state
from kvnode.server.cluster.identity import Identities
from kvnode.server.node.handshakes import Handshakes
from kvnode.server.storage.data_dir import DataDirectory, read_identity
from kvnode.tools.bulk.restore import restore, restore_directories, restored_state, tokens
from kvnode.tools.bulk.restore.restored_state import RestoredState
from scripts.harness.simulator.patching import Patcher


def founders_do_not_compare_backups(patch: Patcher) -> None:
    patch.setattr(Identities, "_placing", lambda identities: identities._view.digest)


def founder_without_a_backup_is_accepted(patch: Patcher) -> None:
    """Compare the backups only if both nodes name one."""
    check = Identities.check_handshake

    def lenient(identities: Any, fields: Greeting, expected_name: str = "") -> Any:
        if not (fields.get("restored_from") and identities.restored_from):
            fields = {**fields, "placing": identities._placing()}
        return check(identities, fields, expected_name)

    patch.setattr(Identities, "check_handshake", lenient)


def backups_are_compared_in_every_epoch(patch: Patcher) -> None:
    patch.setattr(Identities, "_placing", lambda own: own._view.digest ^ int(own.restored_from or "0", 16))


def welcome_from_a_later_ring_counts(patch: Patcher) -> None:
    """A replacement serves in its outdated ring, in which it is a full replica."""
    note = Identities.on_bound_by
    patch.setattr(Identities, "on_bound_by", lambda identities, name, epoch: note(identities, name, 0))


def restored_node_drops_its_host_labels(patch: Patcher) -> None:
    follow = Handshakes.follow_older_placement

    def as_if_empty(handshakes: Any, peer: Greeting) -> bool:
        with Patcher() as now:
            now.setattr(handshakes._identities, "restored_from", "")
            return follow(handshakes, peer)

    patch.setattr(Handshakes, "follow_older_placement", as_if_empty)


def restored_ballots_follow_the_local_clock(patch: Patcher) -> None:
    begin, ticks = RestoredState.__init__, count()

    def on_another_host(state: Any, *arguments: Any) -> None:
        begin(state, *arguments)
        state._timestamp += next(ticks)

    patch.setattr(RestoredState, "__init__", on_another_host)


def restore_keeps_fencing_tokens(patch: Patcher) -> None:
    patch.setattr(tokens, "TOKENS_SKIPPED", 0)


def tokens_ignore_the_time_of_the_restore(patch: Patcher) -> None:
    patch.setattr(key_state, "counter_after_restore", lambda counter, unused_ms, restored_ms: counter)


def tokens_lose_their_lead_in_a_restore(patch: Patcher) -> None:
    """A counter that is above the time continues from the same value after each restore."""
    raised = fencing_tokens.counter_after_restore
    patch.setattr(key_state, "counter_after_restore", lambda counter, _, restored_ms: raised(counter, 0, restored_ms))


def restore_skips_tokens_beyond_the_time(patch: Patcher) -> None:
    patch.setattr(tokens, "skipped", lambda summary, store: tokens._saved(summary, store) + tokens.TOKENS_SKIPPED)


def directory_is_finished_before_its_rows(patch: Patcher) -> None:
    begin = DataDirectory.begin_restore

    def finished(directory: Any, random_bits: Any, engine: str) -> None:
        begin(directory, random_bits, engine)
        directory._replace(has_rows=True)

    patch.setattr(DataDirectory, "begin_restore", finished)


def restore_omits_keys_that_have_expired_locally(patch: Patcher) -> None:
    """The clock of every second host says that the keys with an expiry time have expired."""
    add, hosts = RestoredState._add, dict[Any, int]()

    def mutated(state: Any, batch: Any, entry: Any, number: int) -> None:
        if hosts.setdefault(state, len(hosts)) % 2 or not entry.expires_ms:
            add(state, batch, entry, number)

    patch.setattr(RestoredState, "_add", mutated)


def restored_keys_share_a_ballot(patch: Patcher) -> None:
    add = RestoredState._add
    patch.setattr(RestoredState, "_add", lambda state, batch, entry, number: add(state, batch, entry, 0))


def restore_keeps_only_the_newest_sibling(patch: Patcher) -> None:
    line_values = restore.line_values
    patch.setattr(restored_state, "line_values", lambda line: line_values(line)[-1:])


def copies_are_not_synced(patch: Patcher) -> None:
    complete, copy = restore_directories._complete_rows, partial(shutil.copytree, dirs_exist_ok=True)

    def mutated(source: Path, target: Path) -> None:
        (complete if source == target else copy)(source, target)

    patch.setattr(restore_directories, "_complete_rows", mutated)


def a_vote_does_not_make_a_directory_used(patch: Patcher) -> None:
    def is_bound(path: Path) -> bool:
        return (found := read_identity(path)) is not None and found.is_bound

    patch.setattr(restore_directories, "_is_used", is_bound)


def rebuilt_directory_keeps_its_node_id(patch: Patcher) -> None:
    begin = DataDirectory.begin_restore
    patch.setattr(
        DataDirectory, "begin_restore", lambda own, _, engine: begin(own, lambda bits: own.identity.node_id, engine)
    )


def directory_of_another_backup_is_kept(patch: Patcher) -> None:
    begin = RestoredState.__init__

    def mutated(state: Any, *arguments: Any) -> None:
        begin(state, *arguments)
        state.digest = "0" * len(state.digest)

    patch.setattr(RestoredState, "__init__", mutated)
