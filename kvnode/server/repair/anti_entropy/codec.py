"""Binary encodings for the roots, tree nodes and key lists in anti-entropy messages.

Field sizes in bytes:

    root     replication factor 1 | partition 2 | root hash 8
    number   2
    node     hash 4, shortened with the session's salt
    key      position 8 | item hash 4, shortened | HLC time of the visible version's base ballot 8 | its timestamp 8

A key has two timestamps: one for its latest strong write, and one for any eventual write on top of that. The replica
with the later times sends its record; on a tie both do. This is only a heuristic that saves bandwidth: the receiver
still applies only what is newer than its own state (R12, R29). If an exchange changes nothing, the next attempt sends
in both directions.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable
from typing import NamedTuple

from kvnode.core.model.record import KeyState, entry_version
from kvnode.core.model.version import ballot_timestamp, version_base_ballot, version_timestamp
from kvnode.server.messages import MessageError

_ROOT = struct.Struct(">BHQ")
_KEY = struct.Struct(">QIQQ")
_NUMBERS = 1 << 16


class KeySummary(NamedTuple):
    """A peer's summary of one key: a shortened hash, and two timestamps that suggest which side is newer."""

    item: int
    times: tuple[int, int]


def pack_roots(roots: Iterable[tuple[int, int, int]]) -> bytes:
    """Encode (replication factor, partition, root hash) for each of several ranges."""
    return b"".join([_ROOT.pack(*root) for root in roots])


def unpack_roots(packed: bytes) -> list[tuple[int, int, int]]:
    """Decode the output of `pack_roots`. Raises MessageError if it is malformed."""
    _check(packed, _ROOT.size)
    if len(packed) > _NUMBERS * _ROOT.size:
        raise MessageError(f"{len(packed) // _ROOT.size} roots exceed the limit of {_NUMBERS}")
    return list(_ROOT.iter_unpack(packed))


def pack_numbers(numbers: list[int]) -> bytes:
    """Encode a list of unsigned 16-bit integers."""
    return struct.pack(f">{len(numbers)}H", *numbers)


def unpack_numbers(packed: bytes, count: int = _NUMBERS) -> list[int]:
    """Decode the output of `pack_numbers`. Raises MessageError if it is malformed or a number is not below `count`."""
    _check(packed, 2)
    numbers = list(struct.unpack(f">{len(packed) // 2}H", packed))
    if numbers and max(numbers) >= count:
        raise MessageError(f"index {max(numbers)} is out of range; expected less than {count}")
    return numbers


def pack_nodes(shortened: list[int]) -> bytes:
    """Encode a list of tree node hashes that were shortened to 32 bits."""
    return struct.pack(f">{len(shortened)}I", *shortened)


def unpack_nodes(packed: bytes) -> list[int]:
    """Decode the output of `pack_nodes`. Raises MessageError if it is malformed."""
    _check(packed, 4)
    return list(struct.unpack(f">{len(packed) // 4}I", packed))


def pack_positions(positions: Iterable[int]) -> bytes:
    """Encode the 64-bit tree positions of keys."""
    return b"".join([position.to_bytes(8, "big") for position in positions])


def unpack_positions(packed: bytes) -> list[int]:
    """Decode the output of `pack_positions`. Raises MessageError if it is malformed."""
    _check(packed, 8)
    return list(struct.unpack(f">{len(packed) // 8}Q", packed))


def pack_key(position: int, shortened: int, key_state: KeyState) -> bytes:
    """Encode one key for comparison: its Merkle tree position, its shortened hash, and its version's timestamps."""
    return _KEY.pack(position, shortened, *version_times(key_state))


def unpack_keys(packed: bytes) -> dict[int, KeySummary]:
    """Decode concatenated outputs of `pack_key` into a dictionary from each key's tree position to its summary.

    Raises MessageError if they are malformed.
    """
    _check(packed, _KEY.size)
    return {
        position: KeySummary(item, (base, timestamp)) for position, item, base, timestamp in _KEY.iter_unpack(packed)
    }


def _check(packed: bytes, size: int) -> None:
    if len(packed) % size:
        raise MessageError(f"list length {len(packed)} is not a multiple of the item size {size}")


def version_times(key_state: KeyState) -> tuple[int, int]:
    """Return two HLC timestamps that roughly order the versions of a key.

    The first is the timestamp of the strong write on which the key's visible version is based. The second is the
    timestamp of an eventual write made after that strong write, or 0 if there is none.
    """
    version = max(key_state.committed.version, entry_version(key_state.overlay))
    return ballot_timestamp(version_base_ballot(version)), version_timestamp(version)
