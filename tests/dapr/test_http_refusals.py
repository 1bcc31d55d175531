"""HTTP error responses: every row of the error table, oversized bodies, invalid listings and failed bulk saves."""

from __future__ import annotations

from typing import Any

import httpx
import pytest
from support.gateways import code
from support.raw_http import STORE, connect

TYPE = "type.googleapis.com/google.rpc."


def rich(response: httpx.Response) -> dict[str, dict[str, Any]]:
    details = response.json()["details"]
    assert details[0]["@type"] == TYPE + "ErrorInfo"
    assert details[0]["domain"] == "dapr.io"
    return {detail["@type"].removeprefix(TYPE): detail for detail in details}


def every_call(http: Any, store: str, key: str) -> list[httpx.Response]:
    """Send `key` to `store` in a save, a bulk save, a bulk get and a transaction, and return the responses."""
    path = f"/v1.0/state/{store}"
    operation = {"operation": "upsert", "request": {"key": key, "value": 1}}
    return [
        http.post(path, json=[{"key": key, "value": 1}]),
        http.post(path, json=[{"key": "other", "value": 1}, {"key": key, "value": 1}]),
        http.post(f"{path}/bulk", json={"keys": [key]}),
        http.post(f"{path}/transaction", json={"operations": [operation]}),
    ]


# -- the error table


def test_an_unknown_store_is_not_found(http: Any) -> None:
    responses = every_call(http, "nope", "k")
    responses += [http.read("k", store="nope"), http.delete("/v1.0/state/nope/k"), http.get("/v1.0/state/nope")]
    responses += [http.post("/v1.0-alpha1/state/nope/query", json={})]
    for response in responses:
        assert code(response) == (400, "ERR_STATE_STORE_NOT_FOUND")
        assert response.json()["message"] == "state store nope is not found"
        details = rich(response)
        assert details["ErrorInfo"]["reason"] == "DAPR_STATE_NOT_FOUND"
        assert "run `kvnode apply`" in details["ErrorInfo"]["metadata"].pop("remedy")
        assert details["ErrorInfo"]["metadata"] == {"appID": "app"}


def test_a_gateway_without_stores_reports_not_configured(new_gateway: Any) -> None:
    with new_gateway(stores={}) as gateway, httpx.Client(base_url=gateway.url) as http:
        response = http.get("/v1.0/state/statestore/k")
        assert code(response) == (500, "ERR_STATE_STORE_NOT_CONFIGURED")
        assert response.json()["message"] == "state store statestore is not configured"
        assert rich(response)["ErrorInfo"]["reason"] == "DAPR_STATE_NOT_CONFIGURED"


def test_a_key_containing_the_separator_is_illegal(http: Any, key: str) -> None:
    bad = f"{key}||x"
    responses = every_call(http, "statestore", bad)
    responses += [http.read(f"{key}%7C%7Cx"), http.read(f"{key}||x"), http.delete(f"{STORE}/{key}%7C%7Cx")]
    for response in responses:
        assert code(response) == (400, "ERR_MALFORMED_REQUEST")
        assert f"input key/keyPrefix '{bad}' can't contain '||'" in response.json()["message"]
        assert response.json()["message"].startswith("api error: code = InvalidArgument desc = ")
        details = rich(response)
        assert details["ErrorInfo"]["reason"] == "DAPR_STATE_ILLEGAL_KEY"
        assert details["ResourceInfo"]["resource_type"] == "state"
        assert details["ResourceInfo"]["resource_name"] == "statestore"
        assert details["BadRequest"]["field_violations"][0]["field"] == bad
    assert http.read("other").status_code == 204


def test_a_transaction_with_too_many_operations_is_rejected(http: Any, key: str) -> None:
    operation = {"operation": "upsert", "request": {"key": key, "value": 1}}
    assert http.post(f"{STORE}/transaction", json={"operations": [operation] * 4096}).status_code == 204
    response = http.post(f"{STORE}/transaction", json={"operations": [operation] * 4097})
    assert code(response) == (400, "ERR_STATE_STORE_TOO_MANY_TRANSACTIONS")
    text = "the transaction contains 4097 operations, which is more than what the state store supports: 4096"
    assert response.json()["message"] == text
    details = rich(response)
    assert details["ResourceInfo"]["resource_name"] == "statestore"
    info = details["ErrorInfo"]
    assert info["reason"] == "DAPR_STATE_TOO_MANY_TRANSACTIONS"
    assert info["metadata"] == {"currentOpsTransaction": "4097", "maxOpsPerTransaction": "4096"}


@pytest.mark.parametrize("operation", ["Upsert", "UPSERT", "incr", ""])
def test_an_unknown_transaction_operation_is_rejected(http: Any, key: str, operation: str) -> None:
    good = {"operation": "upsert", "request": {"key": key, "value": 1}}
    bad = {"operation": operation, "request": {"key": key, "value": 1}}
    response = http.post(f"{STORE}/transaction", json={"operations": [good, bad]})
    assert code(response) == (400, "ERR_NOT_SUPPORTED_STATE_OPERATION")
    assert "details" not in response.json()
    assert http.read(key).status_code == 204


@pytest.mark.parametrize("method", ["POST", "PUT"])
def test_queries_are_not_supported(http: Any, method: str) -> None:
    response = http.request(method, "/v1.0-alpha1/state/statestore/query", json={"filter": {}})
    assert code(response) == (500, "ERR_STATE_STORE_NOT_SUPPORTED")
    assert response.json()["message"] == "state store does not support querying"
    details = rich(response)
    assert details["ErrorInfo"]["reason"] == "DAPR_STATE_QUERYING_NOT_SUPPORTED"
    assert details["ResourceInfo"]["resource_name"] == "statestore"


@pytest.mark.parametrize(
    ("method", "path"),
    [
        ("PATCH", STORE),
        ("DELETE", STORE),
        ("HEAD", f"{STORE}/k"),
        ("PATCH", f"{STORE}/k"),
        ("POST", f"{STORE}/k"),
        ("GET", f"{STORE}/a/b"),
        ("GET", "/v1.0/state"),
        ("GET", "/nothing"),
        ("GET", "/v2.0/state/statestore/k"),
        ("GET", "/v1.0-alpha1/state/statestore/k"),
        ("GET", "/v1.0-alpha1/state/statestore/query"),
        ("POST", "/v1.0/healthz"),
        ("POST", "/v1.0/metadata"),
        ("GET", "/v1.0/shutdown"),
        ("GET", "/V1.0/state/statestore/k"),
        ("GET", f"{STORE}/.."),
        ("OPTIONS", f"{STORE}/k"),
    ],
)
def test_an_unknown_route_gets_daprs_service_invocation_error(http: Any, method: str, path: str) -> None:
    response = http.request(method, path)
    assert response.status_code == 404
    if method != "HEAD":
        assert code(response) == (404, "ERR_DIRECT_INVOKE")
        text = "failed getting app id either from the URL path or the header dapr-app-id"
        assert response.json()["message"] == text


@pytest.mark.parametrize(
    ("path", "expected"),
    [
        ("/v1.0/invoke/app/method/m", "the invoke API is not served"),
        ("/v1.0/publish/pubsub/topic", "need a Dapr sidecar"),
        ("/v1.0-alpha1/jobs/nightly", "the jobs API is not served"),
        ("/v1.0/configuration/statestore/subscribe", "subscribe over gRPC"),
        ("/v1.0/configuration/statestore/id/unsubscribe", "subscribe over gRPC"),
    ],
)
def test_an_api_that_is_not_served_says_so(http: Any, path: str, expected: str) -> None:
    response = http.get(path)
    assert code(response) == (404, "ERR_DIRECT_INVOKE")
    assert expected in response.json()["message"]


# -- malformed requests, which write nothing


def test_a_missing_key_field_gets_daprs_message(http: Any) -> None:
    assert http.save({"value": 1}).json()["message"] == '"key" is a required field'


def test_an_oversized_body_is_rejected_before_it_is_read(http: Any, gateway: Any, key: str) -> None:
    most = gateway.settings.bounds.body_bytes_max
    body = b'[{"key":"%s","value":"%s"}]' % (key.encode(), b"x" * most)
    response = http.post(STORE, content=body)
    assert code(response) == (400, "ERR_MALFORMED_REQUEST")
    head = f"POST {STORE} HTTP/1.1\r\nhost: x\r\ncontent-length: {most + 1}\r\nexpect: 100-continue\r\n\r\n"
    with connect(gateway, head.encode()) as connection:
        assert connection.recv(12) == b"HTTP/1.1 400"  # No 100 Continue came first.
    assert http.read(key).status_code == 204


def test_an_oversized_chunked_body_is_rejected(http: Any, gateway: Any, key: str) -> None:
    def chunks() -> Any:
        yield b'[{"key":"%s","value":"' % key.encode()
        for _ in range(80):
            yield b"x" * 65536
        yield b'"}]'

    assert code(http.post(STORE, content=chunks())) == (400, "ERR_MALFORMED_REQUEST")
    assert http.read(key).status_code == 204  # on the same connection


def test_a_chunked_body_within_the_limit_is_accepted(http: Any, key: str) -> None:
    text = f'[{{"key":"{key}","value":"{"x" * 200_000}"}}]'.encode()
    chunks = (text[at : at + 1000] for at in range(0, len(text), 1000))
    assert http.post(STORE, content=chunks).status_code == 204
    assert len(http.read(key).json()) == 200_000


@pytest.mark.parametrize(
    ("params", "status"),
    [
        ({"reverse": "yes"}, 400),
        ({"page_limit": "0"}, 400),
        ({"page_limit": "-1"}, 400),
        ({"page_limit": "x"}, 400),
        ({"page_limit": "9" * 50}, 400),
        ({"page_limit": "٣"}, 400),
        ({"page_token": "!!"}, 400),
        ({"prefix": "k" * 2000}, 400),
        ({"match": "*" * 2000}, 400),
        ({"separator": "/" * 2000}, 400),
        ({"match": "*", "separator": "/"}, 400),
        ({"page_limit": "", "page_token": "", "prefix": ""}, 200),
        ({"page_limit": "100000"}, 200),
    ],
)
def test_invalid_listing_parameters_are_rejected(http: Any, params: Any, status: int) -> None:
    response = http.get(STORE, params=params)
    assert response.status_code == status
    if status == 400:
        assert code(response) == (400, "ERR_MALFORMED_REQUEST")


# -- partly failed bulk saves


def test_a_bulk_save_reports_the_outcome_of_each_item(http: Any, key: str) -> None:
    http.save({"key": f"{key}b", "value": 0}, store="strong")
    items = [
        {"key": f"{key}a", "value": 1},
        {"key": f"{key}b", "value": 2, "etag": "x"},
        {"key": f"{key}c", "value": 3},
    ]
    response = http.save(*items, store="strong")
    assert code(response) == (409, "ERR_STATE_SAVE")
    assert response.headers["x-outcome"] == "partial"
    body = response.json()
    assert f"{key}b" in body["message"]
    assert [(item["key"], item["outcome"]) for item in body["items"]] == [
        (f"{key}a", "applied"),
        (f"{key}b", "not-applied"),
        (f"{key}c", "applied"),
    ]
    assert body["items"][1]["errorCode"] == "ERR_STATE_SAVE"
    assert [http.read(key + letter, store="strong").json() for letter in "abc"] == [1, 0, 3]


def test_a_bulk_save_with_no_applied_item_is_not_partial(http: Any, key: str) -> None:
    response = http.save(*({"key": f"{key}{n}", "value": n, "etag": "x"} for n in range(3)))
    assert (response.status_code, response.headers["x-outcome"]) == (409, "not-applied")
    assert [item["outcome"] for item in response.json()["items"]] == ["not-applied"] * 3
