"""Tests the shop on three real nodes. Run `pytest -p kvclient.testing` in this directory."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from fastapi.testclient import TestClient
from shop import app

import kvclient.sync


@pytest.fixture
def client(kv_cluster, monkeypatch):
    monkeypatch.setenv("SHOP_PASSWORD", "secret")
    with kvclient.sync.connect() as kv:
        kv.store("stock").put("teapot", 3, create=True)
    with TestClient(app, base_url="https://testserver") as client:  # the block runs the lifespan
        client.post("/login", json={"user": "ada", "password": "secret"})
        yield client


def order(client, key, amount=1):
    return client.post("/orders", json={"product": "teapot", "amount": amount}, headers={"Idempotency-Key": key})


def test_only_a_logged_in_user_can_order(client):
    assert order(client, "first").status_code == 201
    client.post("/logout")
    assert client.post("/login", json={"user": "ada", "password": "wrong"}).status_code == 401
    assert order(client, "second").status_code == 401


def test_concurrent_requests_with_one_key_are_one_order(client):
    with ThreadPoolExecutor(8) as threads:
        assert {response.status_code for response in threads.map(order, [client] * 8, ["first"] * 8)} == {201}
    assert order(client, "first", amount=2).status_code == 422
    assert client.get("/products").json() == ["teapot"]
    assert order(client, "second", amount=2).status_code == 201


def test_logins_and_orders_survive_a_dead_node(client, kv_faults):
    first = order(client, "first")
    kv_faults.kill("n2")
    assert order(client, "first").json() == first.json()
    assert order(client, "second", amount=2).status_code == 201
    assert order(client, "third").status_code == 409
    kv_faults.kill("n3")
    assert order(client, "third").status_code == 503
