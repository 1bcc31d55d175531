"""A real Dapr sidecar with the component as its state store. Skipped unless `daprd` is on the PATH."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest
from support.dapr_sidecars import needs, run_component, run_sidecar
from support.real_clusters import RealCluster

import kvclient

COMPONENT = """
apiVersion: dapr.io/v1alpha1
kind: Component
metadata:
  name: orders
spec:
  type: state.kvnode
  version: v1
  metadata:
    - {name: store, value: default}
    - {name: keyPrefix, value: name}
    - {name: ttlInSeconds, value: "3600"}
    - {name: consistency, value: strong}
"""

pytestmark = needs("daprd")


@pytest.fixture(scope="module")
def sidecar(real_cluster: RealCluster, short_paths: Path) -> Iterator[httpx.Client]:
    """An HTTP client of a sidecar whose store `orders` is backed by the cluster."""
    directory = Path(tempfile.mkdtemp(dir=short_paths))
    with (
        run_component(directory, real_cluster, COMPONENT),
        run_sidecar(directory, "checkout", placement_host_address="") as sidecar,
    ):
        loaded = sidecar.http.get("/v1.0/metadata").json()["components"]
        assert [component["capabilities"] for component in loaded] == [["ETAG", "TRANSACTIONAL", "TTL", "ACTOR"]]
        yield sidecar.http


async def test_a_sidecar_keeps_its_state_in_the_cluster(
    sidecar: httpx.Client, real_cluster: RealCluster, key: str
) -> None:
    orders, path = "/v1.0/state/orders", f"/v1.0/state/orders/{key}"
    created = {"key": key, "value": {"n": 1}, "options": {"concurrency": "first-write", "consistency": "strong"}}
    assert sidecar.post(orders, json=[created]).status_code == 204
    assert sidecar.post(orders, json=[created]).status_code == 409
    found = sidecar.get(path)
    assert found.json() == {"n": 1}
    assert found.headers["metadata.ttlExpireTime"].endswith("Z")

    changed = {"key": key, "value": 2, "etag": found.headers["etag"]}
    assert sidecar.post(orders, json=[changed]).status_code == 204
    lost = sidecar.post(orders, json=[changed])
    assert (lost.status_code, lost.json()["errorCode"]) == (409, "ERR_STATE_SAVE")
    many = sidecar.post(f"{orders}/bulk", json={"keys": [key, "missing"]}).json()
    assert [item.get("data") for item in many] == [2, None]

    async with kvclient.connect(real_cluster.addresses) as kv:
        item = await kv.store("default").get(f"orders||{key}", consistency="strong")
        assert item is not None
        assert item.raw == b"2"

    assert sidecar.delete(path, headers={"If-Match": found.headers["etag"]}).status_code == 409
    assert sidecar.delete(path, headers={"If-Match": many[0]["etag"]}).status_code == 204
    assert sidecar.get(path).status_code == 204


def test_a_sidecars_transactions_are_atomic(sidecar: httpx.Client, key: str) -> None:
    orders = "/v1.0/state/orders"
    operations = [{"operation": "upsert", "request": {"key": f"{key}{name}", "value": 1}} for name in "ab"]
    assert sidecar.post(f"{orders}/transaction", json={"operations": operations}).status_code == 204
    stale = {"operation": "delete", "request": {"key": f"{key}a", "etag": "x"}}
    operations[1]["request"]["value"] = 2
    refused = sidecar.post(f"{orders}/transaction", json={"operations": [operations[1], stale]})
    assert (refused.status_code, refused.json()["errorCode"]) == (500, "ERR_STATE_TRANSACTION")
    assert sidecar.get(f"{orders}/{key}b").json() == 1
