"""Anti-entropy that forgets what makes it find everything, or what it may carry (R13, R32)."""

from __future__ import annotations

from typing import Any

from kvnode.core.merkle import item_of
from kvnode.core.model.record import NO_ENTRY, Image
from kvnode.repair.anti_entropy import codec, initiator, responder, trees
from kvnode.replica.acceptor import record_of
from scripts.harness.simulator.patching import Patcher


def replicas_are_never_compared(patch: Patcher) -> None:
    patch.setattr(initiator.Comparison, "_compare", lambda self, index, store: None)


def comparisons_carry_proposals(patch: Patcher) -> None:
    def item(key: bytes, image: Image) -> int:
        return item_of(key, _adopted(image))

    def record(key: bytes, image: Image) -> Any:
        return record_of(key, _adopted(image))

    for module in (trees, responder, initiator):
        patch.setattr(module, "item_of", item)
    patch.setattr(responder, "record_of", record)
    replace = trees.Trees._replace

    def unnoticed(self: Any, partition: int, built: Any) -> None:
        replace(self, partition, built)
        self.drifted = 0  # an accept changes no tree, which is not what this is about

    patch.setattr(trees.Trees, "_replace", unnoticed)


def _adopted(image: Image) -> Image:
    if not image.accepted_ballot:
        return image
    return image._replace(committed_ballot=image.accepted_ballot, committed=image.accepted)


def overlays_are_not_compared(patch: Patcher) -> None:
    for module in (trees, responder, initiator):
        patch.setattr(module, "item_of", lambda key, image: item_of(key, image._replace(overlay=NO_ENTRY)))


def only_one_side_sends(patch: Patcher) -> None:
    judge = responder._judge
    patch.setattr(responder, "_judge", lambda *arguments: (judge(*arguments)[0], False))
    patch.setattr(codec, "pack_positions", lambda positions: b"")


def a_tree_misses_commits(patch: Patcher) -> None:
    on_change = trees.Trees.on_change

    def forgetful(self: Any, key: bytes, before: Image, after: Image) -> None:
        if before.committed_ballot == after.committed_ballot:
            on_change(self, key, before, after)

    patch.setattr(trees.Trees, "on_change", forgetful)
