"""A save or delete that says `eventual` is a strong write, unless its store has a number for `w` (R256)."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

import pytest
from dapr.clients import DaprClient
from dapr.clients.grpc._state import Consistency, StateOptions
from support.gateways import Gateway, Http, make_settings, run_gateway_process
from support.real_clusters import RealCluster, run_cluster

import kvclient.sync

pytestmark = pytest.mark.slow

REQUESTS = {"majority": {"strong put", "strong delete"}, 2: {"eventual put"}}
"""What the nodes count, by the store's `w`. An eventual delete is the put of a tombstone."""


@pytest.fixture(scope="module", params=REQUESTS)
def served(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[tuple[RealCluster, Gateway, set[str]]]:
    """A cluster, its gateway, and the kinds of request that its nodes should receive."""
    w = request.param
    directory = tmp_path_factory.mktemp("writes") / "cluster"
    with run_cluster(directory, store={"w": w}) as cluster, run_gateway_process(make_settings(cluster)) as gateway:
        yield cluster, gateway, REQUESTS[w]


def count_requests(cluster: RealCluster) -> Counter[str]:
    with kvclient.sync.connect(cluster.addresses) as kv:
        return sum((Counter(node["ops"]) for node in kv.status().values()), Counter())


def test_the_store_decides_how_an_eventual_write_over_http_runs(served, key: str) -> None:
    cluster, gateway, kinds = served
    before = count_requests(cluster)
    with Http(gateway) as http:
        assert http.save({"key": key, "value": 1, "options": {"consistency": "eventual"}}).status_code == 204
        assert http.delete(f"/v1.0/state/statestore/{key}?consistency=eventual").status_code == 204
    assert set(count_requests(cluster) - before) == kinds


def test_the_store_decides_how_an_eventual_write_over_grpc_runs(served, key: str, monkeypatch) -> None:
    cluster, gateway, kinds = served
    monkeypatch.setenv("DAPR_HTTP_PORT", gateway.address.rpartition(":")[2])
    before = count_requests(cluster)
    with DaprClient(gateway.grpc_address) as client:
        eventual = StateOptions(consistency=Consistency.eventual)
        client.save_state("statestore", key, "1", options=eventual)
        client.delete_state("statestore", key, options=eventual)
    assert set(count_requests(cluster) - before) == kinds
