"""Dapr's distributed lock API, shared by HTTP and gRPC.

A lock is a key with a TTL, in the same format as the locks of the Python client's `Store.lock` (R81). As in Dapr, the
key consists of `lock||`, the store's key prefix and the resource id. The gateway keeps no state and never renews a
lock, so any gateway can release it, and it outlives the gateway that acquired it.

The lock's value names its holder as `{"lockOwner": owner}`, not as the bare string `owner`. A Python program might use
the same bare string for its own lock. A Dapr unlock could then release that program's lock, and the program would not
notice in time.
"""

from __future__ import annotations

import contextlib
from enum import IntEnum

import kvclient
from kvclient import EtagMismatch, Item, KvError
from kvclient.wire.lock_keys import TOKENS, is_queue_key
from kvnode.dapr import errors
from kvnode.dapr.errors import Call, Kind, StateError
from kvnode.dapr.options import check_key
from kvnode.dapr.settings import SEPARATOR
from kvnode.dapr.state import StateStore

PREFIX = "lock" + SEPARATOR
TOKEN_HEADER = "fencing-token"
CLAIM_S_MAX = 15
"""Maximum TTL in seconds of a lock's key while the lock is being acquired, excluding a margin for clock skew.

Acquisition has two steps: the gateway creates the key, and then writes a fencing token to it. The TTL is short so that
a crash between the steps blocks the lock only briefly.
"""
WITHDRAW_S = 1.0
"""Timeout for deleting a lock's key after a failed acquisition. If the delete fails too, the key expires by its TTL."""


class Unlocked(IntEnum):
    """The result of an unlock request. The values are the status codes of Dapr's API."""

    SUCCESS = 0
    LOCK_DOES_NOT_EXIST = 1
    LOCK_BELONGS_TO_OTHERS = 2


async def try_lock(store: StateStore, resource: str, owner: str, expiry_s: int) -> int | None:
    """Try once to acquire a lock. Return its fencing token, or None if it is held, even by `owner`."""
    key = _lock_key(store, resource, owner)
    cluster = store.cluster_store
    if expiry_s <= 0:
        raise errors.malformed(f"ExpiryInSeconds is not positive in lock store {store.name}")
    spare_s = 2 * store.max_offset_s
    try:
        claim_s = min(expiry_s, CLAIM_S_MAX) + spare_s
        claim = await cluster.put(
            key, _record(0, owner), create=True, consistency="strong", ttl=claim_s, timeout=store.left_s()
        )
    except EtagMismatch as mismatch:
        if mismatch.current is not None and mismatch.current.expires_at is None:
            detail = f"the key {key!r:.80} holds data that never expires: delete it, or use another resource id"
            raise errors.make_error(Kind.FAILED, Call.LOCK, store.name, resource, detail) from mismatch
        return None
    except KvError as error:
        raise _failed(Call.LOCK, store, resource, error) from error
    token = 0
    try:
        issued: Item[int] = await cluster.add(TOKENS, 1, ttl="never", timeout=store.left_s())
        token = issued.value
        # This fails if the claim has expired meanwhile, so a token is never used after a greater one.
        await cluster.put(
            key,
            _record(token, owner),
            etag=claim.etag,
            consistency="strong",
            ttl=expiry_s + spare_s,
            timeout=store.left_s(),
        )
    except KvError as error:
        with contextlib.suppress(KvError):
            await cluster.delete(key, etag=claim.etag, consistency="strong", timeout=WITHDRAW_S)
        if isinstance(error, EtagMismatch) or (error.outcome == "unknown" and not token):
            detail = "the cluster did not issue a fencing token in time, so the lock is not held: try again"
            raise errors.make_error(Kind.UNAVAILABLE, Call.LOCK, store.name, resource, detail) from error
        raise _failed(Call.LOCK, store, resource, error) from error
    return token


async def unlock(store: StateStore, resource: str, owner: str) -> Unlocked:
    """Release a lock if `owner` holds it."""
    key = _lock_key(store, resource, owner)
    cluster = store.cluster_store
    try:
        item = await cluster.get(key, consistency="strong", max_age=0, timeout=store.left_s())
        if item is not None and _is_held_by(item, owner):
            await cluster.delete(key, etag=item.etag, consistency="strong", timeout=store.left_s())
            return Unlocked.SUCCESS
    except EtagMismatch as mismatch:
        item = mismatch.current
        if item is not None and _is_held_by(item, owner):
            detail = "the same owner has acquired the lock during this call: unlock it again"
            raise errors.make_error(Kind.UNAVAILABLE, Call.UNLOCK, store.name, resource, detail) from mismatch
    except KvError as error:
        raise _failed(Call.UNLOCK, store, resource, error) from error
    return Unlocked.LOCK_DOES_NOT_EXIST if item is None else Unlocked.LOCK_BELONGS_TO_OTHERS


def _lock_key(store: StateStore, resource: str, owner: str) -> str:
    """Return the key that stores the lock on `resource`. Raises StateError if the lock request is invalid."""
    if not resource or not owner:
        raise errors.malformed(f"{'LockOwner' if resource else 'ResourceId'} is empty in lock store {store.name}")
    if store.cluster_store.type != "value":
        raise errors.malformed(
            f"store {store.name} holds CRDTs and does not support locks: use a store of type 'value'"
        )
    key = check_key(store.name, PREFIX + store.settings.key_prefix, resource)
    if is_queue_key(key):
        raise errors.malformed(f"{resource!r:.80} is reserved for the queue of a lock: use another resource id")
    return key


def _record(token: int, owner: str) -> dict[str, object]:
    return {"token": token, "holder": {"lockOwner": owner}}


def _is_held_by(item: Item, owner: str) -> bool:
    value = item.value
    return isinstance(value, dict) and value == _record(value.get("token", 0), owner)


def _failed(call: Call, store: StateStore, resource: str, error: KvError) -> StateError:
    if isinstance(error, kvclient.AccessDenied):
        detail = f"{error}; the gateway's user needs to write the prefix {PREFIX + store.settings.key_prefix!r}"
        return errors.make_error(Kind.DENIED, call, store.name, resource, detail)
    if error.outcome == "unknown":
        detail = "it is unknown whether the owner holds the lock: unlock it, or wait until it expires"
        return errors.make_error(Kind.UNKNOWN, call, store.name, resource, detail, "unknown")
    return errors.failed(call, store.name, resource, error)
