"""Recognize the keys and values with which clients implement locks (R81).

A store's size limit must neither evict a lock nor prevent its renewal (R130).
"""

from __future__ import annotations

import re
from typing import Final

from kvclient.wire.lock_keys import is_queue_key
from kvnode.core.acl import LOCK_TOKENS

_RECORD: Final = re.compile(rb'\x01\{"token": ?[0-9]+, ?"holder":')
"""Matches the start of a lock's value: the type byte for JSON, then the fields in the order that clients write them."""


def is_lock_internal(name: bytes) -> bool:
    """Return whether `name` (store, zero byte, key) is one of the auxiliary keys that clients use for locks.

    These are the counter that issues fencing tokens, and the keys that track the clients waiting for a lock.
    """
    return name.endswith(LOCK_TOKENS) or (b"\x1f" in name and is_queue_key(name.decode()))


def is_lock_record(content: bytes) -> bool:
    """Return whether `content` has the form of a lock's value."""
    return _RECORD.match(content) is not None
