"""An import does not succeed if its input lacks data, or if it has dropped a row or an expiry."""

from __future__ import annotations

import base64
import io
import json
import sqlite3
from dataclasses import replace

import pytest
from simulation.small import inside, serving

import kvclient
from kvnode.config import StoreConfig, local
from kvnode.tools.bulk.importing import formats, importer, seen_keys
from kvnode.tools.bulk.importing.checkpoint import Checkpoint, Source
from kvnode.tools.bulk.importing.columns import Columns

_ONE = local(1)
CONFIG = replace(
    _ONE, partitions=4, stores={**_ONE.stores, "sessions": StoreConfig("sessions", replicas=1, ttl_s=7200)}
)
in_a_cluster = inside(lambda: serving(CONFIG))
ORDERS = [{"PK": "ada", "SK": "1"}, {"PK": "bob", "SK": "2"}, {"PK": "ada", "SK": "3"}, {"PK": "eve", "SK": "4"}]
TABLE = "PK,SK\n" + "".join(f"{row['PK']},{row['SK']}\n" for row in ORDERS)
ITEMS = [{name: {"S": text} for name, text in row.items()} for row in ORDERS]
SOURCES = {
    "table": TABLE,
    "array": json.dumps(ORDERS),
    "lines": "\n".join(map(json.dumps, ORDERS)),
    "dynamodb": json.dumps({"Items": ITEMS}),
}


def etcd(*entries, **fields):
    kvs = [entry | {"key": base64.b64encode(entry["key"].encode()).decode()} for entry in entries]
    return json.dumps({"header": {"cluster_id": 1}, "kvs": kvs, **fields})


LEASED = etcd({"key": "config", "value": "MQ=="}, {"key": "leader", "value": "MQ==", "lease": 7})


def new_progress():
    return Checkpoint(None, Source("", 0, "default", "strong", {}))


async def run(kv, text, *keys, progress=None, **options):
    reading = formats.ReadOptions(columns=Columns(keys, ("SK",) if keys else ()))
    job = importer.ImportJob("-", "default", True, 5.0, "strong", 4, False, None, again=False)._replace(**options)
    source = formats.read(io.BytesIO(text.encode()), "-", reading, 1000, print)
    return await importer._write_input(job, kv, progress or new_progress(), source)


async def contents(kv):
    return {item.key: item.value async for item in kv.scan(complete=True)}


async def hours_left(kv, store="default"):
    now_s = kv.new_operation_id().issued_at_ms / 1000
    items = [item async for item in kv.store(store).scan(complete=True)]
    return {item.key: item.expires_at and round((item.expires_at.timestamp() - now_s) / 3600) for item in items}


@pytest.mark.parametrize(
    ("text", "keys", "gap"),
    [
        (json.dumps({"Items": ITEMS[:1], "LastEvaluatedKey": ITEMS[0]}), ["PK"], "DynamoDB has more items"),
        ('{"backup":1}\n{"key":"a","value":1}\n', [], "lacks a backup's last line"),
        ('{"key":"a","value":1}\n{"end_of_backup":{}}\n', [], "lacks a backup's first line"),
        (etcd({"key": "a", "value": "MQ=="}, more=True), [], "etcd has more keys"),
        (etcd({"key": "a"}), [], "--keys-only"),
    ],
)
@in_a_cluster
async def test_a_part_is_accepted_only_with_the_option(world, text, keys, gap):
    kv = await kvclient.connect(world.addresses)
    report = await run(kv, text, *keys)
    assert (report.exit_code, report.written) == (2, 1)
    assert gap in report.conclude()
    report = await run(kv, text, *keys, allow_partial=True)
    assert (report.exit_code, report.stats()["complete"]) == (0, True)


@in_a_cluster
async def test_an_empty_file_is_no_gap(world):
    assert (await run(await kvclient.connect(world.addresses), "")).exit_code == 0


@pytest.mark.parametrize("source", SOURCES)
@in_a_cluster
async def test_a_repeated_key_stops_the_import_and_suggests_another_key_column(world, source):
    kv = await kvclient.connect(world.addresses)
    report = await run(kv, SOURCES[source], "PK")
    assert (report.exit_code, await contents(kv)) == (2, {"ada": "1", "bob": "2"})
    assert '(the others are "SK"), pass --key-column PK --key-column NAME' in report.problems[0]
    assert (await run(kv, SOURCES[source], "PK", "SK")).exit_code == 0


@pytest.mark.parametrize(("option", "code", "problems"), [("keep_going", 2, 1), ("allow_repeats", 0, 0)])
@in_a_cluster
async def test_with_an_option_the_last_value_of_a_repeated_key_wins(world, option, code, problems):
    kv = await kvclient.connect(world.addresses)
    report = await run(kv, TABLE, "PK", **{option: True})
    assert (report.exit_code, report.repeated, len(report.problems)) == (code, 1, problems)
    assert await contents(kv) == {"ada": "3", "bob": "2", "eve": "4"}


@pytest.mark.parametrize(
    ("text", "code"),
    [
        ('{"key":"a","value":1}\n{"key":"a","value":2}', 0),
        ('[{"key":"a","value":1},{"key":"a","value":2}]', 0),
        ('{"a":2,"a":3}', 2),
        ("key,value,store\na,2,default\na,3,other\n", 0),
    ],
)
@in_a_cluster
async def test_only_our_own_entries_may_repeat_a_key_of_one_store(world, text, code):
    kv = await kvclient.connect(world.addresses)
    assert ((await run(kv, text)).exit_code, int((await contents(kv))["a"])) == (code, 2)


@pytest.mark.parametrize("done", [3, 4], ids=["before the repeat", "after it"])
@pytest.mark.parametrize("in_memory", [0, 1000])
@in_a_cluster
async def test_a_resumed_import_finds_a_repeat_of_any_earlier_row(world, monkeypatch, done, in_memory):
    monkeypatch.setattr(seen_keys, "IN_MEMORY_MAX", in_memory)
    kv, progress = await kvclient.connect(world.addresses), new_progress()
    progress.done = done
    report = await run(kv, TABLE, "PK", progress=progress)
    assert (report.exit_code, report.bad, report.before) == (2, 1, done - 1)
    assert report.problems[0].startswith("line 4: the key 'ada' occurs more than once")


@pytest.mark.parametrize("done", [0, 3])
@in_a_cluster
async def test_an_import_that_cannot_remember_its_keys_fails(world, monkeypatch, done):
    def full(name):
        raise sqlite3.OperationalError("database or disk is full")

    monkeypatch.setattr(seen_keys, "IN_MEMORY_MAX", 1)
    monkeypatch.setattr(sqlite3, "connect", full)
    kv, progress = await kvclient.connect(world.addresses), new_progress()
    progress.done = done
    report = await run(kv, TABLE, "PK", "SK", progress=progress)
    assert (report.exit_code, report.is_complete) == (4, False)
    assert "set TMPDIR" in report.problems[0]


@pytest.mark.parametrize(
    ("options", "code", "expected"),
    [
        ({}, 2, {"config": None}),
        ({"keep_going": True}, 2, {"config": None}),
        ({"ttl": 3600}, 0, {"config": None, "leader": 1}),
        ({"ttl": "never"}, 0, {"config": None, "leader": None}),
        ({"store": "sessions"}, 0, {"config": 2, "leader": 2}),
    ],
)
@in_a_cluster
async def test_a_key_with_a_lease_needs_a_ttl(world, options, code, expected):
    kv = await kvclient.connect(world.addresses)
    assert (await run(kv, LEASED, **options)).exit_code == code
    assert await hours_left(kv, options.get("store", "default")) == expected


@in_a_cluster
async def test_the_ttl_of_the_command_yields_to_that_of_an_entry(world):
    kv = await kvclient.connect(world.addresses)
    await run(kv, '{"key":"a","value":1}\n{"key":"b","value":1,"expires_at":null}', ttl=3600)
    assert await hours_left(kv) == {"a": 1, "b": None}


@in_a_cluster
async def test_an_unexplained_expiry_field_in_a_stream_stops_even_with_keep_going(world):
    kv = await kvclient.connect(world.addresses)
    records = [ORDERS[0], ORDERS[1] | {"ttl": 1_500_000_000}, ORDERS[3]]
    report = await run(kv, "\n".join(map(json.dumps, records)), "PK", keep_going=True)
    assert (report.exit_code, await contents(kv)) == (2, {"ada": "1"})
    assert "incomplete" in report.conclude()
    assert "--data-column" in report.conclude()
