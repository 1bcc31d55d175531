"""Patterns mean what they mean in Redis. `tests/integrations/test_redis_import.py` compares them with a server."""

from __future__ import annotations

import pytest

from kvclient import InvalidRequest
from kvclient.ops.listings.glob import Glob


@pytest.mark.parametrize(
    ("pattern", "matching", "others"),
    [
        ("user:*", ["user:", "user:a/b", "user:\n"], ["user", "a user:1", "User:1"]),
        ("*:cart", [":cart", "a:cart:cart"], ["a:cart:1", "a:cart\n"]),
        ("a*b*a", ["aba", "abba", "abaXa"], ["ab", "aa", "abab"]),
        ("h?llo", ["hello", "h/llo"], ["hllo", "héllo"]),
        ("h??llo", ["héllo"], ["hello"]),
        ("[^a]", ["b", "^"], ["a"]),
        ("[!a]", ["a", "!"], ["b"]),
        ("[c-a]", ["a", "b", "c"], ["d", "-"]),
        (r"[a\]\-z]", ["a", "]", "-", "z"], ["b", "\\"]),
        ("x[ab", ["xa", "xb"], ["x[ab"]),
        ("[]a", [], ["a", "]", "[]a"]),
        ("[^]", ["a"], ["ab"]),
        (r"\*\?.+\é", ["*?.+é"], ["a?.+é", "*?aaé"]),
        ("a\\", ["a\\"], ["a"]),
        ("", [], ["a"]),
    ],
)
def test_a_pattern_matches_whole_keys_as_in_redis(pattern, matching, others):
    assert list(filter(Glob(pattern).matches, matching + others)) == matching


@pytest.mark.parametrize(
    ("pattern", "prefix", "narrowed"),
    [
        ("user:*:cart", "", "user:"),
        ("user:*:cart", "user:1", "user:1"),
        ("user:*:cart", "order", None),
        (r"a\*é[bc]d", "a", "a*é"),
        ("?a", "b", "b"),
    ],
)
def test_the_literal_start_narrows_the_prefix(pattern, prefix, narrowed):
    assert Glob(pattern).narrowed(prefix) == narrowed


def test_many_stars_do_not_backtrack():
    """With plain backtracking, this match would not end."""
    assert not Glob("*a" * 200 + "*b").matches("a" * 1024)


@pytest.mark.parametrize("pattern", [b"a*", "*" * 1025, "\udc80"])
def test_a_pattern_must_be_text_of_at_most_a_keys_length(pattern):
    with pytest.raises(InvalidRequest, match="match"):
        Glob(pattern)
