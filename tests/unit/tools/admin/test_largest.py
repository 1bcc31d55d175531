"""The largest keys and prefixes of a store."""

from hypothesis import given
from hypothesis import strategies as st

from kvnode.tools.admin.largest import Largest


def largest(sizes, limit):
    found = Largest(limit)
    for key in sorted(sizes):
        found.add(key, sizes[key])
    return found.finish()


def test_a_prefix_is_listed_only_if_it_groups_several_keys_or_prefixes():
    found = largest({":1:page:a": 5, ":1:page:b": 7, ":1:user:a": 20, "app||x": 1, "app||y": 1, "plain": 9}, 3)
    assert [(row["key"], row["bytes"]) for row in found["largest_keys"]] == [
        (":1:user:a", 20), ("plain", 9), (":1:page:b", 7),
    ]  # fmt: skip
    assert [tuple(row.values()) for row in found["largest_prefixes"]] == [
        (":1:", 3, 32), (":1:page:", 2, 12), ("app||", 2, 2),
    ]  # fmt: skip


@given(st.dictionaries(st.text("a0:/|~", min_size=1, max_size=5), st.integers(1, 100)))
def test_each_listed_prefix_is_listed_once_with_all_the_keys_that_start_with_it(sizes):
    rows = largest(sizes, 1000)["largest_prefixes"]
    assert len({row["prefix"] for row in rows}) == len(rows)
    for row in rows:
        under = [size for key, size in sizes.items() if key.startswith(row["prefix"])]
        assert (row["keys"], row["bytes"]) == (len(under), sum(under))
