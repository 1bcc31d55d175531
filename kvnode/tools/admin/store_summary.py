"""Describes stores: their N, W and R, and how many nodes may fail before their calls do (R183)."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from kvclient.internal import CALLS, Quorum, default_level, default_quorums, parse_settings
from kvnode.tools.admin import output

_HEADERS = ("store", "type", "keys", "replicas", "consistency", "concurrency", "ttl", "W", "R", "may fail")
_NAMED_MAX = 3
_LINES_MAX = 8

Fields = Mapping[str, Any]
"""The settings of a store by name, as a node sends them."""


def quorums(fields: Fields) -> dict[str, Any]:
    """Return a store's N, the W and R of its default calls, and the number of nodes that may fail, for `--json`."""
    settings = parse_settings(dict(fields))
    n = settings.replicas
    w, r = default_quorums(settings)
    may_fail = {"default_writes": n - w, "default_reads": n - r, "strong": n - settings.quorum}
    risks = {"can_lose_writes": can_lose_writes(fields), "can_read_stale": can_read_stale(fields)}
    return {"n": n, "w": w, "r": r, "may_fail": may_fail, **risks}


def quorum_lines(stores: Mapping[str, Fields], versions: Iterable[str] = ()) -> list[str]:
    """Return a line for the default store's quorums, one for each group of other stores, and their risks.

    `versions` has the releases of the nodes, such as "0.14.0".
    """
    alike: dict[str, list[str]] = {}
    for name in _in_order(stores):
        alike.setdefault(_describe(stores[name]), []).append(name)
    lines = [text if "default" in names else f"{_name_stores(names)}: {text}" for text, names in alike.items()]
    if len(lines) > _LINES_MAX:
        lines = [*lines[:_LINES_MAX], "`kvnode stores` shows the other stores"]
    return [*lines, *_stopped_by_one_node(stores), *_losing_writes(stores), *_reading_stale(stores, versions)]


def can_lose_writes(fields: Fields) -> bool:
    """Return whether a store can lose an acknowledged default write although a majority of its disks survives."""
    return fields.get("durability") == "os" or _has_weak_w(fields) or _has_weak_q2(fields)


def _has_weak_w(fields: Fields) -> bool:
    settings = parse_settings(dict(fields))
    if settings.w_is_majority or settings.consistency == "strong" or fields.get("mix") == "strong-only":
        return False
    # A CRDT merges competing writes, so it only needs enough copies.
    return settings.type == "value" or default_quorums(settings)[0] < settings.majority


def _has_weak_q2(fields: Fields) -> bool:
    settings = parse_settings(dict(fields))
    is_strong = settings.consistency == "strong" or fields.get("mix") == "strong-only"
    return is_strong and settings.q2 < settings.majority


def _losing_writes(stores: Mapping[str, Fields]) -> Iterator[str]:
    if names := [name for name in _in_order(stores) if can_lose_writes(stores[name])]:
        remedies = {
            'remove the number for w, so that it is "majority"': any(map(_has_weak_w, stores.values())),
            "raise q2 to a majority": any(map(_has_weak_q2, stores.values())),
            'set durability = "fsync"': any(fields.get("durability") == "os" for fields in stores.values()),
        }
        needed = " and ".join(text for text, is_needed in remedies.items() if is_needed)
        yield f"{_name_stores(names)} can lose an acknowledged write: to prevent that, {needed}"


def can_read_stale(fields: Fields) -> bool:
    """Return whether a default read of a store can miss an acknowledged default write."""
    settings = parse_settings(dict(fields))
    is_strong = settings.r_is_majority or settings.consistency == "strong"
    return not is_strong and sum(default_quorums(settings)) <= settings.replicas


def _reading_stale(stores: Mapping[str, Fields], versions: Iterable[str]) -> Iterator[str]:
    if names := [name for name in _in_order(stores) if can_read_stale(stores[name])]:
        has_number_for_w = not all(parse_settings(dict(stores[name])).w_is_majority for name in names)
        # Release 0.13 reads a file without `r` as r = 1, so the edit alone would not help (R257).
        first = "upgrade every node, and " if any(version.startswith("0.13.") for version in versions) else ""
        numbers = "w and r" if has_number_for_w else "r"
        yield (
            f"{_name_stores(names)} can return stale values: to prevent that, {first}remove any number for {numbers},"
            ' and any consistency = "eventual"'
        )


def _stopped_by_one_node(stores: Mapping[str, Fields]) -> Iterator[str]:
    """Yield the remedies for the replicated stores whose default writes need every replica without a number for W."""
    alike: dict[str, list[str]] = {}
    for name in _in_order(stores):
        settings = parse_settings(dict(stores[name]))
        needs_all = default_quorums(settings)[0] == settings.replicas > 1
        if needs_all and settings.w_is_majority and settings.consistency == "eventual":
            remedy = "use three replicas" if settings.replicas == 2 else "use the default q1 and q2"
            alike.setdefault(remedy, []).append(name)
    for remedy, names in alike.items():
        yield (
            f"{_name_stores(names)}: one dead node stops default writes; {remedy}, or set w = 1, with which an"
            " acknowledged write can be lost"
        )


def _in_order(stores: Iterable[str]) -> list[str]:
    return sorted(stores, key=lambda name: (name != "default", name))


def quorum_warnings(stores: Mapping[str, Fields]) -> list[str]:
    """Return the warnings of `up` and `plan` about quorum settings: one line for all stores to which each applies."""
    alike: dict[str, list[str]] = {}
    for name in _in_order(stores):
        for text in _warnings(stores[name]):
            alike.setdefault(text, []).append(name)
    return [f"{_name_stores(names)}: {text}" for text, names in alike.items()]


def ring_change_warning(stores: Iterable[tuple[str, Fields]]) -> str:
    """Return one line about the stores whose W + R > N may not survive a failure during a change (R41), or ""."""
    names = sorted({name for name, fields in stores if _overlaps_without_majorities(fields)})
    if not names:
        return ""
    return (
        f"{_name_stores(names)}: if a node is down, cut off or slow during this change, a read can miss a write"
        ' although W + R > N; to prevent that, use the level "quorum", or make both W and R majorities of at least 2'
    )


def _overlaps_without_majorities(fields: Fields) -> bool:
    settings = parse_settings(dict(fields))
    if settings.replicas == 1:  # an R of 1 is never a joint quorum, but the other reads are strong here (R215)
        return settings.consistency == "eventual" and not (settings.r_is_majority and settings.type == "value")
    w, r = default_quorums(settings)
    return w + r > settings.replicas and min(w, r) < settings.majority


def _warnings(fields: Fields) -> Iterator[str]:
    settings = parse_settings(dict(fields))
    if max(settings.w, settings.r) > settings.majority:
        calls = ", ".join(name for name, call in CALLS.items() if call.quorum is Quorum.STRONG)
        yield (
            "a W or R above a majority does not apply to strong and session calls, restores, or these calls on plain"
            f' values: {calls}, ttl="keep" (but get_or_compute first reads R replicas)'
        )
    fewest = min(settings.q1, settings.q2, settings.replicas - settings.q2 + 1)  # the last is a strong read's (R20)
    if fewest + settings.majority <= settings.replicas and fields.get("mix") != "strong-only":
        yield (
            f'with q1 = {settings.q1} and q2 = {settings.q2}, strong and "quorum" calls can miss or overwrite each'
            f' other\'s earlier writes; set q1 and q2 to {settings.majority}, or set mix = "strong-only"'
        )


def _describe(fields: Fields) -> str:
    sizes = quorums(fields)
    writes, reads, strong = sizes["may_fail"].values()
    default = "default calls, and" if writes == reads else f"writes, {reads} for reads,"
    return (
        f"N={sizes['n']}, W={sizes['w']}, R={sizes['r']}: {output.counted(writes, 'node')} may be down for {default}"
        f" {strong} for strong calls"
    )


def _name_stores(names: Sequence[str]) -> str:
    """Return a text such as "stores 'a', 'b', 'c' and 2 more"."""
    more = f" and {len(names) - _NAMED_MAX} more" if len(names) > _NAMED_MAX else ""
    return f"{'store' if len(names) == 1 else 'stores'} {', '.join(map(repr, names[:_NAMED_MAX]))}{more}"


def tables(stores: Mapping[str, Fields]) -> str:
    """Format the result of `Kv.stores`. On a terminal, the quorums get their own table, so that both fit its width."""
    lines = [_HEADERS, *(_row(name, fields) for name, fields in stores.items())]
    parts: list[Sequence[Sequence[Any]]] = [lines]
    if output.is_terminal(sys.stdout):
        n = _HEADERS.index("replicas")
        w = _HEADERS.index("W")
        parts = [[(*line[:n], *line[n + 1 : w]) for line in lines], [(line[0], line[n], *line[w:]) for line in lines]]
    return output.paragraphs([output.table(headers, rows) for headers, *rows in parts])


def _row(name: str, fields: Fields) -> Sequence[object]:
    sizes = quorums(fields)
    writes, reads, strong = sizes["may_fail"].values()
    return (
        name if name.isprintable() else output.as_json(name),
        fields["type"],
        "yes" if fields["has_keys"] else "none yet",
        fields["replicas"],
        default_level(parse_settings(dict(fields))),
        fields["concurrency"],
        output.duration(fields["ttl_s"]) if fields["ttl_s"] else "never",
        sizes["w"],
        sizes["r"],
        f"{min(writes, reads)} default, {strong} strong",
    )
