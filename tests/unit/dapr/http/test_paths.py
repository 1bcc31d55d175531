"""A path is normalized before it is percent-decoded, as in Dapr's runtime."""

from __future__ import annotations

from urllib.parse import quote

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.dapr.http.paths import decode_segment, parse_query, split_path


@pytest.mark.parametrize(
    ("path", "parts"),
    [
        ("/v1.0/state/s/k", ["v1.0", "state", "s", "k"]),
        ("/v1.0/state/s/k/", ["v1.0", "state", "s", "k"]),
        ("//v1.0///state/s//k", ["v1.0", "state", "s", "k"]),
        ("/v1.0/./state/x/../s/k", ["v1.0", "state", "s", "k"]),
        ("/../../v1.0/state", ["v1.0", "state"]),
        ("/v1.0/state/s/..", ["v1.0", "state"]),
        ("/v1.0/state/s/...", ["v1.0", "state", "s", "..."]),
        ("/v1.0/state/s/%2e%2e", ["v1.0", "state", "s", "%2e%2e"]),  # Escaped, so an ordinary segment.
        ("/v1.0/state/s/a%2Fb", ["v1.0", "state", "s", "a%2Fb"]),
        ("/", []),
        ("", []),
        ("*", []),
    ],
)
def test_a_path_is_normalized_before_decoding(path: str, parts: list[str]) -> None:
    assert split_path(path) == parts


@given(st.text(st.characters(exclude_categories=("Cs",)), min_size=1))
def test_every_percent_encoded_key_round_trips(key: str) -> None:
    if key not in (".", ".."):
        (part,) = split_path("/" + quote(key, safe=""))
        assert decode_segment(part) == key


@pytest.mark.parametrize(
    ("query", "found"),
    [
        (b"", {}),
        (b"a=1&b=2", {"a": "1", "b": "2"}),
        (b"a=1&a=2", {"a": "1"}),
        (b"a=&b", {"a": "", "b": ""}),
        (b"metadata.ttlInSeconds=5", {"metadata.ttlInSeconds": "5"}),
        (b"a=x%20y+z%2B", {"a": "x y z+"}),
    ],
)
def test_the_first_of_repeated_query_parameters_wins(query: bytes, found: dict[str, str]) -> None:
    assert parse_query(query) == found
