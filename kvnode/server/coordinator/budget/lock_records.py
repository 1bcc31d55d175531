"""Recognize the keys and values that clients use for locks (R81), which a budget must not remove or refuse (R130)."""

from __future__ import annotations

import re
from typing import Final

from kvclient.wire.lock_keys import is_queue_key
from kvnode.core.acl import LOCK_TOKENS

_RECORD: Final = re.compile(rb'\x01\{"token": ?[0-9]+, ?"holder":')
"""The start of a lock's content: the tag of JSON, and the fields in the order in which clients write them."""


def is_lock_internal(name: bytes) -> bool:
    """Return whether a valid name (store, zero byte, key) is a token counter, a queue key or a presence key."""
    return name.endswith(LOCK_TOKENS) or (b"\x1f" in name and is_queue_key(name.decode()))


def is_lock_record(content: bytes) -> bool:
    """Return whether `content` has the form of a lock's value."""
    return _RECORD.match(content) is not None
