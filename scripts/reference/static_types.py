"""The types that the manual promises to type checkers. mypy checks this module; nothing runs it."""

from __future__ import annotations

from dataclasses import dataclass
from typing import assert_type

import kvclient
import kvclient.sync


@dataclass
class User:
    """A model class."""

    name: str


async def typed_async_store(kv: kvclient.Kv) -> None:
    """Check that a store with a model returns items of that model, and takes no other values."""
    users = kv.store("users", model=User)
    assert_type(await users.get("ada"), kvclient.Item[User] | None)
    await users.put("ada", "not a user")  # type: ignore[arg-type]


def typed_sync_store(kv: kvclient.sync.Kv) -> None:
    """Check the same for the blocking client."""
    users = kv.store("users", model=User)
    assert_type(users.get("ada"), kvclient.Item[User] | None)
    users.put("ada", "not a user")  # type: ignore[arg-type]
