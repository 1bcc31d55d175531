"""Stores each partition's purge floor: the ballot that acts as the promise of all its absent keys (R36)."""

from __future__ import annotations

from typing import Final

from kvclient.wire.values import Ballot
from kvnode.core.model.row_key import partition_prefix
from kvnode.server.storage.engine import Engine

_PREFIX: Final = "floor/"
"""Name prefix of the metadata value that stores a partition's purge floor. The partition number follows."""


def load_floors(engine: Engine) -> dict[bytes, Ballot]:
    """Load the purge floors, and return a map from each partition's two-byte number to its floor.

    A purge floor is a ballot that acts as the Paxos promise of all absent keys of a partition.
    """
    return {partition_prefix(int(name[len(_PREFIX) :])): Ballot(floor) for name, floor in engine.scan_meta(_PREFIX)}


def save_floor(engine: Engine, partition: bytes, floor: Ballot) -> None:
    """Write a partition's purge floor, the ballot that its absent keys count as having promised.

    It becomes durable no later than the writes that follow it.
    """
    engine.put_meta(f"{_PREFIX}{int.from_bytes(partition, 'big')}", floor, sync=True, callback=None)
