"""Compares the rows that several replicas have listed for the same range of keys (R71, R253).

In the results, an empty value means that the replicas disagree, and that the key needs a read of its own. A replica
lists each key at most once (R163).
"""

from __future__ import annotations

from collections import defaultdict
from itertools import chain
from operator import itemgetter

from kvclient.ops.listings.own_writes import Row
from kvclient.wire.values import BODY_HEADER_BYTES, TAG_JSON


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


def confirm(rows: list[Row], headers: list[Row], reverse: bool) -> list[Row]:
    """Return a row for each key in either list. It has its value from `rows` if `headers` shows the same version."""
    if _are_all_confirmed(rows, headers):
        return rows
    header_of = dict(headers)
    merged = dict.fromkeys(header_of, b"")
    for key, body in rows:
        merged[key] = body if _is_confirmed(body, header_of.get(key, b"")) else b""
    return sorted(merged.items(), key=itemgetter(0), reverse=reverse)


def _are_all_confirmed(rows: list[Row], headers: list[Row]) -> bool:
    if len(rows) != len(headers):
        return False
    for at, (key, body) in enumerate(rows):
        other_key, header = headers[at]
        if key != other_key or not _is_confirmed(body, header):
            return False
    return True


def _is_confirmed(body: bytes, header: bytes) -> bool:
    """Return whether `header` is that of `body`. It never confirms a CRDT, whose scans ask for no headers."""
    return len(header) == BODY_HEADER_BYTES + 1 and header[BODY_HEADER_BYTES] <= TAG_JSON and body.startswith(header)
