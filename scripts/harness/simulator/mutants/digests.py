"""Mutants of the digest cache and the scan cache (R251, R262)."""

from __future__ import annotations

from typing import Any

from kvnode.server.coordinator import optimistic_reads
from kvnode.server.replica import register_cache
from kvnode.server.replica.register_cache import Registers
from scripts.harness.simulator.patching import Patcher


def _keep_in(patch: Patcher, method: str, cache: str = "_digests") -> None:
    original = getattr(Registers, method)

    def mutated(registers: Registers, *arguments: Any) -> Any:
        with Patcher() as inner:
            inner.setattr(getattr(registers, cache), "forget", lambda key: None)
            return original(registers, *arguments)

    patch.setattr(Registers, method, mutated)


def digest_survives_a_write(patch: Patcher) -> None:
    """Keep the digest of a key that enters the register cache, where writes, repairs and purges change it."""
    _keep_in(patch, "_admit")


def digest_survives_bulk_repair(patch: Patcher) -> None:
    """Keep the digest of an absent key that repair or streaming inserts without the register cache."""
    _keep_in(patch, "insert")


def digest_survives_a_drop(patch: Patcher) -> None:
    """Keep the digest of a row that a change of the ring drops."""
    _keep_in(patch, "drop")


def digest_misses_a_new_floor(patch: Patcher) -> None:
    """Reply with a cached digest as it is, whatever has been purged since."""
    patch.setattr(register_cache, "digest_with_floor", lambda digest, floor: digest)


def any_digest_with_the_same_fields_confirms(patch: Patcher) -> None:
    """Disregard the versions in a digest along with its purge floor (R238)."""
    patch.setattr(optimistic_reads, "digests_differ_only_in_floor", lambda local, other: local[:1] == other[:1])


def scanned_value_survives_a_write(patch: Patcher) -> None:
    """Keep the scanned value of a key that enters the register cache."""
    _keep_in(patch, "_admit", "scanned")


def scanned_value_survives_a_drop(patch: Patcher) -> None:
    """Keep the scanned value of a row that a change of the ring drops."""
    _keep_in(patch, "drop", "scanned")


def scanned_value_is_cached_during_a_drop(patch: Patcher) -> None:
    """Keep the value of a dropped row that is scanned before its removal reaches the disk."""
    patch.setattr(Registers, "offer_scanned", lambda registers, key, row: registers.scanned.offer(key, row, 0))
