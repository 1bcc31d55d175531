"""The aimed workload records what the contract promises for each of its calls."""

import random
from types import SimpleNamespace

import pytest

from kvclient import QuorumUnreachable
from scripts.harness.aimed_workload import AimedWorkload
from scripts.harness.call_log import CallLog


@pytest.mark.parametrize("w_is_majority", [True, False])
async def test_a_default_delete_prefix_needs_only_one_replica_unless_the_store_has_a_majority(w_is_majority):
    async def delete_prefix(prefix, **options):
        raise QuorumUnreachable("two nodes are down")

    log = CallLog(lambda: 0.0, 3, w_is_majority=w_is_majority)
    workload = AimedWorkload(log, random.Random(0), 1.0, has_stand_ins=False)
    await workload._delete_prefix(SimpleNamespace(delete_prefix=delete_prefix), "default:1/a", "default")
    assert {failure.operation.has_one_copy for failure in log.failures} == {not w_is_majority}
