"""A listing takes a key's value from its pages only if all of the key's replicas agree on it (R71, R253)."""

from __future__ import annotations

from itertools import product

import pytest

from kvclient.ops.listings.agreement import merge_confirmed, merge_copies
from kvclient.wire.values import BODY_HEADER_BYTES

OLD, NEW = (bytes([version]) * BODY_HEADER_BYTES + b"\0value" for version in (1, 2))


@pytest.mark.parametrize("merge", [merge_copies, merge_confirmed])
@pytest.mark.parametrize(("nodes", "copies"), [(1, 1), (2, 1), (2, 2), (3, 2), (3, 3)])
def test_each_key_is_listed_once_in_order_and_has_a_value_only_if_its_replicas_agree(merge, nodes, copies):
    by_node = [each for each in product((None, OLD, NEW), repeat=nodes) if nodes - each.count(None) <= copies]
    for first, second, reverse in product(by_node, by_node, (False, True)):
        keys = sorted({"a": first, "b": second}.items(), reverse=reverse)
        parts = [[(key, bodies[node]) for key, bodies in keys if bodies[node]] for node in range(nodes)]
        expected = [
            (key, next((body for body in (OLD, NEW) if bodies.count(body) == copies), b""))
            for key, bodies in keys
            if any(bodies)
        ]
        assert merge(parts, copies, reverse) == expected, parts
