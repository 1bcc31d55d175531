"""The client's shortcuts for pages give what a comparison of each key's rows gives (R71, R140, R253)."""

from __future__ import annotations

import random
from itertools import product
from types import SimpleNamespace
from typing import Any

import pytest

from kvclient.consistency import ONE_REPLICA
from kvclient.item import item_from_body
from kvclient.ops.listings import scan_reader
from kvclient.ops.listings.agreement import merge_confirmed, merge_copies
from kvclient.ops.listings.own_writes import OwnWrites, Row
from kvclient.wire.client_messages import UNDECIDED_MARK
from kvclient.wire.values import BODY_HEADER_BYTES, NO_VERSION, VERSION_BYTES, Version, body_pack

OLD, NEW = (Version(bytes([number]) * VERSION_BYTES) for number in (1, 2))
VALUES = [body_pack(OLD, 0, 1, b"\0"), body_pack(NEW, 0, 1, b"\0new"), body_pack(NEW, 9, 1, b"\0new")]
CONFIRMATIONS = [body[:BODY_HEADER_BYTES] for body in VALUES]
KEYS = "abcd"


def merged_by_key(parts: list[list[Row]], copies: int, *, reverse: bool) -> list[Row]:
    """A key has a value if `copies` replicas list it, one of them with that value and each with no other."""
    merged = []
    for key in sorted({key for part in parts for key, _ in part}, reverse=reverse):
        bodies = [body for part in parts for listed, body in part if listed == key]
        value = max(bodies, key=len)
        agree = len(bodies) == copies and set(bodies) <= {value, value[:BODY_HEADER_BYTES]}
        merged.append((key, value if agree and value in VALUES else b""))
    return merged


def draw_parts(rng: random.Random, nodes: int, copies: int, *, confirms: bool, reverse: bool) -> list[list[Row]]:
    """Draw the pages of `nodes` nodes. Most replicas of a key agree, as they do when a shortcut applies."""
    parts: list[list[Row]] = [[] for _ in range(nodes)]
    lacks, differs = rng.choice((0.0, 0.1, 0.4)), rng.choice((0.0, 0.1, 0.4))
    for key in sorted(rng.sample(KEYS, rng.randint(1, len(KEYS))), reverse=reverse):
        usual = rng.choice(VALUES)
        for node in rng.sample(range(nodes), copies):
            body = rng.choice((b"", *VALUES)) if rng.random() < differs else usual
            if rng.random() >= lacks:
                parts[node].append((key, body[:BODY_HEADER_BYTES] if confirms and rng.random() < 0.5 else body))
    return parts


@pytest.mark.parametrize("merge", [merge_copies, merge_confirmed])
@pytest.mark.parametrize(("nodes", "copies"), [(1, 1), (3, 1), (2, 2), (3, 2), (4, 2), (3, 3), (5, 3)])
def test_pages_merge_as_if_each_key_were_compared_alone(merge: Any, nodes: int, copies: int) -> None:
    rng = random.Random(nodes)
    for reverse in (False, True) * 200:
        parts = draw_parts(rng, nodes, copies, confirms=merge is merge_confirmed, reverse=reverse)
        assert merge([*map(list, parts)], copies, reverse) == merged_by_key(parts, copies, reverse=reverse), parts


@pytest.mark.parametrize("merge", [merge_copies, merge_confirmed])
@pytest.mark.parametrize(("nodes", "copies"), [(1, 2), (2, 3)])
def test_fewer_pages_than_copies_confirm_no_key(merge: Any, nodes: int, copies: int) -> None:
    """R41: some replicas are declared dead."""
    for keys in ("a", "ab", "abc"):
        page = [(key, VALUES[0]) for key in keys]
        assert merge([page] * nodes, copies, False) == [(key, b"") for key in keys]


def own_writes(seen: Version) -> OwnWrites:
    """Return the corrections of a client that has seen the version `seen` of the key "b"."""
    table = SimpleNamespace(settings=lambda store: SimpleNamespace(type="value"))
    context: Any = SimpleNamespace(router=SimpleNamespace(table=table))
    versions: Any = SimpleNamespace(version=lambda name: seen if name == b"store\0b" else NO_VERSION)
    return OwnWrites(context, versions, "store", ONE_REPLICA, 1.0)


@pytest.mark.patches
async def test_a_page_passes_uncorrected_only_if_no_row_needs_a_correction(monkeypatch: pytest.MonkeyPatch) -> None:
    async def read(keys: list[str], *, values: bool) -> dict[str, bytes]:
        return dict.fromkeys(keys, VALUES[2])

    bodies = (b"", UNDECIDED_MARK, UNDECIDED_MARK + VALUES[1], *VALUES[:2])
    for seen, listed in product((NO_VERSION, OLD, NEW), product(bodies, repeat=3)):
        quick, general, rows = own_writes(seen), own_writes(seen), list(zip("abc", listed, strict=True))
        monkeypatch.setattr(general, "_are_current", lambda rows: False)
        for each in (quick, general):
            monkeypatch.setattr(each, "_read", read)
        assert quick.blank_outdated(rows) == general.blank_outdated(rows)
        assert await quick.corrected(rows, values=True) == await general.corrected(rows, values=True)


def test_the_items_of_a_page_equal_those_of_single_reads() -> None:
    rows = list(zip(KEYS, (*VALUES, CONFIRMATIONS[0]), strict=True))
    single = [item for key, body in rows if (item := item_from_body(key, body)) is not None]
    for listed, read in zip(scan_reader._items(rows, {}), single, strict=True):
        for field in ("key", "value", "etag", "expires_at", "created_at"):
            assert getattr(listed, field) == getattr(read, field)
