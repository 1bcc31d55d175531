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


@dataclass
class Order:
    """A second model class."""

    cents: int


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


async def typed_async_results(kv: kvclient.Kv) -> None:
    """Check that batches, snapshots, prefix watches and transactions keep the model of each store."""
    users, orders = kv.store("users", model=User), kv.store("orders", model=Order)
    assert_type(await users.get_many(["ada"]), dict[str, kvclient.Item[User] | None])
    assert_type(await users.put_many({}), dict[str, kvclient.Item[User]])
    assert_type(await users.snapshot(["ada"]), dict[str, kvclient.Item[User] | None])
    async for _, item in users.watch_prefix():
        assert_type(item, kvclient.Item[User] | None)

    async def read(tx: kvclient.Transaction[User]) -> kvclient.Item[Order] | None:
        assert_type(await tx.get("ada"), kvclient.Item[User] | None)
        return assert_type(await tx.store(orders).get("7"), kvclient.Item[Order] | None)

    assert_type(await users.atomically(read), kvclient.Item[Order] | None)


def typed_sync_results(kv: kvclient.sync.Kv) -> None:
    """Check that the blocking client's batches, snapshots, prefix watches and transactions keep the models too."""
    users, orders = kv.store("users", model=User), kv.store("orders", model=Order)
    assert_type(users.get_many(["ada"]), dict[str, kvclient.Item[User] | None])
    assert_type(users.put_many({}), dict[str, kvclient.Item[User]])
    assert_type(users.snapshot(["ada"]), dict[str, kvclient.Item[User] | None])
    for _, item in users.watch_prefix():
        assert_type(item, kvclient.Item[User] | None)

    def read(tx: kvclient.sync.Transaction[User]) -> kvclient.Item[Order] | None:
        assert_type(tx.get("ada"), kvclient.Item[User] | None)
        return assert_type(tx.store(orders).get("7"), kvclient.Item[Order] | None)

    assert_type(users.atomically(read), kvclient.Item[Order] | None)
