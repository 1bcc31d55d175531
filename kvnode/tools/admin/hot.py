"""Joins the nodes' samples of keys into the busiest keys, prefixes and hash tags of a period (R296).

A sample of "tenant/7/cart" counts for that key, and for the prefixes "tenant/7/", "tenant/" and "", which is the whole
store. A node samples up to 100 requests a second, so a share is accurate to a few percentage points.
docs/development/formats.md lists the fields of the report.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping
from typing import Final, Literal, NamedTuple

import kvclient
from kvclient.internal import Partitions
from kvclient.wire.top import ClientsReply
from kvclient.wire.values import tag_name
from kvnode.tools.admin import top
from kvnode.tools.admin.top import Report, Span

SHARE_MIN: Final = 0.02
"""A key that was sampled by chance can stand for about 1% of the requests, so a smaller share is not listed."""
_EXPLAINED_SHARE: Final = 0.9
"""A prefix is left out if one longer prefix or key has this share of its requests."""


class _Group(NamedTuple):
    """One key, or the keys with a prefix or a hash tag."""

    kind: Literal["key", "prefix", "tag"]
    store: str
    text: str


async def fetch(kv: kvclient.Kv, span: Span, limit: int) -> Report:
    """Return the report for `span`. Raises NotConnected if no node lists its keys."""
    partitions = Partitions(kv)
    replies, failures = await partitions.list_clients(*span, top.TIMEOUT_S)
    failures |= {name: "its release keeps no history of keys" for name in replies if "keys" not in replies[name]}
    replies = {name: reply for name, reply in replies.items() if name not in failures}
    if not replies:
        reasons = "; ".join(f"{name}: {why}" for name, why in failures.items())
        raise kvclient.NotConnected(f"no node listed its keys ({reasons}); see `kvnode status`")
    stores = {store for reply in replies.values() for store, *_ in reply["keys"]}
    tagged = {store for store in stores if partitions.table.settings(store).hash_tags}
    return join(replies, failures, span, limit, tagged)


def join(
    replies: Mapping[str, ClientsReply], failures: Mapping[str, str], span: Span, limit: int, tagged: Collection[str]
) -> Report:
    """Return the report with up to `limit` rows in each list. `tagged` names the stores that have hash tags."""
    requests: defaultdict[_Group, float] = defaultdict(float)
    nodes: defaultdict[_Group, set[str]] = defaultdict(set)
    total = 0.0
    for node, reply in replies.items():
        for store, key, is_cut, count in reply["keys"]:
            total += count
            for group in _groups(store, key, is_cut=is_cut, has_tags=store in tagged):
                requests[group] += count
                nodes[group].add(node)
    busy = {group: count for group, count in requests.items() if count > 1 and count >= SHARE_MIN * total}
    listed = sorted((group for group in busy if not _is_explained(group, busy)), key=lambda each: (-busy[each], each))
    coverage = top.coverage(replies, failures, span)

    def rows(kind: str) -> list[Report]:
        return [
            {
                "store": group.store,
                kind: group.text,
                "per_s": round(busy[group] / coverage["seconds"], 2),
                "share": round(busy[group] / total, 3),
                "nodes": sorted(nodes[group]),
            }
            for group in listed
            if group.kind == kind
        ][:limit]

    return {
        **coverage,
        "hot": rows("key"),
        "hot_prefixes": rows("prefix"),
        "hot_tags": rows("tag"),
        "not_counted": sorted(failures),
    }


def _groups(store: str, key: str, *, is_cut: bool, has_tags: bool) -> Iterator[_Group]:
    for prefix in {*top.prefixes(key), *([key] if is_cut else [])}:
        yield _Group("prefix", store, prefix)
    if not is_cut:
        yield _Group("key", store, key)
    if has_tags and (name := tag_name(f"{store}\0{key}".encode())):
        yield _Group("tag", store, name.decode().partition("\0")[2])


def _is_explained(group: _Group, busy: Mapping[_Group, float]) -> bool:
    """Return whether `group` is a prefix that says no more than a longer prefix or a key does."""
    return group.kind == "prefix" and any(
        other.store == group.store and other.text.startswith(group.text) and count >= _EXPLAINED_SHARE * busy[group]
        for other, count in busy.items()
        if other != group and other.kind != "tag"
    )
