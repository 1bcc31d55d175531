"""The operations that `Store.transact` accepts: `Put`, `Delete`, `Add` and `Check`."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

from kvclient.options import PutTtl, Ttl

OPERATIONS_MAX: Final = 4096
"""Maximum number of operations in a transaction, over all its keys.

It is this high because Dapr deletes all rows of a finished workflow in one transaction.
"""


@dataclass(frozen=True, slots=True)
class Put:
    """A transaction operation that writes a value.

    Attributes:
        value: `bytes` or a JSON-compatible value.
        etag: Require this to be the key's current ETag.
        create: Require that the key does not exist. If `create` and `etag` are both None, the store's `concurrency`
            decides: with "first-write", the key must not exist.
        ttl: Seconds until the key expires, "never", or "keep" for the key's current expiry. None uses the store's
            default. With "keep", the key must exist, unless the put requires that it does not.
    """

    value: Any
    etag: str | None = None
    create: bool | None = None
    ttl: PutTtl | None = None


@dataclass(frozen=True, slots=True)
class Delete:
    """A transaction operation that deletes the key.

    Attributes:
        etag: Require this to be the key's current ETag.
    """

    etag: str | None = None


@dataclass(frozen=True, slots=True)
class Add:
    """A transaction operation that adds to an integer, as `Store.add` does. Single-key transactions only.

    Attributes:
        amount: A signed 64-bit integer.
        least: Fail the transaction with `EtagMismatch` if the sum would be below this minimum.
        ttl: Seconds until the key expires, or "never". Applies only if the key does not exist yet.
    """

    amount: int
    least: int | None = None
    ttl: Ttl | None = None


@dataclass(frozen=True, slots=True)
class BoundedAdd(Add):
    """Internal: an `Add` with a maximum sum.

    It is a separate class because a new field in `Add` would break the pickles of earlier releases.
    """

    most: int | None = None


@dataclass(frozen=True, slots=True)
class Check:
    """A transaction operation that changes nothing, and fails the transaction unless its condition holds.

    Attributes:
        etag: Require this to be the key's current ETag. None requires that the key does not exist.
    """

    etag: str | None = None


Operation = Put | Delete | Add | Check
Operations = Operation | Sequence[Operation]
