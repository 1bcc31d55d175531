"""An import says "complete" only if the store matches its input, and deletes only what it has written itself."""

from __future__ import annotations

import asyncio
import io
import json
from contextlib import closing
from dataclasses import replace

import pytest
from simulation.small import DYNAMO, inside, serving

import kvclient
from kvclient.testing import Simulator
from kvnode.config import local
from kvnode.tools.bulk.importing import checkpoint, expired_keys, formats, importer
from kvnode.tools.bulk.importing.checkpoint import Checkpoint, Source
from kvnode.tools.bulk.importing.columns import Columns

CONFIG = replace(local(3), partitions=4)
SOURCE = Source("", 0, "default", "strong", {})
in_a_cluster = inside(lambda: serving(CONFIG))


def live(key):
    return {"key": key, "value": "imported", "expiresAt": None}


def expired(key):
    return {"key": key, "value": "imported", "expiresAt": 1_000_000_000}


async def run(kv, *rows, column="expiresAt", level="strong", progress=None, code=0):
    reading = formats.ReadOptions(columns=Columns(values=("value",), expiry=column, data=("expiresAt",)))
    file = io.BytesIO("\n".join(map(json.dumps, rows)).encode())
    job = importer.ImportJob("-", "default", True, 5.0, level, 4, False, None, again=False, allow_repeats=True)
    source = formats.read(file, "-", reading, 1000, print)
    report = await importer._write_input(job, kv, progress or Checkpoint(None, SOURCE), source)
    assert (report.exit_code, report.stats()["complete"]) == (code, not code)
    return report.conclude()


async def contents(kv):
    return {item.key: item.value async for item in kv.scan(complete=True)}


@in_a_cluster
async def test_the_key_of_an_expired_row_is_kept_and_reported_once(world, capsys):
    kv = await kvclient.connect(world.addresses)
    await run(kv, expired("a"), expired("b"), column=None)
    summary = await run(kv, expired("a"), expired("a"), expired("b"), expired("missing"), expired(""))
    assert "may be incomplete: 2 keys that the input calls expired remain" in summary
    assert "may be newer" in summary
    assert "the key \"b\" in store 'default' remains" in capsys.readouterr().err
    assert list(await contents(kv)) == ["a", "b"]


@pytest.mark.parametrize("level", ["strong", "quorum", "eventual"])
@in_a_cluster
async def test_the_last_row_of_a_key_wins_even_if_it_has_expired(world, level):
    kv = await kvclient.connect(world.addresses)
    await kv.put("renewed", "old", w=3)
    summary = await run(kv, live("ended"), expired("ended"), expired("renewed"), live("renewed"), level=level)
    assert summary.endswith("; complete")
    await asyncio.sleep(1)
    assert await contents(kv) == {"renewed": "imported"}


@pytest.mark.patches
@in_a_cluster
async def test_an_expired_row_keeps_a_write_that_followed_the_imports_own(world, monkeypatch):
    kv, other = await kvclient.connect(world.addresses), await kvclient.connect(world.addresses)
    expire = expired_keys.ExpiredKeys.expire

    async def after_a_login(self, store, key):
        await other.put(key, "newer", consistency="strong")
        await expire(self, store, key)

    monkeypatch.setattr(expired_keys.ExpiredKeys, "expire", after_a_login)
    assert "1 key that the input calls expired remains" in await run(kv, live("a"), expired("a"))
    assert await contents(kv) == {"a": "newer"}


@pytest.mark.patches
@in_a_cluster
async def test_keys_beyond_the_memory_limit_are_reported(world, monkeypatch):
    monkeypatch.setattr(expired_keys, "KEYS_MAX", 2)
    kv = await kvclient.connect(world.addresses)
    await run(kv, *map(live, "abc"))
    assert "at least 2 keys" in await run(kv, *map(expired, "abc"))
    assert "may be incomplete" in await run(kv, *map(expired, "abc"), *map(live, "ab"))


@in_a_cluster
async def test_a_resumed_import_remembers_that_keys_remain(world, tmp_path):
    kv, path = await kvclient.connect(world.addresses), tmp_path / "progress"
    await kv.put("a", 1, w=3)
    with closing(Checkpoint(path, SOURCE)) as progress:
        await run(kv, expired("a"), progress=progress)
    with closing(checkpoint.load(path)) as progress:
        assert "expired rows may remain" in await run(kv, expired("a"), live("b"), progress=progress)


@pytest.mark.patches
def test_expired_rows_that_cannot_be_checked_are_a_doubt(monkeypatch):
    async def scenario(sim):
        async with kvclient.connect(sim.address) as kv:
            sim.faults.kill("n2", "n3")
            summary = await run(kv, *(expired(f"k{number}") for number in range(100)), level="eventual")
            assert "the keys of 100 expired rows may remain, because they could not be checked" in summary

    monkeypatch.setattr(importer, "PAUSE_S", 5.0)  # the whole timeout, so that nothing is retried
    Simulator(CONFIG)(scenario, seeds=1)


def test_an_own_write_that_the_majority_lacks_is_a_doubt():
    async def scenario(sim):
        async with kvclient.connect(sim.address) as kv:
            sim.faults.partition("n3")
            summary = await run(kv, *map(live, "abcdefgh"), *map(expired, "abcdefgh"), level="eventual")
            sim.faults.heal()
            await asyncio.sleep(15)
            assert await contents(kv), "no write went to the node that was cut off"
            assert "may be incomplete: the keys of some expired rows may remain" in summary

    Simulator(DYNAMO)(scenario, seeds=1)


@in_a_cluster
async def test_an_expiry_field_that_no_record_has_is_named_with_the_likely_one(world):
    kv, plain = await kvclient.connect(world.addresses), {"key": "p", "value": 1}
    summary = await run(kv, plain, live("a"), column="ttl", code=2)
    assert '; incomplete: --expiry-column "ttl" matched no record; if "expiresAt" holds' in summary
    assert 'if "until" holds' in await run(kv, plain | {"until": 0}, column="untill", code=2)
    assert (await run(kv, plain, live("a"), plain)).endswith("; complete")


@pytest.mark.parametrize(("column", "code"), [("expiresAt", 0), ("ttl", 2)])
@in_a_cluster
async def test_a_resumed_import_checks_the_expiry_field_against_all_records(world, column, code):
    kv, progress = await kvclient.connect(world.addresses), Checkpoint(None, SOURCE)
    progress.done = 1
    summary = await run(kv, live("a"), {"key": "p", "value": 1}, column=column, progress=progress, code=code)
    assert ("with that name" in summary) == bool(code)


@in_a_cluster
async def test_an_input_without_entries_is_called_empty(world):
    kv = await kvclient.connect(world.addresses)
    assert "may be incomplete: the input was empty" in await run(kv)
    assert "may be incomplete: the input was empty" in await run(kv, [])
