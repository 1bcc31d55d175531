"""Reading a stopped node combines its log with its database (R91)."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from support.crash_copies import copy_live
from unit.server.storage.builders import LIMITS, key, key_state, written
from unit.server.storage.directories import overwrite, read

from kvnode.core.model.record import Record
from kvnode.server.stopped import read_stopped
from kvnode.server.storage import row_delta
from kvnode.server.storage.database import Backend, Damage
from kvnode.server.storage.disk import DiskEngine
from kvnode.server.storage.log.files import SEGMENTS
from kvnode.server.storage.log.records import BLOCK_BYTES


@pytest.mark.parametrize(("record", "rows", "lost"), [(None, 19, 0), (4, 18, 1), (11, 20, 0)])
async def test_the_nodes_own_log_is_read_past_damage_and_overrides_the_tables(
    backend: Backend, tmp_path: Path, record: int | None, rows: int, lost: int
) -> None:
    """Ten rows are in a table. Ten records add one each, and the last record, which may be torn, removes one."""
    loop = asyncio.get_running_loop()
    for numbers in (range(10), range(10, 20)):
        engine = DiskEngine.open(tmp_path / "live", LIMITS, pytest.fail, loop, backend=backend)
        for number in numbers:
            engine.put(key(number), key_state(number + 1), sync=True, callback=None)
            await written(engine)
        if number == 19:
            engine.remove(key(0), sync=False, callback=None)
            await written(engine, sync=False)
            copy_live(tmp_path / "live", tmp_path / "node" / "rows")
        await engine.close()
    if record is not None:
        overwrite(tmp_path / "node" / "rows" / SEGMENTS[0], record * BLOCK_BYTES + 60)
    assert read(tmp_path / "node") == (rows, Damage(rows=lost))


@pytest.mark.parametrize("is_checkpointed", [False, True])
async def test_a_delete_that_is_stored_as_a_delta_is_read_with_its_row(
    backend: Backend, tmp_path: Path, is_checkpointed: bool
) -> None:
    """R95. The second delta was made for a row that has been replaced since."""
    engine = DiskEngine.open(tmp_path / "live", LIMITS, pytest.fail, asyncio.get_running_loop(), backend=backend)
    base, ballot, later = key_state(1, 5000), key_state(2).promised, key_state(3, 5000)
    deleted = base._replace(promised=ballot, accepted_ballot=ballot, accepted=Record(bytes(40), b""))
    for number, row in enumerate((base, later)):
        engine.put(key(number), row, sync=True, callback=None)
    if is_checkpointed:
        engine.checkpoint((done := asyncio.Event()).set)
        await done.wait()
    for number in range(2):
        engine.put_meta(row_delta.name_of(key(number)), row_delta.encode(base, deleted), sync=True, callback=None)
    await written(engine)
    copy_live(tmp_path / "live", tmp_path / "node" / "rows")
    await engine.close()
    with read_stopped(tmp_path / "node") as rows:
        assert (list(rows.scan()), rows.damage) == ([(key(0), deleted), (key(1), later)], Damage())
