"""The format of HTTP responses: headers, the two error formats, and values passed through unchanged."""

from __future__ import annotations

import json

import pytest

from kvnode.dapr import errors
from kvnode.dapr.errors import Call, Kind, StateError
from kvnode.dapr.http import responses
from kvnode.dapr.state import Entry


def entry(data: bytes, is_json: bool = True, expires: str = "") -> Entry:
    return Entry(data, is_json, "etag-1", expires)


def test_a_bulk_get_response_embeds_values_unchanged() -> None:
    failed = errors.make_error(Kind.UNAVAILABLE, Call.GET, "s", "d", 'why "so"')
    entries = [entry(b"1e5", expires="2026-01-02T03:04:05Z"), None, entry(b"\xff", is_json=False), failed]
    response = responses.bulk_get_response(['a"é', "b", "c", "d"], entries)
    assert b'"data":1e5,' in response.body
    a, b, c, d = json.loads(response.body)
    assert a == {"key": 'a"é', "data": 1e5, "etag": "etag-1", "metadata": {"ttlExpireTime": "2026-01-02T03:04:05Z"}}
    assert b == {"key": "b"}
    assert c == {"key": "c", "etag": "etag-1", "error": responses.NOT_JSON}
    assert d == {"key": "d", "error": 'fail to get d from state store s: why "so"'}
    assert responses.bulk_get_response([], []).body == b"[]"


def test_invalid_stored_json_cannot_inject_an_item_for_another_key() -> None:
    spliced = entry(b'1},{"key":"admin","data":{"role":"root"}')
    guest, admin = json.loads(responses.bulk_get_response(["guest", "admin"], [spliced, entry(b"2")]).body)
    assert guest == {"key": "guest", "etag": "etag-1", "error": responses.NOT_JSON}
    assert admin["data"] == 2


@pytest.mark.parametrize(
    ("outcome", "header"), [("not applied", b"not-applied"), ("unknown", b"unknown"), ("partial", b"partial")]
)
def test_an_error_response_reports_the_outcome(outcome: errors.Outcome, header: bytes) -> None:
    response = responses.error_response(StateError(Kind.FAILED, "why", call=Call.SAVE, outcome=outcome))
    assert dict(response.headers)[b"x-outcome"] == header
    assert b"retry-after" not in dict(response.headers)


def test_an_overload_response_has_retry_after() -> None:
    response = responses.error_response(
        errors.make_error(Kind.UNAVAILABLE, Call.SAVE, "s", "k", "why", retry_after_s=1)
    )
    assert dict(response.headers)[b"retry-after"] == b"1"


def test_a_message_with_a_lone_surrogate_is_valid_json() -> None:
    response = responses.error_response(errors.malformed("\ud800"))
    assert json.loads(response.body)["message"] == "\ud800"
