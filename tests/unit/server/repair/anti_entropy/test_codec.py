"""Anti-entropy encodings round-trip, and malformed messages are rejected (R32)."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.world import World

from kvclient.wire.values import NO_BALLOT, body_pack
from kvnode.core.merkle import item_hash, shorten
from kvnode.core.model.record import EMPTY_KEY_STATE, KeyState, Record, entry_make
from kvnode.core.model.version import ballot_make, version_eventual, version_strong
from kvnode.server import messages as m
from kvnode.server.repair.anti_entropy import codec, responder
from kvnode.server.replica.acceptor import make_repair_record

_UINT64 = st.integers(0, (1 << 64) - 1)


@given(st.lists(st.tuples(st.integers(1, 7), st.integers(0, 4095), _UINT64)))
def test_roots_round_trip(roots: list[tuple[int, int, int]]) -> None:
    assert codec.unpack_roots(codec.pack_roots(roots)) == roots


@given(st.lists(st.integers(0, 65535)), st.lists(st.integers(0, (1 << 32) - 1)), st.lists(_UINT64))
def test_numbers_nodes_and_positions_round_trip(numbers: list[int], nodes: list[int], positions: list[int]) -> None:
    assert codec.unpack_numbers(codec.pack_numbers(numbers)) == numbers
    assert codec.unpack_nodes(codec.pack_nodes(nodes)) == nodes
    assert codec.unpack_positions(codec.pack_positions(positions)) == positions


def _key_state(committed_ms: int, overlay_ms: int, *, settled: bool = False) -> KeyState:
    key_state = EMPTY_KEY_STATE
    ballot = ballot_make(committed_ms << 16, 1, 1, 1) if committed_ms else NO_BALLOT
    if committed_ms:
        record = Record(body_pack(version_strong(ballot, 0), 0, 0, b"\0s"), b"w")
        key_state = key_state._replace(committed_ballot=ballot, committed=record, settled=settled)
    if overlay_ms:
        body = body_pack(version_eventual(ballot, overlay_ms << 16, 1), 0, 0, b"\0e")
        key_state = key_state._replace(overlay=entry_make(body, absent=not committed_ms))
    return key_state


# Columns: description, local state, remote state, expected (send, fetch).
_TABLE = [
    ("only here", _key_state(5, 0), None, (True, False)),
    ("only there", EMPTY_KEY_STATE, _key_state(5, 0), (False, True)),
    ("the same", _key_state(5, 6), _key_state(5, 6), (False, False)),
    ("a later record here", _key_state(7, 0), _key_state(5, 0), (True, False)),
    ("a later record there", _key_state(5, 0), _key_state(7, 0), (False, True)),
    ("a later entry here", _key_state(0, 9), _key_state(0, 8), (True, False)),
    ("an entry over the same record", _key_state(5, 9), _key_state(5, 0), (True, False)),
    ("a later record against a later clock's entry", _key_state(7, 0), _key_state(5, 900), (True, False)),
    ("settled here, unknown there", _key_state(5, 0, settled=True), None, (False, False)),
    ("settled here, not yet there", _key_state(5, 0, settled=True), _key_state(5, 0), (False, False)),
]


@pytest.mark.parametrize(("_", "here", "there", "expected"), _TABLE)
def test_replica_with_the_later_version_sends_it(
    _: str, here: KeyState, there: KeyState | None, expected: tuple[bool, bool]
) -> None:
    key = b"\0\1store\0key"
    summary = None
    if there is not None:
        item = shorten(item_hash(key, there), 3)
        summary = codec.unpack_keys(codec.pack_key(1, item, there))[1]
    assert responder._sync_directions(item_hash(key, here), here, summary, 3, 0) == expected


def test_retry_sends_in_both_directions() -> None:
    key, here, there = b"\0\1store\0key", _key_state(7, 0), _key_state(5, 0)
    summary = codec.KeySummary(shorten(item_hash(key, there), 3), codec.version_times(there))
    assert responder._sync_directions(item_hash(key, here), here, summary, 3, 1) == (True, True)


def test_sent_record_contains_only_committed_state_and_overlay() -> None:
    """R13, R38."""
    key = b"\0\1store\0key"
    key_state = _key_state(5, 6)
    dirty = key_state._replace(accepted_ballot=ballot_make(9 << 16, 1, 1, 1), accepted=Record(b"x" * 61, b"y"))
    assert make_repair_record(key, dirty) == make_repair_record(key, key_state)
    assert make_repair_record(key, key_state)[1:] == [
        key_state.committed_ballot,
        *key_state.committed,
        key_state.overlay,
    ]
    assert make_repair_record(key, _key_state(5, 0, settled=True))[1:] == [b"", b"", b"", b""]


_KEY = b"\0\1default\0k"
_GARBAGE: list[tuple[Any, ...]] = [
    m.TreeRoots(1, 1, b"123"),
    m.TreeNodes(1, 1, 3, 0, 0, 6, 3, b"\0", b""),
    m.TreeNodes(1, 1, 3, 0, 0, 6, 3, b"\0\0", b"\0\0\0\0"),
    m.TreeNodes(1, 1, 3, 0, 0, 99, 3, b"\0\0", b"\0" * 256),
    m.TreeNodes(1, 1, 3, 0, 0, 6, 3, b"\0\7", b"\0" * 256),
    m.TreeKeys(1, 1, 3, 99, 6, 3, 0, "", b"", b""),
    m.TreeKeys(1, 1, 3, 0, -1, 3, 0, "", b"", b""),
    m.TreeKeys(1, 1, 3, 0, 6, 3, 0, "", b"\0", b""),
    m.TreeKeys(1, 1, 3, 0, 6, 3, 0, "", b"", b"123"),
    m.Records(1, 1, [_KEY]),
    m.Records(1, 1, [_KEY, b"short", b"b" * 60, b"", b""]),
    m.Records(1, 1, [_KEY, b"b" * 28, b"short", b"", b""]),
    m.Records(1, 1, [_KEY, b"", b"", b"", b"short"]),
    m.Records(1, 1, [b"\0\1no zero", b"", b"", b"", b"e" * 70]),
]


@pytest.mark.parametrize("message", _GARBAGE)
def test_malformed_message_is_rejected(message: m.Message) -> None:
    world = World(3)
    node = world.hosts[0].node
    list(node.background.trees.build_all())
    with pytest.raises(m.MessageError):
        node.on_batch(node.peers.nodes[1].link, [message])


def test_message_from_another_epoch_is_rejected() -> None:
    world = World(3)
    replies: list[Any] = []
    world.on_post = lambda source, target, message: replies.append(message) is None
    for message in (m.TreeRoots(1, 2, b""), m.Records(2, 2, [])):
        world.hosts[0].node.on_batch(world.hosts[0].node.peers.nodes[1].link, [message])
    assert [(reply.number, reply.code) for reply in replies] == [(1, "stale-epoch"), (2, "stale-epoch")]
