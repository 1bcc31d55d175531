"""Access control rules (S6): a table of cases, and properties that hold for all rules."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.core.acl import ADMIN, COUNT, READ, WRITE, make_user

RULES = [("write", "orders", "eu-"), ("read", "users", "")]


@pytest.mark.parametrize(
    ("action", "name", "allowed"),
    [
        (READ, b"users\0ada", True),
        (WRITE, b"users\0ada", False),
        (COUNT, b"users\0lock-tokens", False),
        (READ, b"users2\0ada", False),
        (READ, b"user\0ada", False),
        (WRITE, b"orders\0eu-1", True),
        (READ, b"orders\0eu-1", True),
        (WRITE, b"orders\0us-1", False),
        (READ, b"orders\0e", False),
        (COUNT, b"orders\0lock-tokens", True),
        (WRITE, b"orders\0lock-tokens", False),
        (READ, b"orders\0lock-tokens", False),
        (COUNT, b"orders\0lock-tokens2", False),
        (READ, b"", False),
        (ADMIN, b"", False),
    ],
)
def test_access_is_denied_unless_a_rule_grants_it(action: str, name: bytes, allowed: bool) -> None:
    assert make_user("shop", RULES).is_allowed(action, name) is allowed


def test_an_admin_may_do_everything_and_a_user_without_rules_nothing() -> None:
    for action in (READ, WRITE, COUNT, ADMIN):
        assert make_user("admin", [("admin", "", "")]).is_allowed(action, b"any\0key")
        assert not make_user("guest", []).is_allowed(action, b"any\0key")


words = st.text("ab\0", max_size=3)
rules = st.lists(st.tuples(st.sampled_from([READ, WRITE]), st.text("ab", min_size=1, max_size=2), words), max_size=4)
names = st.builds(lambda store, key: f"{store}\0{key}".encode(), st.text("ab", min_size=1, max_size=2), words)


@given(rules, rules, names, st.sampled_from([READ, WRITE, COUNT, ADMIN]))
def test_adding_rules_never_removes_access(some: list, more: list, name: bytes, action: str) -> None:  # type: ignore[type-arg]
    assert make_user("u", some).is_allowed(action, name) <= make_user("u", some + more).is_allowed(action, name)


@given(rules, names, st.binary(max_size=3))
def test_access_to_a_prefix_implies_access_to_its_keys(some: list, begin: bytes, rest: bytes) -> None:  # type: ignore[type-arg]
    """A scan is authorized by its prefix."""
    user = make_user("u", some)
    assert user.is_allowed(READ, begin) <= user.is_allowed(READ, begin + rest)
    assert user.is_allowed(WRITE, begin) <= user.is_allowed(READ, begin), "write access implies read access"
