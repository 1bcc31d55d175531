"""Restoring one store or prefix into a cluster that is in use (R117)."""

from __future__ import annotations

import asyncio
import gzip
import io
import sys
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from unit.tools.bulk.backup.test_backup import file, new, reject, running, take_backup  # noqa: F401

import kvclient
from kvclient.errors import InvalidRequest
from kvclient.net.addressing.addresses import parse_seeds
from kvnode.server import messages as m
from kvnode.tools.admin.store_settings import Outcome
from kvnode.tools.admin.target import Target
from kvnode.tools.bulk import jsonl
from kvnode.tools.bulk.backup import archive, declare
from kvnode.tools.bulk.importing import importer
from kvnode.tools.bulk.restore.part import Part, PartReport
from kvnode.tools.bulk.restore.preview import preview
from kvnode.tools.bulk.restore.restore_part import restore_part
from kvnode.tools.bulk.restore.sorted_part import sorted_part
from kvnode.tools.cli import bulk

# ruff: noqa: F811
cluster = pytest.fixture(running, name="cluster")


async def restored(cluster: Any, file: Path, *part: Any, is_dry_run: bool = False, **options: Any) -> PartReport:
    job = importer.ImportJob(str(file), "default", True, 5.0, "strong", 1, False, None, again=False)
    target, data = Target(parse_seeds([node.address for node in cluster.nodes]).addresses, ()), file.read_bytes()
    summary = archive.check(io.BytesIO(data), job.file)
    kv, asked = await cluster.connect(), Part(*part, **options)
    if not is_dry_run:
        return await restore_part(kv, target, job, io.BytesIO(data), summary, asked)
    with sorted_part(io.BytesIO(data), asked.store, asked.prefix) as saved:
        return await preview(kv, target, job, saved, summary, asked, print)


async def values(store: Any) -> dict[str, Any]:
    return {item.key: item.value async for item in store.scan(complete=True, internal=True)}


@pytest.fixture
async def orders(kv: kvclient.Kv, file: Path) -> Any:
    """A store whose keys were deleted after a backup, except for one that has changed."""
    store = kv.store("orders", consistency="strong")
    await store.put_many({"eu/1": "open", "eu/2": "open", "us/1": "open"})
    await kv.put("eu/3", "another store", consistency="strong")
    await take_backup(kv, file)
    await store.delete_prefix("eu/")
    await store.delete_prefix("us/")
    await kv.delete("eu/3", consistency="strong")
    await store.put_many({"eu/1": "paid", "eu/9": "new"})
    return store


@pytest.mark.slow
@pytest.mark.parametrize(
    ("overwrite", "counts", "first"),
    [(False, {"created": 1, "kept": 1}, "paid"), (True, {"created": 1, "replaced": 1}, "open")],
)
async def test_only_the_part_is_restored_and_a_dry_run_predicts_it(
    cluster: Any, kv: kvclient.Kv, orders: Any, file: Path, overwrite: bool, counts: Any, first: str
) -> None:
    writes = len(cluster.requests(m.Mutate, m.Write, m.Merge))
    predicted = await restored(cluster, file, "orders", "eu/", overwrite=overwrite, is_dry_run=True)
    assert predicted.counts == {**counts, "different": 2, "newer": 1}
    assert len(cluster.requests(m.Mutate, m.Write, m.Merge)) == writes
    assert (await restored(cluster, file, "orders", "eu/", overwrite=overwrite)).counts == counts
    assert await values(orders) == {"eu/1": first, "eu/2": "open", "eu/9": "new"}
    assert await values(kv) == {}
    assert list(file.parent.iterdir()) == [file]


@pytest.mark.slow
@pytest.mark.parametrize("is_dry_run", [False, True])
async def test_a_denied_restore_asks_for_another_user(cluster: Any, orders: Any, file: Path, is_dry_run: bool) -> None:
    def deny(message: Any) -> Any:
        return cluster.nodes[0].failed(message, "denied") if isinstance(message, m.Get | m.Scan) else None

    cluster.everywhere(deny)
    report = await restored(cluster, file, "orders", is_dry_run=is_dry_run)
    assert "incomplete: use a user who has that permission, and run the same command again" in report.describe()


@pytest.mark.slow
async def test_a_restore_succeeds_even_if_it_cannot_count_the_newer_keys(
    cluster: Any, orders: Any, file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "sqlite3", None)
    words = [str(file), "--store", "orders", "--prefix", "eu/", "--address", str(cluster.nodes[0].address)]
    done = await asyncio.to_thread(CliRunner().invoke, bulk.restore, words, catch_exceptions=False)
    assert (done.exit_code, "warning: cannot count" in done.stderr) == (0, True), done.output
    assert "1 key created, 1 kept, 0 replaced; the live keys that the backup lacks could not be counted" in done.stdout


@pytest.mark.slow
async def test_an_unpacked_backup_is_restored_under_another_name(
    cluster: Any, kv: kvclient.Kv, orders: Any, file: Path
) -> None:
    file.write_bytes(gzip.decompress(file.read_bytes()))
    assert (await restored(cluster, file, "orders", "eu/", into="copy")).counts == {"created": 2}
    assert await values(kv.store("copy")) == {"eu/1": "open", "eu/2": "open"}
    assert await values(orders) == {"eu/1": "paid", "eu/9": "new"}
    with pytest.raises(InvalidRequest, match="store 'counter' has type"):
        await restored(cluster, file, "orders", into="counter")
    file.write_bytes(file.read_bytes().replace(b"open", b"paid"))
    with pytest.raises(InvalidRequest, match="checksum mismatch"):
        await restored(cluster, file, "orders")


@pytest.mark.parametrize(
    "time",
    [
        "2030-12-31 14:05:00.000 UTC",
        "2030-12-31 15:05:00 +0100",
        "2030-12-31 04:05-10",
        "20301231T0405-1000",
        "2030-12-31T040500-1000",
    ],
)
def test_a_time_is_read_as_kvnode_and_other_programs_print_it(time: str) -> None:
    context = bulk.restore.make_context("restore", ["missing.gz", "--since", time])
    assert context.params["since"].timestamp() == 1924956300


@pytest.mark.parametrize(
    "time",
    [
        "2030-12-31_14-10",
        "20301231_1410-05",
        "2030-12-31 14.10 UTC",
        "2030-12-31_14-10.5",
        "2030-12-31T14:05",
        "14:05",
        "6M",
        "2030",
        "9" * 12 + "d",
        "",
    ],
)
def test_an_ambiguous_or_invalid_time_is_refused(time: str) -> None:
    result = CliRunner().invoke(bulk.restore, ["missing.gz", "--store", "a", "--dry-run", "--since", time])
    assert result.exit_code == 2
    assert "a time with its zone" in result.output


@pytest.mark.slow
@pytest.mark.patches
async def test_a_write_with_an_unknown_outcome_is_retried_under_its_own_id(
    cluster: Any, orders: Any, file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The restore's write is applied, but its reply is lost. A client then writes the key, and the restore retries.
    put = kvclient.Store.put

    async def losing_reply(store: Any, key: str, value: Any, **options: Any) -> None:
        monkeypatch.undo()
        operation_id = options["operation_id"] or generated_id
        await put(store, key, value, **options | {"operation_id": operation_id})
        await put(orders, key, "later")
        raise kvclient.OutcomeUnknown("no response", str(operation_id))

    generated_id = (await cluster.connect()).new_operation_id()
    monkeypatch.setattr(kvclient.Store, "put", losing_reply)
    assert (await restored(cluster, file, "orders", "us/", True)).counts == {"created": 1}
    assert (await orders.get("us/1")).value == "later"


@pytest.mark.slow
async def test_a_value_written_between_the_read_and_the_write_is_kept(cluster: Any, orders: Any, file: Path) -> None:
    cluster.everywhere(lambda message: m.ItemReply(message.number, b"", {}) if type(message) is m.Get else None)
    assert (await restored(cluster, file, "orders")).counts == {"created": 2, "kept": 1}
    cluster.everywhere(None)
    assert (await orders.get("eu/1")).value == "paid"


@pytest.mark.slow
async def test_an_interrupted_restore_resumes_and_another_part_starts_anew(
    cluster: Any, kv: kvclient.Kv, orders: Any, file: Path
) -> None:
    lines = map(jsonl.parse, archive.decompressed(io.BytesIO(file.read_bytes())))
    *_, last = (line.key for line in lines if line and line.store == "orders")
    reject(cluster, m.Get, last.encode())
    first = await restored(cluster, file, "orders")
    assert (first.run.is_complete, first.counts.total()) == (False, 2)
    cluster.everywhere(None)
    assert (await restored(cluster, file, "default")).counts == {"created": 1}
    second = await restored(cluster, file, "orders")
    assert (second.run.is_complete, second.counts.total(), second.stats()["before"]) == (True, 1, 2)
    assert await values(orders) == {"eu/1": "paid", "eu/2": "open", "eu/9": "new", "us/1": "open"}


@pytest.mark.slow
async def test_no_lock_is_restored_or_replaced_and_the_counter_is_not_lowered(
    cluster: Any, kv: kvclient.Kv, file: Path
) -> None:
    """R81."""
    await kv.put("later a lock", 1, consistency="strong")
    async with kv.lock("released", ttl=60), kv.lock("taken again", ttl=60):
        await take_backup(kv, file)
    await kv.delete("later a lock", consistency="strong")
    async with kv.lock("taken again", ttl=60), kv.lock("later a lock", ttl=60):
        before = await values(kv)
        assert (await restored(cluster, file, "default", overwrite=True)).counts == {"locks": 3, "kept": 1}
        assert await values(kv) == before


@pytest.mark.parametrize(("drawn", "outcome"), [(0, "created"), (2, "replaced")])
async def test_a_counter_below_that_of_the_backup_is_raised_beyond_it(
    kv: kvclient.Kv, new: Any, file: Path, drawn: int, outcome: str
) -> None:
    await kv.add("lock-tokens", 5)
    await take_backup(kv, file)
    other = await new.connect()
    if drawn:
        await other.add("lock-tokens", drawn)
    assert (await restored(new, file, "default")).counts == {outcome: 1}
    assert await values(other) == {"lock-tokens": pytest.approx(1000 * new.now_ms(), abs=60e6)}


@pytest.mark.slow
async def test_a_key_keeps_its_expiry_time_and_an_expired_one_changes_nothing(
    cluster: Any, kv: kvclient.Kv, file: Path
) -> None:
    lasting = await kv.put("lasting", 1, ttl=3600, consistency="strong")
    await kv.put("brief", 1, ttl=10, consistency="strong")
    await take_backup(kv, file)
    await kv.delete("lasting", consistency="strong")
    await kv.put("brief", 2, consistency="strong")
    cluster.clock_ahead_ms = 20_000
    assert (await restored(cluster, file, "default", overwrite=True)).counts == {"created": 1, "kept": 1}
    later = await cluster.connect(consistency="strong")
    assert (await later.get("lasting")).expires_at == lasting.expires_at
    assert (await later.get("brief")).value == 2


@pytest.mark.slow
async def test_counters_and_sets_are_created_once_and_never_merged(cluster: Any, kv: kvclient.Kv, file: Path) -> None:
    for name, saved, later in (("counter", 7, 1), ("set", ["a"], ["b"])):
        store = kv.store(name, consistency="strong")
        await store.add("gone", saved)
        await store.add("changed", saved)
        await take_backup(kv, file)
        await store.delete("gone")
        changed = (await store.add("changed", later)).value
        for counts in ({"created": 1, "kept": 1}, {"kept": 2}):
            assert (await restored(cluster, file, name)).counts == counts
            assert await values(store) == {"gone": saved, "changed": changed}
        await restored(cluster, file, name, overwrite=True)
        assert await values(store) == {"gone": saved, "changed": saved}


@pytest.mark.slow
async def test_siblings_are_completed_only_after_an_interruption(cluster: Any, kv: kvclient.Kv, file: Path) -> None:
    store = kv.store("siblings")
    for value in (1, 2, 3):
        await store.put("cart", value, beside=True, w=3)
    await take_backup(kv, file)
    await store.put("cart", 1, consistency="strong")  # a client has resolved the conflict
    assert (await restored(cluster, file, "siblings")).counts == {"kept": 1}
    await store.delete("cart", consistency="strong")
    reject(cluster, m.Merge, b"cart")
    assert not (await restored(cluster, file, "siblings")).run.is_complete
    cluster.everywhere(None)
    assert (await restored(cluster, file, "siblings")).counts == {"created": 1}
    assert (await store.get("cart", consistency="strong")).siblings == [1, 2, 3]


def lack_store(monkeypatch: pytest.MonkeyPatch, name: str, outcome: Outcome) -> None:
    """Make a restore try to declare the value store `name`, with the given outcome."""

    async def request(*_: Any, **__: Any) -> Outcome:
        return outcome

    monkeypatch.setattr(declare, "undeclared", lambda *_: {name: {"type": "value"}})
    monkeypatch.setattr(declare, "_request", request)


async def test_a_dry_run_works_for_an_undeclared_store_that_the_cluster_refuses_to_read(
    cluster: Any, orders: Any, file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    lack_store(monkeypatch, "orders", Outcome([], ""))
    refuse = cluster.nodes[0].failed
    cluster.everywhere(lambda message: refuse(message, "invalid-request") if type(message) is m.Get else None)
    report = await restored(cluster, file, "orders", is_dry_run=True)
    assert (report.run.is_complete, report.counts) == (True, {"created": 3, "different": 3})


async def test_the_type_is_checked_if_the_store_cannot_be_declared(
    cluster: Any, orders: Any, file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An undeclared store has the type of the store "default"."""
    lack_store(monkeypatch, "orders", Outcome([], "not an admin", is_unsupported=True))
    monkeypatch.setattr(kvclient.Store, "type", "siblings")
    with pytest.raises(InvalidRequest, match="has type 'value' in the backup and 'siblings' in this cluster"):
        await restored(cluster, file, "orders")


async def test_a_store_that_is_not_in_the_backup_is_rejected(cluster: Any, orders: Any, file: Path) -> None:
    with pytest.raises(InvalidRequest, match=r"no store 'order'; .* 'orders' 3"):
        await restored(cluster, file, "order")


@pytest.mark.slow
async def test_a_prefix_that_is_not_utf8_is_rejected(cluster: Any, orders: Any, file: Path) -> None:
    with pytest.raises(InvalidRequest, match="the prefix is not valid Unicode"):
        await restored(cluster, file, "orders", "eu\udcff")


@pytest.mark.parametrize(
    "options",
    [
        ["--dry-run"],
        ["--overwrite"],
        ["--prefix", ""],
        ["--into", "a"],
        ["--match", "a*"],
        ["--store", "a", "--delete"],
        ["--store", "a", "--store", "b", "--into", "c"],
        ["--check", "--only", "a"],
        ["--store", "a", "--since", "1h"],
        ["--check", "--store", "a"],
    ],
)
def test_an_option_that_would_be_ignored_is_refused(options: list[str]) -> None:
    result = CliRunner().invoke(bulk.restore, ["missing.gz", *options])
    assert result.exit_code == 2
    assert "--store" in result.output
