"""Describe how the stores and users of two configurations differ, so that no command changes them silently."""

from __future__ import annotations

from kvnode.config import DEFAULT_STORE, Config, store_tables
from kvnode.core.store_record import Change, differences, retyped


def of_stores(before: Config, after: Config) -> list[str]:
    """Return a line for each changed store setting. Stores that change as the default store does share its line."""
    changes = differences(store_tables.to_tables(before.stores), store_tables.to_tables(after.stores))
    others: dict[Change, int] = {change: 0 for change in changes if change.store == DEFAULT_STORE}
    for change in (change for change in changes if change.store != DEFAULT_STORE):
        if (shared := change._replace(store=DEFAULT_STORE)) in others:
            others[shared] += 1
        else:
            others[change] = 0
    return [
        change.describe() + (f", also in {count} other store{'s' * (count > 1)}" if count else "")
        for change, count in others.items()
    ]


def conditions(before: Config, after: Config) -> list[str]:
    """Return a warning for each store whose change the nodes may postpone or refuse (R121)."""
    return [
        f"the type and hash_tags of [stores.{store}] change only while it is empty and every node is up;"
        " `kvnode status` reports an edit that is not applied"
        for store in retyped(store_tables.to_tables(before.stores), store_tables.to_tables(after.stores))
    ]


def of_users(before: Config, after: Config) -> list[str]:
    """Return a line for each user that is added, removed or changed."""
    was, now = before.users, after.users
    return [
        f"[users.{name}] is {'added' if name not in was else 'removed' if name not in now else 'changed'}"
        for name in sorted({*was, *now})
        if was.get(name) != now.get(name)
    ]
