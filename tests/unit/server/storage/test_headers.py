"""A header in the name index equals what the decoded row shows (R252)."""

from __future__ import annotations

import asyncio
import random
from contextlib import closing
from itertools import product

from unit.server.storage.builders import LIMITS, key, written
from unit.server.storage.test_name_index import built, opened

from kvclient.wire.values import TAG_JSON, body_tag, body_without_payload
from kvnode.core.model.dedup import ENTRY_BYTES, has_txn_state
from kvnode.core.model.record import EMPTY_KEY_STATE, NO_RECORD, KeyState, Record
from kvnode.core.paxos.register import visible_body
from kvnode.server.storage import row_codec

BALLOT = b"b" * 28
CONTENTS = (b"", b"\0", b"\1" + bytes(300), b"\2" + bytes(300), b"\x82")
BODIES = [bytes([version]) * 60 + content for version in (1, 2) for content in CONTENTS]
TABLES = [bytes(size) for size in (0, ENTRY_BYTES, ENTRY_BYTES + 13)]
RECORDS = [(b"", NO_RECORD)] + [(BALLOT, Record(body, table)) for body in BODIES for table in TABLES]
STATES = [
    KeyState(promised, *accepted, *committed, overlay and b"\0" + overlay, is_settled)
    for promised, accepted, committed, overlay, is_settled in product(
        (b"", BALLOT), RECORDS[:2], RECORDS, (b"", *BODIES), (False, True)
    )
]


def value(version, size=300):
    return EMPTY_KEY_STATE._replace(overlay=b"\0" + bytes([version]) * 60 + bytes(1 + size))


def checked_headers(engine, reverse=False, count=1000):
    headers = {}
    engine.keys_by_name(b"", b"\xff", reverse, count, headers)
    assert headers == {each: body_without_payload(visible_body(engine.load(each))) for each in headers}
    return headers


async def checkpointed(engine):
    engine.checkpoint((stored := asyncio.Event()).set)
    await stored.wait()


def test_exactly_the_rows_with_a_decided_value_have_a_header():
    for state in STATES:
        body = visible_body(state)
        is_decided = not (state.accepted_ballot or state.settled or has_txn_state(state.committed.dedup_table))
        has_hidden_overlay = state.overlay and state.overlay[1:45] <= state.committed.version
        is_plain = is_decided and not has_hidden_overlay and 0 <= body_tag(body) <= TAG_JSON
        header = row_codec.value_header(row_codec.encode(b"key", state), 0)
        assert header == (body_without_payload(body) if is_plain else b"")


async def test_headers_follow_writes_removals_and_checkpoints(engine):
    rng = random.Random(1)
    found = 0
    for step in range(40):
        for number in rng.sample(range(30), 4):
            state = value(step) if rng.random() < 0.7 else rng.choice(STATES)
            engine.put(key(number, number % 5), state, sync=False, callback=None)
        engine.remove(key(step % 30, step % 5), sync=False, callback=None)
        if step == 10:
            await checkpointed(engine)
        elif step % 7 == 0:
            engine.checkpoint(lambda: None)
        await written(engine, sync=False)
        for reverse, count in product((False, True), (3, 17, 99)):
            found += len(checked_headers(engine, reverse, count))
    assert bool(found) == (engine.name != "sqlite")


async def test_a_build_gives_headers_to_the_values_that_are_large_enough_and_intact(backend, tmp_path):
    rows = {key(size): row_codec.encode(key(size), value(1, size)) for size in (255, 256, 300)}
    rows[key(300)] = rows[key(300)].replace(b"\1" * 60, b"\2" * 60)
    async with opened(tmp_path, backend):
        pass
    with closing(backend.open(tmp_path, LIMITS)) as database:
        database.write(list(rows.items()), has_index=False)
        database.flush()
    async with opened(tmp_path) as engine:
        assert len(await built(engine)) == 3
        assert list(checked_headers(engine)) == ([] if backend.name == "sqlite" else [key(256)])
