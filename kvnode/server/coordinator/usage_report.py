"""Builds this node's reply to a `UsageRequest` from its counts, without reading any row (R134)."""

from __future__ import annotations

from collections import defaultdict
from typing import Final

from kvclient.wire.admin_replies import UsageReply
from kvnode.core.acl import READ, User
from kvnode.server import messages as m
from kvnode.server.cluster.view import View
from kvnode.server.replica.usage import OTHERS, Counts, StoreUsage

UNDECLARED_LISTED_MAX: Final = 1000
"""Maximum number of undeclared stores in one usage reply, so that the reply fits into a frame.

A store is undeclared if it has no settings of its own. The largest are listed, and the rest are summed under `OTHERS`.
"""


def report_usage(view: View, usage: StoreUsage, request: m.UsageRequest, user: User | None) -> UsageReply:
    """Return the fields of the reply to a `UsageRequest`. They cover only the stores that `user` may read in full."""

    def is_shown(store: str) -> bool:
        if request.store:  # authorized on arrival
            return store == request.store
        return user is None or user.is_allowed(READ, f"{store}\0".encode())

    ranges = set(request.ranges)
    counted: list[tuple[int, int]] = []
    sums: defaultdict[bytes, Counts] = defaultdict(Counts)
    for number, part in enumerate(usage.partitions):
        if part is None or not (wanted := [copies for copies in part.copies if (copies, number) in ranges]):
            continue
        counted += [(copies, number) for copies in wanted]
        is_whole = wanted == part.copies
        for name, counts in part.stores.items():
            is_wanted = is_whole or view.of_partition(name.decode(), 0).store.replicas in wanted
            if is_wanted and (counts.keys or counts.tombstones):
                sums[name].add(counts.keys, counts.live_bytes, counts.tombstones)

    stores = {name.decode(): counts for name, counts in sums.items() if is_shown(name.decode())}
    undeclared = [store for store in stores if store != OTHERS and store not in view.stores]
    unlisted = sorted(undeclared, key=lambda store: (-stores[store].live_bytes, store))[UNDECLARED_LISTED_MAX:]
    for store in unlisted:
        counts = stores.pop(store)
        stores.setdefault(OTHERS, Counts()).add(counts.keys, counts.live_bytes, counts.tombstones)
    return {
        "counted": counted,
        "stores": {store: [counts.keys, counts.live_bytes, counts.tombstones] for store, counts in stores.items()},
        "has_others": OTHERS.encode() in sums or bool(unlisted),
        "activity": {
            store: [usage.evictions.get(store, 0), traffic.requests, traffic.hits, traffic.misses]
            for store, traffic in view.traffic.items()
            if is_shown(store)
        },
    }
