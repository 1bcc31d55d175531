"""Creates the items that calls return, and converts the reply to a strong write into an `Item` or an `EtagMismatch`.

Every version in a reply is recorded, so that this client's later eventual writes are ordered after it (R50).
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from kvclient.errors import EtagMismatch
from kvclient.item import UNDECODED, Item, Times, item_from_body
from kvclient.ops.requests.mutation import Mutation
from kvclient.state.session import SessionVersions
from kvclient.wire.client_messages import ADD, CHECK_ABSENT, CHECK_PRESENT, PUT_KEEP_TTL, Applied, Conflict
from kvclient.wire.integers import integer_content
from kvclient.wire.values import BODY_HEADER_BYTES, TAG_BYTES, TAG_JSON, Version, body_version, name_hash

_UNDECODED: Final = UNDECODED  # compiled code looks up an imported name at each use
_blank_item: Final[Callable[[], Item]] = partial(object.__new__, Item)


def new_item(
    key: str, version: Version, content: bytes | None, times: Times, explain: Any, value: object = _UNDECODED
) -> Item:
    """Create an `Item` for a value that is not a CRDT.

    This bypasses `Item.__init__`, which is slow to call from this compiled module (decision 0006).
    """
    item = _blank_item()
    item._fields = (key, version, content, times, explain, b"")
    item._value = value
    return item


def item_read(key: str, version: Version, body: bytes, explain: Any) -> Item | None:
    """Return the same as `item_from_body`, only faster. `version` is that of `body`."""
    if len(body) <= BODY_HEADER_BYTES or body[BODY_HEADER_BYTES] > TAG_JSON:
        return item_from_body(key, body, explain)
    header = body[:BODY_HEADER_BYTES]
    if body[BODY_HEADER_BYTES] == TAG_BYTES:
        return new_item(key, version, None, header, explain, value=body[BODY_HEADER_BYTES + 1 :])
    return new_item(key, version, body[BODY_HEADER_BYTES:], header, explain)


def item_applied(
    seen: SessionVersions, key: str, change: Mutation, reply: Applied | Conflict, issued_at_ms: int
) -> Item:
    """Return the item that a strong put or add has produced. Raises EtagMismatch if `reply` is a conflict.

    The item's creation and expiry times equal those that the replicas compute (R63).
    """
    action = change.action
    content = change.content
    expires_ms = issued_at_ms + change.ttl_ms if change.ttl_ms else 0
    if action in (ADD, PUT_KEEP_TTL) and isinstance(reply, Applied):
        expires_ms = reply.kept_expiry_ms()
        if action == ADD:
            version, total = reply.version_and_sum()
            reply = Applied(0, version, 0)
            content = integer_content(total)
    return new_item(key, version_applied(seen, key, change, reply), content, (expires_ms, issued_at_ms), None)


def version_applied(seen: SessionVersions, key: str, change: Mutation, reply: Applied | Conflict) -> Version:
    """Return the version that a strong write produced; empty if nothing changed. Raises EtagMismatch."""
    if not isinstance(reply, Applied):  # `isinstance` is slow for a message of another class
        raise mismatch(seen, key, change, reply)
    version = reply.version
    if version:
        seen.record(name_hash(change.name), version, is_strong=True, holder="")
    return version


def current_item(seen: SessionVersions, key: str, change: Mutation, conflict: Conflict) -> Item | None:
    """Return the current item from a `Conflict`, and record its version."""
    if conflict.body:
        seen.record(name_hash(change.name), body_version(conflict.body), is_strong=True, holder="")
    return item_from_body(key, conflict.body)


def mismatch(seen: SessionVersions, key: str, change: Mutation, conflict: Conflict) -> EtagMismatch:
    """Build the EtagMismatch for a write whose condition has failed. The error includes the key's current item."""
    current = current_item(seen, key, change, conflict)
    store = change.name.partition(b"\0")[0].decode()
    if change.check == CHECK_ABSENT and current is None:  # see `refusal`
        text = f"{key!r:.80} in store {store!r} existed when this write was tried, and has been deleted since"
        return EtagMismatch(f"{text}: repeat the write as a new operation", None, key)
    if change.check == CHECK_ABSENT and current is not None:
        text = f"{key!r:.80} in store {store!r} already exists (ETag {current.etag}): read it before retrying"
        return EtagMismatch(text, current, key)
    if change.check == CHECK_PRESENT and current is None:
        text = f"{key!r:.80} in store {store!r} does not exist, so it has no expiry to keep"
        return EtagMismatch(f"{text}: to create it, give the write a TTL, or 'never'", None, key)
    found = "does not exist" if current is None else f"has the ETag {current.etag}"
    expected = f"but {change.etag} was expected" if change.etag else "which fails a condition of this write"
    return EtagMismatch(f"{key!r:.80} in store {store!r} {found}, {expected}: read it before retrying", current, key)
