"""Hashes the states of keys, so that streaming between two replicas can skip the keys that are equal (R143).

The hashes cover Paxos ballots. The Merkle trees of anti-entropy cannot be used instead, because they cover only the
versions of values. Replicas with equal values may still differ in their Paxos state (J2).

Keys are compared in batches. A key's hash decides whether that key ends a batch, as in content-defined chunking.
Replicas that differ in a few keys therefore still agree on the other batches.
"""

from __future__ import annotations

from typing import Final

from xxhash import xxh3_64_digest, xxh3_128_digest

FINGERPRINT_BYTES: Final = 8
_digest: Final = xxh3_64_digest


def fingerprint(key: bytes, ballot: bytes, entry: bytes, is_settled: bool) -> bytes:
    """Return a hash of a key's state on one replica.

    `ballot` is the committed Paxos ballot, and `entry` is the latest eventual write. `is_settled` is true for a
    tombstone that is ready to be purged. The committed value need not be hashed, because a ballot has only one value
    (R18).
    """
    seed = len(key) << 2 | (2 if ballot else 0) | (1 if is_settled else 0)
    return _digest(b"%b%b%b" % (key, ballot, entry), seed)


def batch_digest(fingerprints: list[bytes]) -> bytes:
    """Return the digest of a batch of streamed keys, given the keys' fingerprints (hashes) in key order."""
    return xxh3_128_digest(b"".join(fingerprints))


def split_fingerprints(joined: bytes) -> set[bytes]:
    """Split `joined`, a concatenation of fixed-size fingerprints (hashes of key states), into a set."""
    return {joined[at : at + FINGERPRINT_BYTES] for at in range(0, len(joined), FINGERPRINT_BYTES)}


def ends_batch(key: bytes) -> bool:
    """Return whether `key` ends a batch of streamed keys, which is true of one key in 512."""
    digest = _digest(key)
    return digest[0] == 0 and digest[1] < 128
