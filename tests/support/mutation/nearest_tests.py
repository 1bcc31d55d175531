"""The nearest tests of the files that decide what a quorum call returns, or what is removed for good.

A mutant that survives costs the time of all these tests that reach its statement, so keep the lists short.
"""

from __future__ import annotations

_CORE = "tests/unit/core"
_COORDINATOR = "tests/unit/server/coordinator"
_REPLICA = "tests/unit/server/replica"
_PURGE = (
    "tests/unit/server/repair/purge/test_steps.py",
    "tests/unit/server/repair/purge/test_batches.py",
    "tests/unit/server/repair/purge/test_scheduler.py",
    "tests/counterexamples/test_purge_expiry.py",
    "tests/counterexamples/test_purge.py",
    "tests/counterexamples/test_purge_batches.py",
)

NEAREST_TESTS = {
    "kvnode/core/write_quorum.py": (
        f"{_CORE}/test_write_quorum.py",
        f"{_COORDINATOR}/eventual/test_replication.py",
        f"{_COORDINATOR}/eventual/test_hinted_writes.py",
    ),
    "kvnode/core/read_quorum.py": (
        f"{_CORE}/test_read_quorum.py",
        "tests/counterexamples/test_majority_reads.py",
        "tests/counterexamples/test_read_repair.py",
    ),
    "kvnode/core/version_quorum.py": (
        f"{_CORE}/test_version_quorum.py",
        "tests/counterexamples/test_majority_writes.py",
    ),
    "kvnode/core/eventual_write.py": (
        f"{_CORE}/test_eventual_write.py",
        f"{_CORE}/paxos/test_register.py",
        f"{_CORE}/paxos/test_register_purge.py",
        f"{_COORDINATOR}/eventual/test_lww.py",
        "tests/counterexamples/test_overlapping_writes.py",
        "tests/counterexamples/test_overlay.py",
        "tests/counterexamples/test_placeholders.py",
        "tests/counterexamples/test_recreated_keys.py",
    ),
    "kvnode/core/paxos/key_state.py": (
        f"{_CORE}/paxos/test_key_state.py",
        f"{_CORE}/paxos/test_change.py",
        f"{_CORE}/paxos/test_add.py",
        f"{_CORE}/txn/test_participant.py",
        f"{_COORDINATOR}/test_failed_preconditions.py",
        "tests/counterexamples/test_crdt_levels.py",
    ),
    "kvnode/server/coordinator/optimistic_reads.py": (
        f"{_COORDINATOR}/test_optimistic_reads.py",
        f"{_COORDINATOR}/test_get_many.py",
        "tests/counterexamples/test_read_repair.py",
    ),
    "kvnode/server/coordinator/read_repair.py": ("tests/counterexamples/test_read_repair.py",),
    "kvnode/server/replica/register_cache.py": (
        f"{_REPLICA}/test_cached_state.py",
        f"{_REPLICA}/test_register_cache.py",
        f"{_REPLICA}/test_digests_and_headers.py",
        "tests/counterexamples/test_eviction.py",
        "tests/counterexamples/test_durability.py",
        "tests/counterexamples/test_catching_up.py",
    ),
    "kvnode/server/replica/digest_cache.py": (f"{_REPLICA}/test_digests_and_headers.py",),
    "kvnode/server/storage/name_codec.py": (
        "tests/unit/server/storage/test_name_codec.py",
        "tests/unit/server/storage/test_name_index.py",
        "tests/unit/server/storage/test_headers.py",
    ),
    "client/kvclient/ops/listings/agreement.py": (
        "tests/unit/client/ops/test_agreement.py",
        "tests/simulation/test_confirmed_scans.py",
    ),
    "kvnode/core/purge_plan.py": (f"{_CORE}/test_purge_plan.py", *_PURGE),
    "kvnode/server/repair/purge/batches.py": _PURGE,
    "kvnode/server/repair/purge/steps.py": _PURGE,
}
