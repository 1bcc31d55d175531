"""The bounds of an add, and the increment that returns its sum (R72, R106)."""

from __future__ import annotations

import pytest
from support.gateways import Http, code


@pytest.mark.parametrize("in_transaction", [False, True])
def test_an_add_stays_within_min_and_max(http: Http, key: str, in_transaction: bool) -> None:
    def add(amount: int, **bounds: str) -> bool:
        item = {"key": key, "value": amount, "metadata": {"operation": "add", **bounds}}
        if not in_transaction:
            return http.save(item).is_success
        operations = [{"operation": "upsert", "request": item}]
        return http.post("/v1.0/state/statestore/transaction", json={"operations": operations}).is_success

    assert [add(-5, min="0"), add(5, max="3"), add(1, min="0", least="2")] == [False] * 3
    assert add(3, min="0", max="3")
    assert http.read(f"{key}?consistency=strong").json() == 3


def test_an_increment_returns_its_sum(http: Http, key: str) -> None:
    url = f"/v1.0/state/statestore/{key}/incr"
    assert [http.post(url).json(), http.post(url, json=4).json(), http.post(f"{url}?min=0", json=-5).json()] == [
        1,
        5,
        0,
    ]
    assert code(http.post(f"{url}?min=0", json=-1)) == code(http.post(f"{url}?max=0")) == (409, "ERR_STATE_SAVE")
    for query, body in [("minimum=0", "1"), ("min=", "1"), ("max=x", "1"), ("", "1.5"), ("", "{}"), ("", '["a"]')]:
        assert code(http.post(f"{url}?{query}", content=body)) == (400, "ERR_MALFORMED_REQUEST")
    assert http.read(f"{key}?consistency=strong").json() == 0
    assert "metadata.ttlexpiretime" in http.post(f"/v1.0/state/statestore/{key}2/incr?metadata.ttlInSeconds=99").headers
