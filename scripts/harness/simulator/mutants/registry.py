"""The mutants that the simulator must catch, each with the rule it breaks and its budget of seeds.

Mutation testing shows that the checkers can fail. CI applies each mutant, runs seeds, and fails if the mutant survives
its budget (docs/development/testing.md). A mutant monkeypatches the product, which has no switch that disables a rule.

A `bias` makes the conditions that expose a mutant more frequent. For example, a crash between two syncs occurs in about
one of 1,000 unbiased runs, but in one of 10 runs that do little else. A bias never fixes the schedule: the seed still
chooses the messages, times and nodes.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Final

from scripts.harness.simulator.mutants import (
    backups,
    batches,
    behind,
    budgets,
    calls,
    crdt,
    default_writes,
    degraded,
    digests,
    durability,
    eventual_writes,
    fairness,
    hash_tags,
    headers,
    hedging,
    hints,
    locks,
    lost_writes,
    membership,
    outcomes,
    overlay,
    points,
    prefix_watches,
    purge,
    recovery,
    recreated_keys,
    repair,
    restores,
    retries,
    rounds,
    routing,
    sessions,
    shared_commits,
    space,
    store_settings,
    transactions,
    transfers,
    watches,
    zones,
)
from scripts.harness.simulator.patching import Patcher
from scripts.harness.simulator.swarm import NO_BIAS, Bias

Patch = Callable[[Patcher], None]


@dataclass(frozen=True)
class Mutant:
    """A deliberate bug, and the simulator runs that must catch it."""

    apply: Patch
    rule: str
    """The protocol rules that the mutant breaks, and its tag in docs/development/correctness.md."""
    breaks: str
    """A short description of the symptom, as seen by a client or on disk."""
    seeds: int = 300
    """Number of seeds within which the mutant must be caught. The run stops at the first catch; a rate of 1 in 30
    suffices.
    """
    bias: Bias = field(default=NO_BIAS)

    @property
    def name(self) -> str:
        """The mutant's name in scripts and tests, which is the name of its patch function."""
        return self.apply.__name__


def combine(*patches: Patch) -> Patch:
    """Combine several mutants into one, which takes the name of the first."""

    def apply(patch: Patcher) -> None:
        for each in patches:
            each(patch)

    apply.__name__ = patches[0].__name__
    return apply


LOST: Final = "an acknowledged write is lost"
STALE: Final = "a strong read is stale"
TWICE: Final = "an operation takes effect twice"
DIRTY_READ: Final = "a read returns a value that never takes effect"
REVIVED: Final = "an abandoned proposal is revived"
FALSE_FAILURE: Final = "a write reported as not applied takes effect"
ORDER_INVERTED: Final = "a write loses to one that its client had seen"
REFUSED: Final = "a healthy node rejects writes"
UNCHOSEN_BASE: Final = "an eventual write is based on an unchosen record"
RESURRECTED: Final = "a deleted value reappears"
LOST_HINT: Final = "a hint is lost"
SESSION_REGRESSED: Final = "a session read goes backwards"
TORN: Final = "a transaction is partly applied"
DIVERGED: Final = "replicas diverge until read repair"

NO_CACHE: Final[dict[str, float]] = {"cached_promises_max": 0}
SLOW_COMMITS: Final[dict[str, float]] = {"commit_delay_s": 0.3}

NO_HINTS: Final = Bias(limits={"hint_bytes_max": 0})
"""Hints are disabled, so only anti-entropy repairs a replica that missed a write."""
UNCACHED: Final = Bias(keys=5, limits={"registers_max": 1})
"""Most keys are not in the register cache, so replicas use their digests and headers."""
CONTENDED: Final = Bias(
    key_kinds=("strong",), keys=1, operations=100, is_steered=True, fs=("put", "get", "cas"), horizon_ms=1000.0
)
"""Several coordinators contend for one key."""
TRANSFERS: Final = Bias(
    key_kinds=("strong", "eventual", "mixed"),
    keys=12,
    operations=100,
    changes=3,
    faults=("crash", "partition", "reset"),
    fault_count=8,
    value_bytes=(0, 0, 200_000),
    limits={"hint_bytes_max": 0},
    sync_ms=8.0,
)
"""Membership changes while senders and receivers crash and writes are in flight. Large values make several batches."""
CUT_TRANSFERS: Final = replace(
    TRANSFERS,
    shapes=((3, 3, 2, 2),),
    operations=40,
    fs=("put", "weak put"),
    faults=("partition", "slow disk"),
    fault_count=4,
    horizon_ms=1000.0,
    value_bytes=(0,),
    cut_transfers_fraction=1.0,
)
"""The messages of the transfers trigger power cuts and writes, and replicas have missed earlier writes."""
OMITTED: Final = "a new replica lacks a write"
RESTORED: Final = Bias(shapes=((3, 3, 2, 2),), operations=8, faults=(), horizon_ms=30.0, restored_fraction=1.0)
RESTORED_CRDTS: Final = replace(RESTORED, has_crdts=True)
CRASHES: Final = replace(CONTENDED, faults=("crash", "one-way", "slow link", "slow node"), fault_count=14)
PARTITIONS: Final = replace(CONTENDED, faults=("one-way", "partition", "crash", "reset"), fault_count=14)
SLOW: Final = replace(CONTENDED, faults=("slow link", "slow node", "slow disk", "one-way"), fault_count=10)
PARTLY_ACCEPTED: Final = replace(
    CONTENDED,
    is_steered=False,
    fs=("put", "get"),
    limits={"cached_promises_max": 65536},
    faults=("full disk", "steered"),
    fault_count=14,
)
"""Proposals that one replica accepts and others reject because their disks are full."""
BURSTS: Final = replace(CONTENDED, operations=30, strong_bursts=0.5, shapes=((3, 3, 2, 2),), horizon_ms=300.0)
"""Several coordinators contend for the keys of batches."""
OVERLOADED: Final = replace(BURSTS, start_ms=20.0, limits={"requests_in_flight_max": 4}, faults=(), is_steered=False)
"""Bursts fill the nodes' queues, so that the requests of other clients displace theirs."""
MIXED: Final = Bias(key_kinds=("mixed",), keys=1, operations=100, is_steered=True, horizon_ms=1000.0)
RETRIED: Final = Bias(
    key_kinds=("strong",),
    keys=1,
    operations=100,
    fs=("create", "delete", "cas", "drop"),
    faults=("one-way", "reset", "half-open", "partition", "crash", "slow link"),
    fault_count=16,
    horizon_ms=1000.0,
)
"""Retried calls whose first attempts arrive late."""

ADDS: Final = replace(RETRIED, key_kinds=("counter",), fs=(), sums=True)
EVERYDAY: Final = replace(RETRIED, operations=20, fault_count=6, is_steered=True, calls=8)
"""Touch, pop and the other everyday calls on one key, with lost replies."""
SESSIONS: Final = replace(CONTENDED, has_sessions=True, fs=("put", "get", "delete"), limits=SLOW_COMMITS, faults=())
"""Sessions that move between clients, with replicas that receive commit notifications late."""

PURGES: Final = Bias(
    is_purged=True, key_kinds=("strong",), keys=3, operations=40, fs=("put", "delete"), horizon_ms=8000.0
)
"""Keys that are deleted and then left idle, so that they are purged while faults are active."""
PURGES_WITH_OUTAGES: Final = replace(PURGES, faults=("crash", "partition", "stop"), fault_count=6)
SIDE_STORES: Final = replace(
    PURGES,
    shapes=((3, 3, 2, 2),),
    faults=(),
    horizon_ms=3000.0,
    limits={"link_silence_s": 1.0},
    background_fraction=1.0,
)
"""Most runs have stores with their own `gc_grace`, and sessions that wait in the due index."""
MOVED_SESSIONS: Final = Bias(
    shapes=((3, 3, 2, 2),), faults=(), operations=10, horizon_ms=3000.0, changes=2, background_fraction=1.0
)
"""The ring changes while sessions wait in the due index."""
PURGES_WITH_MISSES: Final = replace(
    PURGES, faults=("partition",), fault_count=10, has_anti_entropy=False, limits={"hint_bytes_max": 0}
)
"""A key's primary misses a write, and then starts to purge the earlier tombstone."""
HINTS_ONLY: Final = Bias(
    has_anti_entropy=False,
    key_kinds=("mixed",),
    operations=20,
    fs=("put", "weak put"),
    limits={"link_silence_s": 1.0},
    faults=("crash", "partition", "one-way"),
    fault_count=8,
    horizon_ms=2000.0,
)
"""Replicas miss writes while anti-entropy is disabled, so only hints can repair them."""

CRDTS: Final = Bias(
    has_crdts=True, key_kinds=("mixed",), keys=1, operations=60, faults=(), fault_count=0, horizon_ms=300.0
)
"""Many concurrent CRDT operations."""
LOCKED: Final = Bias(
    key_kinds=("strong",),
    operations=2,
    locks=4,
    shapes=((3, 3, 2, 2),),
    limits={"max_offset_ms": 10},
    offsets_ms=(0,),
    is_steered=True,
    faults=("slow node", "client"),
    fault_count=10,
    horizon_ms=3000.0,
)
"""Clients that contend for one lock, get delayed responses, and crash."""
QUEUED: Final = replace(
    LOCKED,
    locks=0,
    queued_locks=3,
    limits={"max_offset_ms": 100, "key_queue_max": 1024, "requests_in_flight_max": 16384, "round_timeout_s": 1.0},
    is_steered=False,
    faults=("client",),
    fault_count=3,
)
"""Clients that queue for one lock on a healthy cluster, some of which crash while they wait."""
AIMED: Final = Bias(aimed_fraction=1.0, themes=("purge",))
WATCHED: Final = replace(PARTITIONS, is_steered=False, fs=("put", "delete"), watchers=3)
RETYPING: Final = Bias(shapes=((3, 3, 2, 2),), faults=(), operations=4, settings=("retype",) * 4)
RETAGGING: Final = replace(RETYPING, settings=("retag",) * 4)
TAGGED: Final = replace(RETYPING, settings=(), operations=24, keys=6, fs=("put",), tagged_fraction=1.0)
OUTDATED: Final = replace(RETYPING, settings=("outdate",))
PREFIX_WATCHED: Final = Bias(
    key_kinds=("strong",),
    keys=12,
    operations=24,
    fs=("put",),
    shapes=((3, 3, 2, 2),),
    is_steered=False,
    faults=(),
    horizon_ms=30.0,
    prefix_watchers=3,
)
"""Prefix watches that start among the writes. Keys are written rarely, so that a missed change stays missed."""
PREFIX_WATCHES_LOST: Final = replace(PREFIX_WATCHED, faults=("reset", "crash"), fault_count=8, horizon_ms=1000.0)
MISSED: Final = "a prefix watch misses a change"

WRITE_BURSTS: Final = Bias(
    key_kinds=("eventual",),
    keys=3,
    operations=20,
    fs=("weak put", "weak get"),
    copies=(1, 2, 3),
    write_bursts=1.0,
    faults=("reset", "slow disk", "slow link", "full disk"),
    fault_count=20,
    horizon_ms=1000.0,
)
"""Batches of eventual writes, some of which lose their connection, time out or are rejected."""
STAND_INS: Final = Bias(
    key_kinds=("eventual",),
    keys=5,
    operations=100,
    shapes=((3, 3, 2, 2),),
    fs=("weak put", "weak get"),
    copies=(1,),
    is_steered=True,
    faults=("held disk", "crash"),
    fault_count=10,
    horizon_ms=3000.0,
)
"""Coordinators whose disks hang, and that crash before their copies are durable."""
STALLED: Final = "one sick node stalls requests"
OWN_WRITE_MISSED: Final = "a node does not show the write that it acknowledged"

TRANSACTED: Final = Bias(transactions=1.0)
"""Almost every call is a multi-key transaction."""
SHARED_COMMITS: Final = Bias(transactions=1.0, txn_bursts=0.5, operations=60)
"""Each client starts several transactions at once."""
BACKED_UP: Final = Bias(transactions=1.0, backups=5, operations=100, horizon_ms=1000.0, is_steered=False)
"""One client takes backups among the transactions."""
BACKED_UP_LATE: Final = replace(BACKED_UP, shapes=((7, 3, 2, 2),), faults=("reset",), fault_count=1, horizon_ms=300.0)
"""The node that a backup pauses last is not a replica of every key."""
BACKED_UP_APART: Final = replace(
    BACKED_UP, shapes=((3, 3, 2, 2),), faults=("partition",), is_steered=True, fault_count=6
)
"""The client that takes the backups may reach only nodes that have missed writes."""
FOLLOWED: Final = Bias(points=30)
"""A follower takes points during an otherwise unbiased run."""
HOUSEKEEPING: Final = Bias(
    patterns=("refill", "slide", "write and read"), faults=(), is_steered=True, operations=100, horizon_ms=300.0
)
"""Values expire and are touched while other writes of the key are on their way."""
RENEWALS: Final = Bias(key_kinds=("ttl",), operations=8, faults=(), horizon_ms=30.0, renewal_fraction=1.0)
"""A key's primary misses a renewal just before the expiry."""
CUT_OFF: Final = Bias(outages=("cut off",))
SLOW_PEER: Final = Bias(outages=("slow links",))
RETURNS: Final = Bias(outages=("cut off", "frozen"))
FULL_STORES: Final = Bias(budget_fraction=1.0)
EVICTING: Final = Bias(outages=("cut off", "slow links", "killed"), budgets=(100, 300))
DEFAULT_WRITES: Final = replace(MIXED, shapes=((3, 3, 2, 2),), copies=(1,), w_is_majority=(True,))
"""Default writes race with strong calls in a store with `w = "majority"`."""
WRITES_TO_ALL: Final = replace(
    DEFAULT_WRITES, key_kinds=("eventual",), copies=(1, 3), faults=(), limits=SLOW_COMMITS, horizon_ms=3000.0
)
"""Reads with R = 1 follow writes with W = 3 in such a store."""
DEFAULT_CHANGES: Final = replace(
    CRDTS,
    shapes=((3, 3, 2, 2),),
    faults=("partition", "one-way"),
    fault_count=6,
    is_steered=True,
    w_is_majority=(True,),
)
"""Default changes of CRDTs in such a store, whose coordinators are often cut off."""

MUTANTS: Final = (
    Mutant(durability.promise_cache_survives_restart, "R19", "two records with one ballot"),
    Mutant(
        combine(durability.restart_reuses_incarnation, rounds.prepare_is_granted_at_equal_ballot),
        "R3, R5, R9, M5",
        "a timestamp or ballot is issued twice",
        bias=replace(CRASHES, limits=NO_CACHE, faults=("crash", "one-way", "clock")),
    ),
    Mutant(durability.restart_ignores_promise_ceiling, "R11, M2", LOST, bias=replace(CRASHES, limits=NO_CACHE)),
    Mutant(
        durability.promises_are_never_synced,
        "R9, R11, M2",
        LOST,
        bias=replace(
            CRASHES,
            limits={**NO_CACHE, "max_offset_ms": 500},
            offsets_ms=(0, 400, 480),
            faults=("crash", "slow node", "one-way"),
            fault_count=20,
        ),
    ),
    Mutant(durability.reply_before_sync, "R10, R45", LOST),
    Mutant(durability.disk_never_syncs, "R45", LOST),
    Mutant(durability.reads_expose_unsynced_state, "R6", DIRTY_READ, bias=replace(SLOW, sync_ms=8.0)),
    Mutant(
        durability.unreadable_row_is_treated_as_absent,
        "R46",
        LOST,
        bias=Bias(keys=5, limits={"registers_max": 1}, faults=("unreadable disk", "misdirected write"), fault_count=6),
    ),
    Mutant(digests.digest_survives_a_write, "R251", STALE, bias=UNCACHED),
    Mutant(headers.header_survives_a_write, "R252", STALE, bias=UNCACHED),
    Mutant(headers.header_shows_an_unsynced_write, "R252", DIRTY_READ, bias=UNCACHED),
    Mutant(rounds.commit_is_not_recorded, "R12", LOST),
    Mutant(rounds.accepted_record_outranks_committed, "R15", REVIVED, bias=PARTITIONS),
    Mutant(rounds.base_is_chosen_by_version, "R15, M4a", REVIVED, bias=PARTITIONS),
    Mutant(rounds.cached_ballot_exceeds_promise, "R19", LOST),
    Mutant(rounds.accept_quorum_is_one, "R16, R26, M10c", LOST),
    Mutant(
        rounds.read_repair_commits_accepted_record,
        "R13, M9a",
        "repair commits an unchosen proposal",
        bias=replace(SLOW, fs=("put", "weak get"), limits=SLOW_COMMITS, sync_ms=8.0),
    ),
    Mutant(hints.hints_carry_proposals, "R13, C9", "repair commits an unchosen proposal", bias=PARTITIONS),
    Mutant(hints.hints_count_toward_accept_quorum, "R28, C10", LOST, bias=PARTITIONS),
    Mutant(rounds.read_quorum_is_one, "R20", STALE, bias=PARTITIONS),
    Mutant(
        rounds.read_returns_highest_unchosen_ballot,
        "R20, M4b",
        DIRTY_READ,
        bias=replace(SLOW, fs=("put", "get"), limits=SLOW_COMMITS),
    ),
    Mutant(rounds.read_quorum_is_too_small, "R20, M10a", STALE, bias=PARTITIONS),
    Mutant(outcomes.may_be_chosen_is_always_cleared, "R21", FALSE_FAILURE, bias=PARTLY_ACCEPTED),
    Mutant(outcomes.may_be_chosen_is_never_set, "R21", FALSE_FAILURE, bias=PARTLY_ACCEPTED),
    Mutant(outcomes.one_rejection_clears_may_be_chosen, "R21", FALSE_FAILURE, bias=PARTLY_ACCEPTED),
    Mutant(
        outcomes.expiry_uses_reader_clock,
        "R63",
        "an expired value reappears",
        bias=replace(
            CONTENDED, key_kinds=("ttl",), operations=60, fs=("put", "get"), offsets_ms=(0, 60, -60, 400), fault_count=0
        ),
    ),
    Mutant(
        overlay.overlay_is_ordered_by_timestamp_only, "R7, R8, R15, M8f", "an eventual write overrides a strong one"
    ),
    Mutant(
        overlay.hlc_ignores_observed_timestamps,
        "R29, C5",
        ORDER_INVERTED,
        bias=replace(
            MIXED,
            fs=("weak put", "weak get"),
            offsets_ms=(0, 60, -60),
            faults=("hang up", "steered", "one-way", "partition"),
            fault_count=40,
        ),
    ),
    Mutant(overlay.strong_read_returns_unfolded_overlay, "R20, M8d", DIRTY_READ),
    Mutant(overlay.overlays_are_never_folded, "R15, M8d", LOST),
    Mutant(overlay.superseded_overlay_is_visible, "R8, R29, R30", "a superseded write is returned"),
    Mutant(
        overlay.eventual_write_builds_on_unchosen_proposal,
        "R7",
        UNCHOSEN_BASE,
        bias=replace(
            MIXED, is_steered=False, fs=("put", "weak put"), faults=("slow disk", "held disk"), fault_count=14
        ),
    ),
    Mutant(
        overlay.client_token_is_not_confirmed,
        "R7",
        ORDER_INVERTED,
        bias=replace(
            MIXED,
            is_steered=False,
            shapes=((3, 3, 3, 1),),
            copies=(1,),
            fs=("put", "weak put"),
            limits={**SLOW_COMMITS, "cached_promises_max": 65536},
            faults=("steered", "hang up", "slow node", "slow link"),
            fault_count=60,
        ),
    ),
    Mutant(overlay.fast_read_ignores_overlays, "R15, R20, M8d", STALE),
    Mutant(eventual_writes.entries_are_acknowledged_before_sync, "R29, R99", LOST, 100, WRITE_BURSTS),
    Mutant(eventual_writes.batch_sends_the_first_write_of_a_key, "R99", LOST, 100, WRITE_BURSTS),
    Mutant(eventual_writes.batch_takes_w_of_its_first_write, "R29, R99", LOST, 100, WRITE_BURSTS),
    Mutant(eventual_writes.unsynced_write_is_read_locally, "R29, R66", OWN_WRITE_MISSED, 100, STAND_INS),
    Mutant(
        eventual_writes.coordinator_always_waits_for_its_disk, "R29", STALLED, 10, Bias(sicknesses=("hanging sync",))
    ),
    Mutant(routing.client_never_avoids_a_node, "R66", STALLED, 10, Bias(sicknesses=("starved process",))),
    Mutant(
        zones.client_stays_with_a_sick_local_replica,
        "R126",
        STALLED,
        20,
        Bias(sicknesses=("hanging sync", "starved process"), zones=3),
    ),
    Mutant(retries.fold_drops_dedup_table, "R15, R24", TWICE),
    Mutant(retries.write_drops_dedup_table, "R24, R34, C14", TWICE),
    Mutant(retries.dedup_lookup_always_misses, "R18, R23, M1b", TWICE, bias=RETRIED),
    Mutant(retries.adds_are_not_deduplicated, "R23, R72", TWICE, seeds=100, bias=ADDS),
    Mutant(retries.retried_add_returns_current_value, "R72", "two adds return the same sum", seeds=100, bias=ADDS),
    Mutant(retries.dedup_entries_expire_early, "R24", TWICE, bias=RETRIED),
    Mutant(retries.dedup_evictions_are_not_tracked, "R24", TWICE, bias=replace(RETRIED, outcomes=2)),
    Mutant(
        retries.retried_write_gets_new_timestamp,
        "R25, C2, M7f",
        TWICE,
        bias=replace(MIXED, fs=("weak put", "cas", "get"), faults=("reset", "one-way", "crash"), fault_count=14),
    ),
    Mutant(
        hedging.hedged_write_uses_both_timestamps,
        "R25, R104",
        TWICE,
        bias=replace(
            MIXED, fs=("weak put", "cas", "get"), faults=("slow link", "slow node", "slow disk"), fault_count=16
        ),
    ),
    Mutant(retries.promises_always_prove_base_chosen, "R17, C8, M3", DIRTY_READ, bias=PARTITIONS),
    Mutant(retries.condition_is_checked_on_local_replica_only, "R17, M6d", STALE, bias=PARTITIONS),
    Mutant(
        recovery.cluster_time_can_go_backwards,
        "R4",
        REFUSED,
        bias=replace(MIXED, offsets_ms=(20_000,), faults=(), fault_count=0),
    ),
    Mutant(
        recovery.cluster_time_follows_clock_jumps,
        "R2, R4",
        REFUSED,
        bias=replace(MIXED, fs=("weak put", "put", "get"), is_steered=True, faults=("clock",), fault_count=1),
    ),
    Mutant(
        space.restart_forgets_deltas,
        "R95",
        "an acknowledged delete is lost",
        bias=replace(CRASHES, fs=("put", "delete", "get"), limits=SLOW_COMMITS, value_bytes=(600,)),
    ),
    Mutant(
        space.gaps_ignore_writes,
        "R96",
        "a scan misses a key",
        bias=replace(PURGES, is_purged=False, faults=(), keys=24, operations=60, horizon_ms=2000.0),
    ),
    Mutant(recovery.write_stall_never_ends, "R29", REFUSED, bias=Bias(faults=("full disk",), fault_count=1)),
    Mutant(
        recovery.restart_skips_key_recovery,
        "R65",
        "a replica's visible version goes backwards",
        bias=replace(MIXED, fs=("put", "weak get"), faults=("crash", "one-way"), fault_count=14),
    ),
    Mutant(repair.anti_entropy_never_runs, "R32", DIVERGED, bias=NO_HINTS),
    Mutant(repair.anti_entropy_ignores_overlays, "R32", DIVERGED, bias=NO_HINTS),
    Mutant(repair.anti_entropy_is_one_way, "R32", DIVERGED, bias=NO_HINTS),
    Mutant(repair.merkle_tree_misses_commits, "R32", DIVERGED, bias=NO_HINTS),
    Mutant(
        repair.anti_entropy_carries_proposals,
        "R13, C9, M9a",
        "repair commits an unchosen proposal",
        bias=replace(
            PARTITIONS,
            shapes=((3, 3, 1, 3),),
            keys=8,
            operations=60,
            is_steered=False,
            fs=("put",),
            limits={**SLOW_COMMITS, **NO_CACHE, "repair_interval_s": 0.1, "tree_rebuild_s": 0.5, "hint_bytes_max": 0},
            fault_count=30,
            horizon_ms=3000.0,
        ),
    ),
    Mutant(purge.purge_skips_unreachable_replicas, "R35", RESURRECTED, bias=PURGES_WITH_OUTAGES),
    Mutant(purge.purge_ignores_committed_ballots, "R35", "a purge deletes a new value", bias=PURGES_WITH_MISSES),
    Mutant(purge.all_stores_have_the_default_grace, "R35, R37", RESURRECTED, 40, SIDE_STORES),
    Mutant(purge.index_loses_distant_keys, "R254", "an expired value stays", 40, SIDE_STORES),
    Mutant(purge.new_primary_waits_for_the_full_walk, "R254", "an expired value stays", 60, MOVED_SESSIONS),
    Mutant(purge.index_is_never_pruned, "R254", "an index entry outlasts its key", 60, MOVED_SESSIONS),
    Mutant(purge.freeing_keeps_its_bytes, "R95", "values are no longer freed", 20, RENEWALS),
    Mutant(purge.purge_skips_settle_step, "R35", RESURRECTED, bias=PURGES),
    Mutant(purge.purge_skips_grace_period, "R35, R37", RESURRECTED, bias=PURGES),
    Mutant(purge.restart_loses_floors, "R36", RESURRECTED, bias=replace(PURGES, faults=("crash",), fault_count=14)),
    Mutant(
        purge.floor_ignores_promises,
        "R36, C11",
        "two creates of one key succeed",
        bias=replace(
            PURGES, fs=("create", "delete", "get"), is_steered=True, faults=("slow link", "slow node"), fault_count=10
        ),
    ),
    Mutant(
        purge.expired_value_is_dropped_without_tombstone,
        "R35, R63",
        RESURRECTED,
        bias=replace(PURGES, key_kinds=("ttl",), fs=("put",)),
    ),
    Mutant(
        purge.fold_assumes_purge_only_for_absent_keys,
        "R15",
        "all strong operations on a key fail permanently",
        bias=replace(
            PURGES,
            shapes=((3, 3, 2, 2),),
            key_kinds=("mixed",),
            keys=6,
            operations=60,
            fs=("weak put", "delete", "get"),
            copies=(1,),
            is_steered=False,
            faults=("last copy",),
            fault_count=30,
            horizon_ms=1000.0,
            pause_ms=5000.0,
        ),
    ),
    Mutant(crdt.crdt_op_ignores_unsynced_state, "R88", LOST, seeds=100, bias=replace(CRDTS, sync_ms=8.0)),
    Mutant(
        crdt.crdt_op_is_replicated_without_local_store,
        "R88",
        LOST,
        seeds=100,
        bias=replace(CRDTS, faults=("full disk",), fault_count=6),
    ),
    Mutant(
        crdt.client_retries_crdt_op,
        "R88",
        TWICE,
        seeds=100,
        bias=replace(CRDTS, faults=("hang up",), fault_count=60, sync_ms=8.0),
    ),
    Mutant(crdt.crdt_version_omits_content_hash, "R86", DIVERGED, seeds=100, bias=CRDTS),
    Mutant(crdt.crdt_overlays_replace_instead_of_merge, "R87", LOST, seeds=100, bias=CRDTS),
    Mutant(crdt.merge_keeps_removed_elements, "R84", LOST, seeds=100, bias=replace(CRDTS, keys=3)),
    Mutant(crdt.removal_does_not_advance_version_vector, "R84", LOST, seeds=100, bias=replace(CRDTS, keys=3)),
    Mutant(crdt.commit_drops_crdt_overlay, "R87", LOST, seeds=100, bias=CRDTS),
    Mutant(
        hints.hints_are_lost_on_restart,
        "R32",
        LOST_HINT,
        bias=replace(HINTS_ONLY, shapes=((3, 3, 2, 2),), faults=("crash",), fault_count=2, horizon_ms=500.0),
    ),
    Mutant(
        hints.hints_never_expire,
        "R32, R37",
        RESURRECTED,
        bias=replace(
            PURGES,
            shapes=((5, 3, 2, 2),),
            has_anti_entropy=False,
            key_kinds=("mixed",),
            keys=3,
            operations=20,
            fs=("weak put", "weak delete", "delete"),
            copies=(-1,),
            is_steered=True,
            faults=(),
            horizon_ms=4000.0,
        ),
    ),
    Mutant(
        hints.hints_are_cleared_when_sent,
        "R32",
        LOST_HINT,
        bias=replace(
            HINTS_ONLY,
            shapes=((3, 3, 2, 2),),
            keys=5,
            operations=40,
            faults=("reset", "slow node", "slow link"),
            fault_count=150,
            horizon_ms=500.0,
        ),
    ),
    Mutant(
        locks.lock_is_granted_before_first_renewal,
        "R81",
        "a held lock's key lacks the holder's token",
        seeds=100,
        bias=LOCKED,
    ),
    Mutant(locks.lease_is_timed_from_the_reply, "R81", "a lease outlasts the lock's key", seeds=100, bias=LOCKED),
    Mutant(locks.token_counter_can_be_deleted, "R81", "a fencing token does not increase", seeds=20, bias=QUEUED),
    Mutant(locks.new_arrival_skips_the_queue, "R81", "a lock waiter is overtaken", seeds=100, bias=QUEUED),
    Mutant(locks.dead_waiters_expire_in_turn, "R81", "each dead waiter adds a TTL of delay", seeds=100, bias=QUEUED),
    Mutant(batches.batch_is_acknowledged_before_sync, "R97", LOST, 20, replace(BURSTS, sync_ms=8.0)),
    Mutant(batches.batch_has_one_verdict, "R97", LOST, 20, BURSTS),
    Mutant(batches.short_promise_hides_newer_record, "R97", LOST, 20, BURSTS),
    Mutant(batches.late_batch_reply_counts_for_next_request, "R97", LOST, 20, BURSTS),
    Mutant(batches.lazy_tree_keeps_only_first_change, "R98", DIVERGED, 50, CONTENDED),
    Mutant(batches.lazy_tree_ignores_overlay, "R98", DIVERGED, 50, MIXED),
    Mutant(transactions.status_check_leaves_no_fence, "R55", TORN, 100, TRANSACTED),
    Mutant(transactions.commit_after_first_prewrite, "R55", TORN, 100, TRANSACTED),
    Mutant(transactions.abort_rolls_back_every_run, "R55", TORN, 300, TRANSACTED),
    Mutant(shared_commits.result_precedes_its_commit, "R288", LOST, 20, SHARED_COMMITS),
    Mutant(shared_commits.reader_does_not_await_the_commit, "R288", DIRTY_READ, 20, SHARED_COMMITS),
    Mutant(shared_commits.failed_call_leaves_its_writes, "R288", FALSE_FAILURE, 20, SHARED_COMMITS),
    Mutant(shared_commits.batch_admits_stale_reads, "R288", LOST, 20, SHARED_COMMITS),
    Mutant(backups.snapshot_does_not_pause, "R115", "a snapshot is not of one instant", 50, BACKED_UP_LATE),
    Mutant(backups.snapshot_needs_one_replica, "R115", "a snapshot lacks an acknowledged write", 200, BACKED_UP_APART),
    Mutant(backups.snapshot_discards_every_intent, "R116", TORN, 50, BACKED_UP),
    Mutant(points.changes_start_at_the_latest_snapshot, "R263", "a point differs from its snapshot", 30, FOLLOWED),
    Mutant(points.point_asks_one_node_for_changes, "R263", "a point differs from its snapshot", 30, FOLLOWED),
    Mutant(points.point_keeps_expired_keys, "R263", "a point differs from its snapshot", 60, FOLLOWED),
    Mutant(degraded.slow_node_is_not_detected, "R101", STALLED, 10, Bias(sicknesses=("delayed by 100 ms",))),
    Mutant(
        degraded.coordinator_does_not_avoid_degraded_node, "R102", STALLED, 10, Bias(sicknesses=("delayed by 100 ms",))
    ),
    Mutant(watches.watch_polls_random_replica, "R80", "a watch goes backwards", seeds=100, bias=WATCHED),
    Mutant(store_settings.type_changes_without_a_fence, "R121", "a counter store holds a plain value", 100, RETYPING),
    Mutant(hash_tags.reverse_scan_reads_partitions_forwards, "R161", "a scan is out of order", 20, TAGGED),
    Mutant(hash_tags.nodes_hash_whole_keys, "R162", "a scan of a tag misses keys", 20, TAGGED),
    Mutant(hash_tags.hash_tags_change_like_a_ttl, "R163", "a row is in its former partition", 30, RETAGGING),
    Mutant(store_settings.file_is_merged_by_value_alone, "R122", "an outdated file undoes a change", 20, OUTDATED),
    Mutant(prefix_watches.prefix_watch_scans_before_subscribing, "R108", MISSED, 100, PREFIX_WATCHED),
    Mutant(prefix_watches.prefix_watch_trusts_new_subscription, "R108", MISSED, 100, PREFIX_WATCHES_LOST),
    Mutant(prefix_watches.prefix_watch_subscribes_to_primaries_only, "R108", MISSED, 100, PREFIX_WATCHES_LOST),
    Mutant(
        prefix_watches.prefix_watch_ignores_overflow,
        "R108",
        MISSED,
        100,
        replace(PREFIX_WATCHED, limits={"prefix_watch_keys_max": 1}),
    ),
    Mutant(
        prefix_watches.prefix_watch_is_notified_before_sync,
        "R108",
        MISSED,
        100,
        replace(PREFIX_WATCHED, key_kinds=("eventual",), fs=("weak put",), sync_ms=8.0),
    ),
    Mutant(calls.touch_succeeds_on_missing_key, "R106", "touch reports a key that does not exist", 50, EVERYDAY),
    Mutant(calls.increment_creates_missing_key, "R106", RESURRECTED, 50, EVERYDAY),
    Mutant(calls.kept_expiry_is_dropped, "R106", "a key loses its expiry", 50, EVERYDAY),
    Mutant(calls.pop_deletes_unconditionally, "R106", "a value is popped twice or lost", 100, EVERYDAY),
    Mutant(calls.complete_count_reads_one_replica, "R107", STALE, 200, EVERYDAY),
    Mutant(lost_writes.housekeeping_takes_the_rounds_ballot, "R109", LOST, 60, HOUSEKEEPING),
    Mutant(purge.expiry_skips_its_prepare, "R15, R63", LOST, 20, RENEWALS),
    Mutant(lost_writes.delete_of_absent_key_writes_nothing, "R110", RESURRECTED, 30, CUT_OFF),
    Mutant(lost_writes.client_forgets_where_its_write_is, "R111", "a call misses its client's write", 90, SLOW_PEER),
    Mutant(lost_writes.client_accepts_an_outdated_read, "R112", "a client's read goes back", 30, CUT_OFF),
    Mutant(lost_writes.node_serves_without_catching_up, "R113", "a node serves old values after a fault", 90, RETURNS),
    Mutant(lost_writes.eviction_takes_the_rounds_ballot, "R131", LOST, 20, EVICTING),
    Mutant(lost_writes.store_evicts_below_its_budget, "R131", LOST, 20, replace(EVICTING, budgets=(2000,))),
    Mutant(budgets.size_is_extrapolated, "R157", "a half-empty store is full", 20, FULL_STORES),
    Mutant(budgets.each_leader_evicts_the_whole_excess, "R158", "recently used keys are evicted", 20, FULL_STORES),
    Mutant(
        behind.full_disk_counts_as_healthy,
        "R184",
        "a full node serves old values",
        10,
        Bias(long_faults=("full disk",)),
    ),
    Mutant(budgets.node_that_is_behind_leads, "R159", "a store evicts below its budget", 10, FULL_STORES),
    Mutant(budgets.full_store_refuses_locks, "R160", "a full store cannot drain", 20, FULL_STORES),
    Mutant(budgets.remote_keys_of_a_transaction_count_as_new, "R160", "a full store cannot drain", 20, FULL_STORES),
    Mutant(recreated_keys.own_commit_ignores_floor, "R12, R36", LOST, 150, AIMED),
    Mutant(recreated_keys.purged_base_is_rejected, "R7", "a valid put is rejected as invalid", 60, AIMED),
    Mutant(transfers.arriving_rows_are_not_looked_up, "R142", LOST, 60, TRANSFERS),
    Mutant(transfers.stored_keys_count_as_new, "R142", LOST, 60, TRANSFERS),
    Mutant(transfers.fingerprints_omit_ballots, "R143", OMITTED, 60, CUT_TRANSFERS),
    Mutant(transfers.fingerprints_omit_entries, "R143", OMITTED, 60, CUT_TRANSFERS),
    Mutant(transfers.digests_outlast_their_rows, "R143", OMITTED, 60, CUT_TRANSFERS),
    Mutant(transfers.summaries_outlast_their_ring, "R143", OMITTED, 60, CUT_TRANSFERS),
    Mutant(transfers.partition_ends_with_its_first_batch, "R143", OMITTED, 60, CUT_TRANSFERS),
    Mutant(transfers.end_of_partition_is_not_synced, "R143", OMITTED, 60, CUT_TRANSFERS),
    Mutant(restores.restored_ballots_follow_the_local_clock, "R146", "replicas start with other records", 5, RESTORED),
    Mutant(restores.restore_omits_keys_that_have_expired_locally, "R146", "a replica lacks a record", 5, RESTORED),
    Mutant(restores.restored_keys_share_a_ballot, "R146", "two keys have one ETag", 5, RESTORED),
    Mutant(restores.tokens_ignore_the_time_of_the_restore, "R259", "a token is reused", 10, replace(RESTORED, locks=1)),
    Mutant(restores.restore_keeps_only_the_newest_sibling, "R146", LOST, 10, RESTORED_CRDTS),
    Mutant(restores.founders_do_not_compare_backups, "R147", "a node votes without the backup", 30, RESTORED),
    Mutant(restores.founder_without_a_backup_is_accepted, "R147", "a node votes without the backup", 60, RESTORED),
    Mutant(
        membership.returning_replica_keeps_old_rows,
        "R42, R147",
        "a foreign key appears",
        60,
        replace(RESTORED, changes=2),
    ),
    Mutant(default_writes.default_write_is_sent_as_eventual, "R256", LOST, 120, DEFAULT_WRITES),
    Mutant(
        default_writes.default_read_asks_one_replica,
        "R265",
        "strong read returned a value that is not chosen",
        60,
        DEFAULT_WRITES,
    ),
    Mutant(default_writes.default_crdt_change_waits_for_one_replica, "R256", LOST, 60, DEFAULT_CHANGES),
    Mutant(
        default_writes.majority_write_is_acknowledged_before_it_is_shown,
        "R243",
        "a read with W + R > N is stale",
        30,
        WRITES_TO_ALL,
    ),
    Mutant(space.usage_ignores_overwrites, "R133", "a store's size drifts", 30, CONTENDED),
    Mutant(fairness.displaced_request_still_starts, "R135", FALSE_FAILURE, 20, OVERLOADED),
    Mutant(sessions.stale_replica_serves_session_read, "R49", SESSION_REGRESSED, 100, SESSIONS),
    Mutant(sessions.session_token_is_single_timestamp, "R51", SESSION_REGRESSED, 100, replace(SESSIONS, keys=3)),
    Mutant(
        sessions.session_read_returns_overlay, "R49", DIRTY_READ, 100, replace(SESSIONS, key_kinds=("mixed",), fs=())
    ),
    Mutant(sessions.session_read_returns_accepted_record, "R49", DIRTY_READ, 100, SESSIONS),
    Mutant(sessions.session_ignores_deletes, "R49", SESSION_REGRESSED, 100, SESSIONS),
    Mutant(sessions.truncated_session_token_is_trusted, "R51", SESSION_REGRESSED, 100, replace(SESSIONS, keys=3)),
    Mutant(sessions.cache_keeps_read_overtaken_by_write, "R78", STALE, 400, replace(SESSIONS, fs=("put", "get"))),
)
"""The mutants that the simulator must catch. The others are caught by counterexample and property tests."""

BY_NAME: Final = {mutant.name: mutant for mutant in MUTANTS}
