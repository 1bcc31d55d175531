"""The operations that `Store.transact` accepts: `Put`, `Delete`, `Add` and `Check`."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

from kvclient.options import Ttl

OPERATIONS_MAX: Final = 4096
"""Of one transaction, on all its keys: a workflow of Dapr's that has run to its end deletes all its rows in one."""


@dataclass(frozen=True, slots=True)
class Put:
    """Write `value`; with `etag` only over that version, with `create` only if the key is absent.

    `create` None, without an `etag`: as the store's `concurrency` has it, so a store of first-write creates.  `ttl` in
    seconds, or "never"; None takes the store's default.
    """

    value: Any
    etag: str | None = None
    create: bool | None = None
    ttl: Ttl | None = None


@dataclass(frozen=True, slots=True)
class Delete:
    """Delete the key; with `etag` only if that version stands there."""

    etag: str | None = None


@dataclass(frozen=True, slots=True)
class Add:
    """Add `amount` to the integer that stands there, as `Store.add` does; a sum below `least` fails like a check."""

    amount: int
    least: int | None = None
    ttl: Ttl | None = None


@dataclass(frozen=True, slots=True)
class Check:
    """Change nothing, and fail unless that version still stands there; without an `etag`: unless the key is absent."""

    etag: str | None = None


Operation = Put | Delete | Add | Check
Operations = Operation | Sequence[Operation]
