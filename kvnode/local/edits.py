"""Describe how the stores, rings and users of two configurations differ, so that no command changes them silently."""

from __future__ import annotations

from kvnode.config import DEFAULT_STORE, Config, cluster, store_tables
from kvnode.config.schema import AppliedBy
from kvnode.core.store_record import Change, differences


def of_stores(before: Config, after: Config, confirmed: Config | None = None) -> list[str]:
    """Return a line for each changed store setting. Stores that change as the default store does share its line.

    With `confirmed`, list only the changes whose new value that configuration has too.
    """
    was = store_tables.to_tables(before.stores)
    now = store_tables.to_tables(after.stores)
    changes = differences(was, now)
    if confirmed is not None:
        made = set(differences(was, store_tables.to_tables(confirmed.stores)))
        changes = [change for change in changes if change in made]
    # For each change that gets a line: the number of further stores that share it.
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


def of_ring(before: Config, after: Config) -> list[str]:
    """Return a line for each node that `after` adds, and for each changed setting that belongs to the ring."""

    def quorums(name: str) -> list[str]:
        stores = [config.stores.get(name, config.stores[DEFAULT_STORE]) for config in (before, after)]
        values = {key: [getattr(store, key) for store in stores] for key in store_tables.RING_KEYS}
        return [f"{key}: {was} -> {now}" for key, (was, now) in values.items() if was != now]

    lines = []
    for name in sorted({*before.stores, *after.stores}):
        # A store that changes as the default store does would only repeat its lines.
        if name == DEFAULT_STORE or quorums(name) != quorums(DEFAULT_STORE):
            lines += [f"[stores.{name}] {change}" for change in quorums(name)]
    members = {node.id for node in before.nodes}
    lines += [f"[[nodes]] {node.id} is added" for node in after.nodes if node.id not in members]
    for key, (was, now) in cluster.differences(before, after, AppliedBy.APPLY).items():
        lines.append(f"{key.replace(':', '')}: {was!r} -> {now!r}")
    return lines


def of_users(before: Config, after: Config) -> list[str]:
    """Return a line for each user that is added, removed or changed."""
    was = before.users
    now = after.users
    return [
        f"[users.{name}] is {'added' if name not in was else 'removed' if name not in now else 'changed'}"
        for name in sorted({*was, *now})
        if was.get(name) != now.get(name)
    ]
