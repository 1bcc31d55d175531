"""What each component of a node reserves, and must have returned once the node is idle. `leak_check` reads this.

An *account* is a counter, a container or a flag that work takes and gives back: bytes in flight, slots, tracked keys.
A new one belongs in one of these tables, and `tests/simulation/test_leak_check.py` fails for a counter that is in none.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from kvnode.server.coordinator.budget import recency
from kvnode.server.coordinator.strong import promise_cache
from kvnode.server.replica import digest_cache, scan_cache

RETURNED: Final[dict[str, str]] = {
    # background work
    "Purge": "_due _busy _blocked _rounds _rounds_bytes _is_armed",
    "PurgeBatches": "running refusals",
    "Reminders": "_rebuild_ends_at_walk _needs_rebuild _pruned_up_to _cleaned_up_to caused_checks",
    "DueIndex": "_added added_count _removing",
    "LateCommits": "_unwritten",
    "_Walk": "current",
    "Resolver": "_due _tries _querying _running",
    "BelowFloorRepair": "_queued _is_armed",
    "Undecided": "_since_s untracked",
    "TxnRecovery": "_tracked",
    "Recovery": "_waiting _next _later _catching_up",
    "CatchUp": "_after_start _after_outage _unlinked_s _lacks_unhinted _is_cut_off",
    "Hints": "_backfills _delivering _pending_s",
    "HintQueue": "waiting sent size_bytes",
    "HintStore": "_loaded_up_to _touched orphans",
    "UnackedKeys": "keys _closed",
    "Responder": "_listing",
    "RecordTransfer": "_in_flight_bytes",
    "ManualRepair": "waiting is_running",
    "Trees": "_building",
    "Compaction": "_is_running _is_requested",
    "Streaming": "_filling _lacking leaving _unclaimed",
    "Reconfiguration": "_is_driving",
    "StoreFile": "_is_proposing",
    "Evictor": "_running _running_bytes _is_paused",
    "Snapshots": "_leases",
    # requests
    "Statistics": "in_flight value_bytes_in_flight large_bytes_in_flight",
    "RpcTable": "open",
    "Batcher": "_unsent _open _holds",
    "Strong": "_queues piggybacked holds ready",
    "StrongReads": "_open _hedged _is_armed",
    "Commits": "_pending _is_armed",
    "RowWindow": "_held _waiting _is_armed",
    "OptimisticReads": "_open",
    "ReadFanout": "_attempts _states_bytes _crdt_bytes _waiting",
    "Replication": "forming _waiting",
    "VersionQueries": "forming",
    "UnsyncedWrites": "keys",
    "Transactions": "_cleanups _resolving recovering_keys",
    "IntentResolver": "_polling _resolving",
    "Participants": "coordinating",
    "Budgets": "_waiting _fetched",
    "_InFlight": "_writes _bytes _answered_bytes",
    "Backlog": "is_shedding _is_armed",
    "SlowRequests": "_is_busy",
    "FairQueue": "count _waiting _full _is_armed",
    "TenantQueues": "count _queues _turns",
    "Window": "_weight _places _is_armed",
    "Explanations": "_open",
    "Watches": "_soon _unwritten",
    "PrefixWatches": "_changed",
    # the replica, the disk and the network
    "Registers": "_arriving _dirty _dirty_early _unwritten_drops awaited has_missed",
    "CachedRegister": "pins",
    "RowScans": "rowless",
    "Deltas": "_superseded",
    "LoadMeter": "is_full _waiting",
    "GroupCommitter": "backlog_bytes _full is_paused",
    "BufferBudget": "total_bytes _links",
    "ChunkSender": "waiting_bytes _waiting _keys",
    "SocketLink": "_outbox_bytes",
}
"""For each class, the attributes that are zero, empty or false in an idle node. So is a dictionary of zeros."""

BALANCED: Final[dict[str, Callable[[Any], int]]] = {
    "HintQueue.size_bytes": lambda it: sum(hint.size_bytes for hint in (*it.waiting.values(), *it.sent.values())),
    "DueIndex.added_count": lambda it: sum(map(len, it._added.values())),
    "Trees.lagging": lambda it: sum(map(len, it._lags)),
    "Recency._bytes": lambda it: sum(len(key) + recency._ENTRY_BYTES for key in it._listed),
    "Recency.listed_bytes": lambda it: sum(use.size_bytes for use in it._listed.values()),
    "Recency.expired_bytes": lambda it: sum(it._listed[key].size_bytes for key in it._expired),
    "PromiseCache._bytes": lambda it: sum(promise_cache._entry_bytes(*entry) for entry in it._held.items()),
    "RowWindow._free_bytes": lambda it: it._bytes_max - sum(size_bytes for size_bytes, _ in it._held.values()),
    "Watches.count": lambda it: sum(map(len, it._waits.values())),
    "PrefixWatches._held_keys": lambda it: sum(len(each.keys) for each in it._subscriptions.values()),
    "Registers._total_bytes": lambda it: sum(register.size_bytes for register in it._cache.values()),
    "Probation._size_bytes": lambda it: sum(register.size_bytes for register in it._registers.values()),
    "DigestCache.size_bytes": lambda it: sum(digest_cache._entry_bytes(*entry) for entry in it._digests.items()),
    "ScanCache.size_bytes": lambda it: sum(scan_cache._entry_bytes(*entry) for entry in it._bodies.items()),
    "NameCache.size_bytes": lambda it: sum(run.size_bytes for run in it._runs),
    "Deltas._size_bytes": lambda it: sum(len(each.encoded) for each in it.held.values()),
    "Gaps.count": lambda it: sum(map(len, it.partitions.values())),
}
"""The counters of what a node keeps even when it is idle, each with a function that counts the same from scratch."""

OTHER_COUNTERS: Final = {
    "Batch.left": "ends with its message",
    "_Reply.awaited": "ends with its request",
    "FairQueue._left": "is set anew for each turn",
    "PartitionUsage._room": "is never given back",
    "Listener.connections": "includes the links to peers",
    "Snapshot._end": "is a position",
    "Register.pins": "is checked in its subclass",
}
"""The counters that are decremented, but are no account of an idle node."""
