"""Adds the age of an operation id to TTLs, which replicas count from the id's issue time (R217)."""

from __future__ import annotations

from msgspec import msgpack

from kvclient.wire.values import TTL_MS_MAX


def extend_ttl(ttl_ms: int, age_ms: int) -> int:
    """Return a TTL that ends `age_ms` later. 0 still means no expiry."""
    return min(ttl_ms + age_ms, TTL_MS_MAX) if ttl_ms else 0


def extend_ttls(packed: bytes, age_ms: int) -> bytes:
    """Extend the TTL of each of a key's encoded transaction steps, which must be valid."""
    return msgpack.encode([(*step, extend_ttl(ttl_ms, age_ms)) for *step, ttl_ms in msgpack.decode(packed)])
