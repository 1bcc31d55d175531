"""Describe how a change of store settings affects data and programs, for `kvnode plan` and `kvnode apply`."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

from kvclient.wire.stores import MAJORITY
from kvnode.config import DEFAULT_STORE
from kvnode.core.store_record import DECLARED, Change, Tables
from kvnode.tools.admin.output import duration, size

_LEVELS: Final = ("eventual", "quorum", "strong")
_SWITCHES: Final = {
    ("w", MAJORITY): "needs a majority of its replicas for a default write",
    ("r", MAJORITY): "needs a majority of its replicas for a default read, which is then never stale",
    ("mix", "allow"): "accepts eventual writes, which can overwrite strong ones",
    ("mix", "strong-only"): "refuses eventual writes",
    ("concurrency", "last-write"): "lets a write without an ETag overwrite an existing key",
    ("concurrency", "first-write"): "refuses a write without an ETag to an existing key",
    ("durability", "os"): "acknowledges writes before they are on disk, so a power failure can lose them",
}
"""Maps a pair (store setting, new value) to the warning about that change.

It has only the warnings that do not depend on the setting's old value.
"""

Sizes = Mapping[str, int]
"""The size in bytes of each store, by name, not counting replication. A store that could not be measured is absent."""


def with_new_budget(changes: Iterable[Change], tables: Tables) -> list[str]:
    """Return the names of the stores that get a new size limit or a new policy for being full (`when_full`).

    `tables` holds the settings after the `changes`. A store that has no size limit there is left out.
    """
    stores = dict.fromkeys(change.store for change in changes if change.key in ("bytes_max", "when_full"))
    return [store for store in stores if store in tables and tables[store]["bytes_max"]]


def of_settings(changes: Sequence[Change], tables: Tables, sizes: Sizes, *, refuses_undeclared: bool) -> list[str]:
    """Return a warning for each consequence of the given `changes` to the store settings, such as evicted data.

    `tables` holds the settings after the changes. `refuses_undeclared` means that the cluster refuses requests for
    stores that have no settings.
    """
    found = [(store, text) for store in with_new_budget(changes, tables) for text in _budget(store, tables, sizes)]
    for change in changes:
        if change.key == DECLARED and not change.now:
            effect = "refuses all requests" if refuses_undeclared else 'gets the settings of "default"'
            found.append((change.store, f"is no longer declared, so it keeps its data but {effect}"))
        elif text := _setting(change, tables.get(change.store, tables[DEFAULT_STORE])):
            found.append((change.store, text))
    return [f'store "{store}" {text}' for store, text in sorted(found, key=lambda each: each[0])]


def of_ring(before: Mapping[str, Any], planned: Mapping[str, Any]) -> list[str]:
    """Return a warning for each consequence of going from the ring `before` to `planned`, such as fewer replicas."""
    found = []
    for store in sorted({*before["stores"], *planned["stores"]}):
        was, now = (ring["stores"].get(store, ring["stores"]["default"])[0] for ring in (before, planned))
        if now < was:
            found.append(
                f'store "{store}" keeps {now} instead of {was} copies of each key, and survives fewer failures'
            )
    return found


def _budget(store: str, tables: Tables, sizes: Sizes) -> Iterator[str]:
    budget = int(tables[store]["bytes_max"])
    evicts = tables[store]["when_full"] == "evict"
    used = sizes.get(store)
    if used is not None and used > budget:
        effect = f"about {size(used - budget)} will be evicted" if evicts else "writes that grow it will be refused"
        yield f"holds {size(used)}, which is more than its budget of {size(budget)}, so {effect}"
    else:
        present = "its present size is unknown" if used is None else f"it holds {size(used)} now"
        yield f"{'evicts keys' if evicts else 'refuses writes'} once it reaches {size(budget)}; {present}"


def _setting(change: Change, table: Mapping[str, Any]) -> str:
    """Return the warning about `change`, after which its store has the settings `table`."""
    _, key, was, now = change
    if key == "w" and was == MAJORITY:
        return f"gets w = {now} instead of a majority, so an acknowledged write can be lost"
    if key == "r" and was == MAJORITY:
        risk = "can be stale" if now == 1 else "is no longer linearizable"
        return f"gets r = {now} instead of a majority, so a default read {risk}"
    if isinstance(was, str) or isinstance(now, str):
        is_strong = table["w"] == table["r"] == MAJORITY and now == "eventual"  # R265
        if key == "consistency" and not is_strong and _LEVELS.index(str(now)) < _LEVELS.index(str(was)):
            return f"gets a weaker default level, {now} instead of {was}, so reads can be stale and updates can be lost"
        return _SWITCHES.get((key, str(now)), "")
    if key == "ttl" and not now:
        return "loses its default TTL, so values that are written from now on never expire"
    if key == "ttl" and (not was or now < was):
        return f"lets values that are written from now on expire after {duration(now)}"
    if key == "bytes_max" and not now:
        return "loses its budget, so it can fill the disk"
    if key in ("r", "w") and now < was:
        return f"waits for {now} instead of {was} replicas in an eventual {'read' if key == 'r' else 'write'}"
    if key == "gc_grace" and now < was:
        return f"purges tombstones after {duration(now)}, so an eventual write that is delayed for longer is dropped"
    return ""
