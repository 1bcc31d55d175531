"""The HTTP API on a scripted cluster, which can produce specific failures on demand."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import grpc.aio
import httpx
import pytest
from support.grpc_client import Client
from support.scripted_cluster import with_w_1

from kvnode.dapr import gateway as process
from kvnode.dapr.grpc import service as runtime
from kvnode.dapr.protos import runtime_pb2
from kvnode.dapr.settings import DaprStore, GatewaySettings
from kvnode.dapr.state import StateStore
from kvnode.server import messages as m


@asynccontextmanager
async def running(cluster: Any) -> AsyncIterator[tuple[str, str, asyncio.Event]]:
    """Run a real gateway for a scripted cluster. Yield its HTTP and gRPC addresses and the event that stops it."""
    seeds = tuple(node.address for node in cluster.nodes)
    settings = GatewaySettings(seeds, "test", {"s": DaprStore("s", "default")}, http_port=0, grpc_port=0)
    stopped, served = asyncio.Event(), asyncio.get_running_loop().create_future()
    serving = asyncio.ensure_future(process.serve(settings, stopped, lambda *at: served.set_result(at)))
    yield (*await served, stopped)
    stopped.set()
    await asyncio.wait_for(serving, 10)


@pytest.fixture
async def http(cluster: Any) -> AsyncIterator[httpx.AsyncClient]:
    """An HTTP client of a gateway for the scripted cluster."""
    async with (
        running(cluster) as (address, _, _),
        httpx.AsyncClient(base_url=f"http://{address}", timeout=30) as client,
    ):
        yield client


def calls(http: httpx.AsyncClient) -> dict[str, Any]:
    operation = {"operation": "upsert", "request": {"key": "k", "value": 1}}
    return {
        "ERR_STATE_SAVE": lambda: http.post("/v1.0/state/s", json=[{"key": "k", "value": 1}]),
        "ERR_STATE_DELETE": lambda: http.delete("/v1.0/state/s/k"),
        "ERR_STATE_TRANSACTION": lambda: http.post("/v1.0/state/s/transaction", json={"operations": [operation]}),
        "ERR_STATE_GET": lambda: http.get("/v1.0/state/s/k"),
        "ERR_STATE_LIST": lambda: http.get("/v1.0/state/s"),
    }


ADD = {"operation": "add", "least": "0"}


async def test_an_add_works_in_saves_binary_writes_and_transactions(http: httpx.AsyncClient) -> None:
    """R72."""
    added = {"key": "n", "value": 5, "metadata": ADD}
    saved = await http.post("/v1.0/state/s", json=[added])
    binary = {"content-type": "application/octet-stream"}
    await http.post("/v1.0/state/s/n?metadata.operation=add", content=b"2", headers=binary)
    await http.post("/v1.0/state/s/transaction", json={"operations": [{"operation": "upsert", "request": added}] * 2})
    current = await http.get("/v1.0/state/s/n?consistency=strong")
    assert (saved.status_code, current.text) == (204, "17")
    refused = await http.post("/v1.0/state/s", json=[{**added, "value": -18}])
    assert (refused.status_code, refused.headers["x-outcome"]) == (409, "not-applied")
    assert "cannot add -18: the value is 17" in refused.json()["message"]


WRITES = ("ERR_STATE_SAVE", "ERR_STATE_DELETE", "ERR_STATE_TRANSACTION")
UNAVAILABLE = ("quorum-unreachable", "overloaded", "deadline-exceeded", "clock-skew")


@pytest.mark.parametrize("reason", UNAVAILABLE)
@pytest.mark.slow
async def test_a_request_that_the_cluster_rejects_is_503_and_not_applied(
    cluster: Any, http: httpx.AsyncClient, reason: str
) -> None:
    cluster.everywhere(lambda message: cluster.nodes[0].failed(message, reason))
    for code, call in calls(http).items():
        response = await call()
        assert (response.status_code, response.json()["errorCode"]) == (503, code)
        assert response.headers["x-outcome"] == "not-applied"
        assert response.headers.get("retry-after") == ("1" if reason == "overloaded" else None)
        assert set(response.json()) == {"errorCode", "message"}


@pytest.mark.slow
async def test_an_unknown_outcome_is_504(cluster: Any, http: httpx.AsyncClient) -> None:
    cluster.everywhere(lambda message: cluster.nodes[0].failed(message, "outcome-unknown", "unknown", 1))
    for code in WRITES:
        response = await calls(http)[code]()
        assert (response.status_code, response.json()["errorCode"]) == (504, code)
        assert response.headers["x-outcome"] == "unknown"


SAVE, BULK, TRANSACTION = "/v1.0/state/s", "/v1.0/state/s/bulk", "/v1.0/state/s/transaction"


def transaction(**fields: Any) -> dict[str, Any]:
    return {"operations": [{"operation": "upsert", "request": {"key": "k", "value": 1, **fields}}]}


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("path", "body", "headers"),
    [
        (SAVE, [{"key": "k", "value": 1}, {"key": "l", "value": 1, "concurrency": "first-write"}], {}),
        (SAVE, [{"key": "k", "value": 1, "options": {"Concurency": "first-write"}}], {}),
        (SAVE, [{"key": "k", "value": 1, "metadata": {"ttlinseconds": "1"}}], {}),
        (f"{SAVE}?etag=x", [{"key": "k", "value": 1}], {}),
        (f"{SAVE}?ttlInSeconds=1", [{"key": "k", "value": 1}], {}),
        (f"{SAVE}?metadata.ttlinseconds=1", [{"key": "k", "value": 1}], {}),
        (SAVE, [{"key": "k", "value": 1}], {"ETag": "x"}),
        (SAVE, [{"key": "k", "value": 1}], {"ttlInSeconds": "1"}),
        (TRANSACTION, transaction(ttlInSeconds="1"), {}),
        (TRANSACTION, transaction(options={"etag": "x"}), {}),
        (TRANSACTION, {**transaction(), "metadata": {"ttlInSeconds": "1"}}, {}),
        (TRANSACTION, {**transaction(), "etag": "x"}, {}),
        (BULK, {"keys": ["k"], "consistency": "strong"}, {}),
        (BULK, {"keys": ["k"], "metadata": {"consistancy": "strong"}}, {}),
    ],
)
async def test_a_misspelled_or_misplaced_option_is_rejected_before_reaching_the_cluster(
    cluster: Any, http: httpx.AsyncClient, path: str, body: Any, headers: dict[str, str]
) -> None:
    response = await http.post(path, json=body, headers=headers)
    assert (response.status_code, response.json()["errorCode"]) == (400, "ERR_MALFORMED_REQUEST")
    assert response.headers["x-outcome"] == "not-applied"
    assert not cluster.requests(m.Get, m.GetTimestamp, m.Write, m.Mutate)


PAGE = {"origin": "https://evil.example", "sec-fetch-site": "cross-site", "content-type": "text/plain"}


@pytest.mark.slow
async def test_a_cross_site_request_reaches_neither_the_cluster_nor_the_pages(
    cluster: Any, http: httpx.AsyncClient
) -> None:
    item, rebound = [{"key": "k", "value": 1}], {"host": "evil.example:3500", "sec-fetch-site": "same-origin"}
    for response in (
        await http.post(SAVE, json=item, headers=PAGE),
        await http.post(TRANSACTION, json=transaction(), headers=PAGE),
        await http.options(SAVE, headers=PAGE | {"access-control-request-method": "POST"}),
        await http.get(f"{SAVE}/k", headers=rebound),
        await http.post("/v1.0/shutdown", headers=PAGE),
        await http.get("/openapi.json", headers=PAGE),
        await http.get("/docs", headers=rebound),
    ):
        assert (response.status_code, response.json()["errorCode"]) == (403, "ERR_PERMISSION_DENIED")
        assert response.headers["x-outcome"] == "not-applied"
        assert not [name for name in response.headers if name.startswith("access-control")]
    assert not cluster.requests(m.Get, m.GetTimestamp, m.Write, m.Mutate)


async def test_same_origin_writes_health_checks_and_navigations_are_allowed(http: httpx.AsyncClient) -> None:
    here = f"{http.base_url.host}:{http.base_url.port}"
    own = {"host": here, "origin": f"http://{here}", "sec-fetch-site": "same-origin"}
    assert (await http.post(SAVE, json=[{"key": "k", "value": 1}], headers=own)).status_code == 204
    assert (await http.get("/v1.0/healthz", headers={"host": "balancer.example"})).status_code == 204
    assert (await http.get("/docs", headers={"sec-fetch-site": "cross-site", "sec-fetch-mode": "navigate"})).is_success


async def test_one_bulk_save_can_report_all_three_outcomes(cluster: Any, http: httpx.AsyncClient) -> None:
    def rule(message: list[Any]) -> Any:
        if type(message) is m.Mutate and message.name.endswith(b"\0b"):
            return cluster.nodes[0].failed(message, "quorum-unreachable")
        if type(message) is m.Mutate and message.name.endswith(b"\0c"):
            return cluster.nodes[0].failed(message, "outcome-unknown", "unknown", 1)
        return None

    cluster.everywhere(rule)
    response = await http.post("/v1.0/state/s", json=[{"key": key, "value": 1} for key in "abc"])
    assert (response.status_code, response.headers["x-outcome"]) == (504, "partial")
    assert [(item["key"], item["outcome"]) for item in response.json()["items"]] == [
        ("a", "applied"),
        ("b", "not-applied"),
        ("c", "unknown"),
    ]
    assert (await http.get("/v1.0/state/s/a")).json() == 1


async def test_any_other_failure_is_500(cluster: Any, http: httpx.AsyncClient) -> None:
    cluster.everywhere(lambda message: cluster.nodes[0].failed(message, "error", "not applied", 1))
    for code in WRITES:
        response = await calls(http)[code]()
        assert (response.status_code, response.json()["errorCode"]) == (500, code)
        assert response.headers["x-outcome"] == "not-applied"


async def test_an_internal_error_is_500_and_unknown_and_the_next_request_is_served(
    http: httpx.AsyncClient, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def broken(*_: object) -> None:
        raise RuntimeError("a broken wheel")

    with monkeypatch.context() as patch:
        patch.setattr(StateStore, "get", broken)
        response = await http.get("/v1.0/state/s/k")
    assert (response.status_code, response.json()["errorCode"]) == (500, "ERR_INTERNAL")
    assert response.headers["x-outcome"] == "unknown"
    assert "wheel" not in response.text
    assert "a broken wheel" in caplog.text
    assert (await http.get("/v1.0/state/s/k")).status_code == 204


async def test_a_client_that_disconnects_mid_body_writes_nothing(cluster: Any, http: httpx.AsyncClient) -> None:
    address = http.base_url
    _, writer = await asyncio.open_connection(address.host, address.port)
    writer.write(b"POST /v1.0/state/s HTTP/1.1\r\nhost: x\r\ncontent-length: 100\r\n\r\n[{")
    await writer.drain()
    writer.close()
    await writer.wait_closed()
    assert (await http.get("/v1.0/state/s/k")).status_code == 204
    assert cluster.requests(m.Write, m.Mutate) == []


async def test_a_value_is_neither_decoded_nor_encoded(cluster: Any, http: httpx.AsyncClient) -> None:
    await http.post("/v1.0/state/s", content=b'[{"key":"k","value": {"b": 1.0,  "a":"\\u00e9"} }]')
    (write,) = cluster.requests(m.Mutate)
    assert write.content == b'\x01{"b": 1.0,  "a":"\\u00e9"}'
    assert (await http.get("/v1.0/state/s/k")).content == write.content[1:]


@pytest.mark.slow
async def test_the_number_of_items_per_request_is_limited(cluster: Any, http: httpx.AsyncClient) -> None:
    operation = {"operation": "upsert", "request": {"key": "k", "value": 1}}
    for path, body in (
        ("", [{"key": "k", "value": 1}] * 16_385),
        ("/bulk", {"keys": ["k"] * 16_385}),
        ("/transaction", {"operations": [operation] * 16_385}),
    ):
        response = await http.post(f"/v1.0/state/s{path}", json=body)
        assert (response.status_code, response.json()["errorCode"]) == (400, "ERR_MALFORMED_REQUEST")
        assert "16384 items" in response.json()["message"]
    assert cluster.requests(m.Get, m.GetMany, m.Write, m.Mutate) == []
    too_many = await http.post("/v1.0/state/s/transaction", json={"operations": [operation] * 4097})
    assert too_many.json()["errorCode"] == "ERR_STATE_STORE_TOO_MANY_TRANSACTIONS"


OCTETS = {"content-type": "application/octet-stream"}


async def test_an_unsupported_conditional_header_is_rejected_not_ignored(cluster: Any, http: httpx.AsyncClient) -> None:
    operation = {"operation": "upsert", "request": {"key": "k", "value": 1}}
    for header, call in (
        ("if-match", lambda **_: http.post("/v1.0/state/s", json=[{"key": "k", "value": 1}], **_)),
        ("if-match", lambda **_: http.post("/v1.0/state/s/transaction", json={"operations": [operation]}, **_)),
        ("if-none-match", lambda **_: http.post("/v1.0/state/s", json=[{"key": "k", "value": 1}], **_)),
        ("if-none-match", lambda **_: http.delete("/v1.0/state/s/k", **_)),
        ("if-none-match", lambda headers: http.put("/v1.0/state/s/k", content=b"1", headers={**OCTETS, **headers})),
    ):
        response = await call(headers={header: "*"})
        assert (response.status_code, response.json()["errorCode"]) == (400, "ERR_MALFORMED_REQUEST")
        assert response.headers["x-outcome"] == "not-applied"
    assert cluster.requests(m.Write, m.Mutate) == []


async def test_an_empty_quoted_etag_is_a_condition_that_never_matches(http: httpx.AsyncClient) -> None:
    await http.post("/v1.0/state/s", json=[{"key": "k", "value": 1}])
    assert (await http.delete("/v1.0/state/s/k", headers={"if-match": '""'})).status_code == 409
    over = await http.put("/v1.0/state/s/k", content=b"2", headers={**OCTETS, "if-match": '""'})
    assert over.status_code == 409
    assert (await http.get("/v1.0/state/s/k")).json() == 1


async def test_a_binary_write_to_a_key_named_like_a_route_is_rejected(cluster: Any, http: httpx.AsyncClient) -> None:
    for word in ("bulk", "transaction"):
        response = await http.put(f"/v1.0/state/s/{word}", content=b"{}", headers=OCTETS)
        assert (response.status_code, response.json()["errorCode"]) == (400, "ERR_MALFORMED_REQUEST")
    assert cluster.requests(m.Write, m.Mutate) == []


@pytest.mark.parametrize(("word", "is_complete"), [("", True), ("strong", True), ("quorum", True), ("eventual", False)])
async def test_a_listing_honours_its_consistency(
    http: httpx.AsyncClient, cluster: Any, word: str, is_complete: bool
) -> None:
    for how in ({"params": {"consistency": word}}, {"headers": {"consistency": word}}):
        assert (await http.get("/v1.0/state/s", **how)).status_code == 200
    assert {bool(scan.options & m.SCAN_COMPLETE) for scan in cluster.requests(m.Scan)} == {is_complete}


async def test_a_listing_rejects_an_unknown_consistency(http: httpx.AsyncClient) -> None:
    assert (await http.get("/v1.0/state/s?consistency=stronk")).status_code == 400


async def test_http_and_grpc_drain_concurrently(cluster: Any) -> None:
    async with (
        running(cluster) as (http_address, grpc_address, stopped),
        httpx.AsyncClient(base_url=f"http://{http_address}", timeout=30) as http,
        grpc.aio.insecure_channel(grpc_address) as channel,
    ):
        cluster.everywhere(lambda message: cluster.nodes[0].HOLD if type(message) is m.Get else None)
        request = runtime_pb2.GetStateRequest(store_name="s", key="k")
        under_way = [
            asyncio.ensure_future(Client(channel, runtime.SERVICE).call("GetState", request)),
            asyncio.ensure_future(http.get("/v1.0/state/s/k")),
        ]
        async with asyncio.timeout(10):
            while len(cluster.requests(m.Get)) < 2:
                await asyncio.sleep(0.01)
            stopped.set()
            while await is_open(http_address) or await is_open(grpc_address):
                await asyncio.sleep(0.01)
        assert not any(call.done() for call in under_way)
        for node in cluster.nodes:
            node.release()
        assert [(await call) is not None for call in under_way] == [True, True]


async def is_open(address: str) -> bool:
    host, port = address.rsplit(":", 1)
    try:
        _, writer = await asyncio.open_connection(host, int(port))
    except OSError:
        return False
    writer.close()
    return True


async def test_a_session_continues_with_the_token_of_its_last_response(cluster: Any, http: httpx.AsyncClient) -> None:
    """R49, R51: this also works at a gateway that has not seen the session before."""
    saved = await http.post("/v1.0/state/s?consistency=session", json=[{"key": "k", "value": 1}])
    made = cluster.version(b"default\0k")
    token = saved.headers["metadata.sessiontoken"]
    got = await http.get("/v1.0/state/s/k", params={"metadata.sessionToken": token})
    assert (saved.status_code, got.json(), got.headers["metadata.sessiontoken"]) == (204, 1, token)
    assert [request.seen for request in cluster.requests(m.SessionGet)] == [made]
    gone = await http.delete("/v1.0/state/s/k", params={"metadata.sessionToken": token})
    absent = await http.get("/v1.0/state/s/k", params={"metadata.sessionToken": gone.headers["metadata.sessiontoken"]})
    assert absent.status_code == 204
    assert "metadata.sessiontoken" in absent.headers
    assert len(cluster.requests(m.Mutate)) == 2
    assert "metadata.sessiontoken" not in (await http.get("/v1.0/state/s/k")).headers


async def test_cache_control_max_age_allows_a_cached_read(cluster: Any, http: httpx.AsyncClient) -> None:
    """R78."""
    for count, control in enumerate(("max-age=3600", "private, MAX-AGE=3600", "max-age=0", "no-cache", ""), -1):
        assert (await http.get("/v1.0/state/s/k", headers={"cache-control": control})).status_code == 204
        assert len(cluster.requests(m.Get)) == max(1, count + 1)


async def test_grpc_reads_carry_the_session_token_in_metadata(cluster: Any) -> None:
    async with running(cluster) as (_, address, _), grpc.aio.insecure_channel(address) as channel:
        client = Client(channel, runtime.SERVICE)
        item = {"key": "k", "value": b"1", "metadata": {"sessionToken": ""}}
        await client.call("SaveState", runtime_pb2.SaveStateRequest(store_name="s", states=[item]))

        async def read(**metadata: str) -> Any:
            request = runtime_pb2.GetStateRequest(store_name="s", key="k", metadata=metadata)
            return await client.call("GetState", request)

        token = (await read(consistency="strong", sessionToken="")).metadata["sessionToken"]
        again = await read(sessionToken=token)
        assert (again.data, again.metadata["sessionToken"]) == (b"1", token)
    assert len(cluster.requests(m.Mutate)) == 1
    assert [request.seen for request in cluster.requests(m.SessionGet)] == [cluster.version(b"default\0k")]


async def test_a_delete_honours_or_refuses_a_condition_in_its_body(http: httpx.AsyncClient) -> None:
    async def save() -> str:
        return (await http.post("/v1.0/state/s?consistency=strong", json=[{"key": "k", "value": 1}])).headers["etag"]

    async def delete(**request: Any) -> int:
        return (await http.request("DELETE", "/v1.0/state/s/k", **request)).status_code

    old, current = await save(), await save()
    first_write = {"concurrency": "first-write"}
    for body in ({"etag": old}, [{"key": "k", "ETag": old}], f'{{"etag": "{old}"}}', {"options": first_write}):
        assert await delete(json=body) == 409, body
    for body in ({"If-Match": old}, {"options": {"etag": old}}, {"key": "j", "etag": current}, [{"etag": old}] * 2):
        assert await delete(json=body) == 400, body
    assert await delete(data={"etag": old}) == 400
    assert await delete(json={"etag": old}, headers={"if-match": current}) == 400
    assert await delete(json={"etag": current, "options": first_write}) == 204
    assert await delete(content=b"unrelated") == 204


@pytest.mark.parametrize("body", [{"operation": "delete", "request": {"key": "k", "etag": "x"}}, {"_etag": "x"}])
async def test_a_delete_refuses_a_misplaced_etag_in_its_body(http: httpx.AsyncClient, cluster: Any, body: Any) -> None:
    assert (await http.request("DELETE", "/v1.0/state/s/k", json=body)).status_code == 400
    assert cluster.requests(m.Mutate) == []


@pytest.mark.parametrize(
    ("route", "body"),
    [
        ("GET /v1.0/state/s/k", '[{"key": "k", "etag": "x"}, {"key": "j"}]'),
        ("GET /v1.0/state/s", '[{"key": "k", "value": {"before": 1}}]'),
        ("DELETE /v1.0/state/s/k", "removed by the consistency check"),
        ("DELETE /v1.0/state/s/k", '{"data": 1, "etag": null}'),
    ],
)
async def test_a_body_without_an_option_for_its_call_is_ignored(http: httpx.AsyncClient, route: str, body: str) -> None:
    response = await http.request(*route.split(), content=body)
    assert response.is_success, response.text


@pytest.mark.parametrize(
    "body", [{"options": {"consistency": "strong"}}, {"consistency": "strong"}, [{"key": "k", "Consistency": "strong"}]]
)
@with_w_1
async def test_a_get_or_delete_honours_the_level_in_its_body(http: httpx.AsyncClient, cluster: Any, body: Any) -> None:
    await http.request("GET", "/v1.0/state/s/k", json=body)
    assert {request.strong for request in cluster.requests(m.Get)} == {1}
    await http.delete("/v1.0/state/s/j")
    assert cluster.requests(m.Mutate) == []
    await http.request("DELETE", "/v1.0/state/s/k", json=body)
    assert cluster.requests(m.Mutate) != []


@pytest.mark.parametrize(("concurrency", "status"), [("first-write", 409), ("last-write", 204)])
async def test_a_delete_honours_a_bare_concurrency(http: httpx.AsyncClient, concurrency: str, status: int) -> None:
    await http.post("/v1.0/state/s?consistency=strong", json=[{"key": "k", "value": 1}])
    assert (await http.request("DELETE", "/v1.0/state/s/k", json={"concurrency": concurrency})).status_code == status


@pytest.mark.parametrize(
    ("route", "body"),
    [
        ("GET /v1.0/state/s/k", {"consistency": "strnog"}),
        ("GET /v1.0/state/s/k", {"consistency": 2}),
        ("DELETE /v1.0/state/s/k", {"concurrency": "last-write", "options": {"concurrency": "first-write"}}),
        ("POST /v1.0/state/s", [{"key": "k", "value": 1, "consistency": "strong"}]),
    ],
)
async def test_a_bare_option_that_is_not_honoured_is_refused(http: httpx.AsyncClient, route: str, body: Any) -> None:
    assert (await http.request(*route.split(), json=body)).status_code == 400


async def test_no_route_drops_a_condition_or_a_pattern(http: httpx.AsyncClient, cluster: Any) -> None:
    item, lock = {"key": "k", "value": 1}, {"resourceId": "r", "lockOwner": "me", "expiryInSeconds": 9}
    step, first_write = {"operation": "upsert", "request": item}, {"options": {"concurrency": "first-write"}}
    for route, request in (
        ("POST /v1.0/state/s", {"json": [item | {"ifMatch": "x"}]}),
        ("POST /v1.0/state/s", {"json": [item], "headers": {"metadata.concurrency": "first-write"}}),
        ("POST /v1.0/state/s/transaction", {"json": {"operations": [step]} | first_write}),
        ("POST /v1.0/state/s/transaction", {"json": {"operations": [step | first_write]}}),
        ("POST /v1.0/state/s/transaction", {"json": {"operations": [step | {"metadata": {"ttlInSeconds": "9"}}]}}),
        ("POST /v1.0/state/s/bulk", {"json": {"keys": ["k"], "options": {"consistency": "strong"}}}),
        ("POST /v1.0/state/s/k/incr", {"json": {"etag": "x"}}),
        ("GET /v1.0/state/s", {"json": {"match": "k*"}}),
        ("DELETE /v1.0/state/s/k?If-Match=x", {}),
        ("DELETE /v1.0/state/s/k?match=k*", {}),
        ("DELETE /v1.0/state/s/k", {"headers": {"if-unmodified-since": "Sat, 01 Jan 2000 00:00:00 GMT"}}),
        ("POST /v1.0-alpha1/lock/s", {"json": lock, "headers": {"if-match": "x"}}),
        ("POST /v1.0-alpha1/unlock/s", {"json": lock | {"etag": "x"}}),
        ("PUT /v1.0/metadata/name", {"headers": {"if-match": "x"}}),
    ):
        assert (await http.request(*route.split(), **request)).status_code == 400, (route, request)
    assert cluster.requests(m.Mutate) == []
    harmless = {"operations": [step], "options": {"concurrency": "last-write", "consistency": "strong"}}
    assert (await http.post("/v1.0/state/s/transaction", json=harmless)).status_code == 204
