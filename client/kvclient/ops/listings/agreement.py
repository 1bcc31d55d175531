"""Compares the rows that several replicas have listed for the same range of keys (R71, R253).

In the results, an empty value means that the replicas disagree, and that the key needs a read of its own. A replica
lists each key at most once (R163).
"""

from __future__ import annotations

from collections import defaultdict
from itertools import chain
from operator import itemgetter

from kvclient.ops.listings.own_writes import Row
from kvclient.wire.values import BODY_HEADER_BYTES


def merge_copies(parts: list[list[Row]], copies: int, reverse: bool) -> list[Row]:
    """Merge sorted `parts` into one row for each key. The row has a value if `copies` parts agree on it."""
    if parts == parts[:1] * copies:
        return parts[0]
    rows = sorted(chain.from_iterable(parts), key=itemgetter(0), reverse=reverse)
    if copies == 1:
        return rows
    first = rows[::copies]
    if all(rows[copy::copies] == first for copy in range(1, copies)):
        return first
    found = defaultdict(list)
    for key, body in rows:
        found[key].append(body)
    return [(key, bodies[0] if bodies == bodies[:1] * copies else b"") for key, bodies in found.items()]


def merge_confirmed(parts: list[list[Row]], copies: int, reverse: bool) -> list[Row]:
    """Like `merge_copies`, but a row may be a `confirmation`. A key with nothing else gets an empty value."""
    if len(parts) == copies == 2 and (pairs := _merge_pairs(parts[0], parts[1])) is not None:
        return pairs
    rows = sorted(chain.from_iterable(parts), key=itemgetter(0), reverse=reverse)
    merged: list[Row] = []
    start = 0
    while start < len(rows):
        key, body = rows[start]
        end = start + 1
        while end < len(rows) and rows[end][0] == key:
            body = _agreed(body, rows[end][1])
            end += 1
        merged.append((key, _value_or_empty(body) if end - start == copies else b""))
        start = end
    return merged


def _merge_pairs(first: list[Row], second: list[Row]) -> list[Row] | None:
    """Merge two parts without sorting them, or return None unless they list the same keys."""
    if len(first) != len(second):
        return None
    merged: list[Row] = []
    for at, (key, body) in enumerate(first):
        other_key, other_body = second[at]
        if key != other_key:
            return None
        merged.append((key, _value_or_empty(_agreed(body, other_body))))
    return merged


def _agreed(one: bytes, other: bytes) -> bytes:
    """Return the longer of two bodies if they are equal or one confirms the other, and otherwise empty bytes."""
    if len(one) == BODY_HEADER_BYTES:
        return other if other.startswith(one) else b""
    if len(other) == BODY_HEADER_BYTES:
        return one if one.startswith(other) else b""
    return one if one == other else b""


def _value_or_empty(body: bytes) -> bytes:
    return body if len(body) > BODY_HEADER_BYTES else b""
