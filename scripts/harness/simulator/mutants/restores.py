"""Mutants of a restore before the first start (R146-R148)."""

from __future__ import annotations

from itertools import count
from typing import Any

from kvnode.server.cluster.identity import Identities
from kvnode.server.node.handshakes import Handshakes
from kvnode.server.storage.data_dir import DataDirectory
from kvnode.tools.bulk import restored_state
from kvnode.tools.bulk.restored_state import RestoredState
from scripts.harness.simulator.patching import Patcher


def founders_do_not_compare_backups(patch: Patcher) -> None:
    patch.setattr(Identities, "_placing", lambda identities: identities._view.digest)


def founder_without_a_backup_is_accepted(patch: Patcher) -> None:
    """Compare the backups only if both nodes name one."""
    check = Identities.check_handshake

    def lenient(identities: Any, fields: dict[str, Any], expected_name: str = "") -> Any:
        if not (fields.get("restored_from") and identities.restored_from):
            fields = {**fields, "placing": identities._placing()}
        return check(identities, fields, expected_name)

    patch.setattr(Identities, "check_handshake", lenient)


def backups_are_compared_in_every_epoch(patch: Patcher) -> None:
    patch.setattr(Identities, "_placing", lambda own: own._view.digest ^ int(own.restored_from or "0", 16))


def restored_node_drops_its_host_labels(patch: Patcher) -> None:
    follow = Handshakes.follow_older_placement

    def as_if_empty(handshakes: Any, peer: dict[str, Any]) -> bool:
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
    patch.setattr(restored_state, "raised_tokens", lambda tally: tally.lock_tokens or 0)


def directory_is_finished_before_its_rows(patch: Patcher) -> None:
    begin = DataDirectory.begin_restore

    def finished(directory: Any, random_bits: Any) -> None:
        begin(directory, random_bits)
        directory._replace(has_rows=True)

    patch.setattr(DataDirectory, "begin_restore", finished)
