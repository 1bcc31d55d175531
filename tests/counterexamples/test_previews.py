"""A restore from a preview undoes the selected writes, and no others (R203, R204)."""

from __future__ import annotations

import asyncio
import io
import json
from contextlib import ExitStack
from dataclasses import replace
from datetime import timedelta
from unittest.mock import patch

import pytest
from simulation.small import CONFIG, inside
from support.fixed_schedules import Case, both_ways, claim

import kvclient
from kvclient.internal import AllReplicas
from kvclient.ops.listings.scan_reader import ScanReader
from kvnode.config import StoreConfig, local
from kvnode.server import messages as m
from kvnode.testing.simulation.world import SimWorld
from kvnode.tools.admin.target import Target
from kvnode.tools.bulk.backup import backup
from kvnode.tools.bulk.importing import importer
from kvnode.tools.bulk.restore import differences
from kvnode.tools.bulk.restore.part import Part
from kvnode.tools.bulk.restore.preview import Window, preview
from kvnode.tools.bulk.restore.restore_part import restore_selected
from kvnode.tools.bulk.restore.selection import Selection
from kvnode.tools.bulk.restore.sorted_part import sorted_part
from scripts.harness.simulator.mutants import backups

JOB = importer.ImportJob("backup", "default", True, 5.0, "strong", 4, False, None, again=False)
KEYS = [f"order/{number:02}" for number in range(12)]
NEWER = ["a", "order/05a", "z"]
"""Keys that sort before, among and after those of the backup."""


def without_repair(nodes=3, kind="value", spares=0):
    stores = {"default": StoreConfig(), "orders": StoreConfig("orders", type=kind)}
    limits = replace(CONFIG.limits, scan_page_max=5)
    world = SimWorld(1, replace(local(nodes), partitions=8, stores=stores, limits=limits), spares=spares)
    world.is_repair_held = True
    for index in range(nodes):
        world.start(index)
    world.run(world.serving())
    return world


class Shop:
    """A store of orders and its backup. Each command has its own client, as on the command line."""

    async def open(self, world, value=450, ttl=None):
        self.world, self.file = world, io.BytesIO()
        kv = await kvclient.connect(world.addresses)
        self.orders = kv.store("orders", consistency="strong")
        await self.orders.put_many(dict.fromkeys(KEYS, value), ttl=ttl, raise_errors=True)
        self.summary = await backup.Backup(kv, self.file, 1.0, can_restart=True).run(require_snapshot=True)
        await asyncio.sleep(1)
        return self

    async def preview(self, window=None, **options):
        self.found = []
        async with kvclient.connect(self.world.addresses) as kv:
            with sorted_part(self.file, "orders", "") as saved:
                self.report = await preview(
                    kv, Target((), ()), JOB, saved, self.summary, Part("orders"), self.found.append, window, **options
                )
        return {each.key: differences.as_json(each) for each in self.found}

    async def restore(self, lines, encoding="utf-8", *, deletes_under=None):
        async with kvclient.connect(self.world.addresses) as kv:
            with sorted_part(self.file, "orders", "") as saved, ExitStack() as stack:
                selection = Selection("undo", io.BytesIO("\n".join(lines).encode(encoding)), stack, ["orders"])
                part = Part("orders", deletes_under or "")
                selection.select({part: saved}, can_delete=deletes_under is not None, may_delete=True)
                return await restore_selected(kv, Target((), ()), JOB, saved, self.summary, Part("orders"))

    async def values(self):
        return [item and item.value for item in (await self.orders.get_many(KEYS)).values()]

    async def isolate_n3(self, is_isolated):
        for other in ("n1", "n2"):
            self.world.network.wire(other, "n3").is_refused = is_isolated
            self.world.network.wire("n3", other).is_refused = is_isolated
            self.world.network.reset(other, "n3")
        await asyncio.sleep(8)

    async def write_only_to_n3(self, value):
        await self.isolate_n3(True)
        for other in ("n1", "n2"):
            self.world.network.wire("lonely", other).is_refused = True

        async def write():
            async with kvclient.connect(self.world.addresses) as kv:
                await kv.store("orders").put_many(dict.fromkeys(KEYS, value), w=1, raise_errors=True)

        await self.world.spawn("lonely", write)


@inside(without_repair)
async def a_bad_write_on_one_replica_is_found_and_undone(world):
    shop = await Shop().open(world)
    await shop.write_only_to_n3(0)
    await shop.isolate_n3(False)
    lines = await shop.preview()
    claim(list(lines) == KEYS, "the preview misses a write")
    assert (await shop.restore(lines.values())).counts == {"replaced": len(KEYS)}
    assert await shop.preview() == {}


@inside(without_repair)
async def a_newer_write_on_an_isolated_replica_survives(world):
    shop = await Shop().open(world)
    await shop.orders.put_many(dict.fromkeys(KEYS, 0))
    lines = await shop.preview()
    await shop.write_only_to_n3("paid")
    claim((await shop.restore(lines.values())).counts == {"changed": len(KEYS)}, "a newer write is superseded")


@inside(without_repair)
async def a_write_just_after_the_last_read_survives(world):
    shop, get = await Shop().open(world), AllReplicas.get
    await shop.orders.put(KEYS[0], 0)
    await shop.orders.delete(KEYS[1])
    lines = await shop.preview()

    async def overtaken(replicas, key):
        item = await get(replicas, key)
        await shop.orders.put(key, "paid")
        return item

    with patch.object(AllReplicas, "get", overtaken):
        report = await shop.restore(lines.values())
    claim((await shop.values())[:2] == ["paid"] * 2, "a newer write is overwritten")
    assert (report.counts, report.exit_code) == ({"changed": 2}, 3)


@inside(without_repair)
async def a_newer_key_is_deleted_only_if_it_is_unchanged(world):
    # A bad deploy creates three keys. A client writes one after the preview, and one just after the restore's read.
    shop, get = await Shop().open(world), AllReplicas.get
    await shop.orders.put_many(dict.fromkeys(NEWER, 0))
    lines = await shop.preview(lists_newer=True)
    await shop.orders.put(NEWER[0], "paid")

    async def overtaken(replicas, key):
        item = await get(replicas, key)
        if key == NEWER[1]:
            await shop.orders.put(key, "paid")
        return item

    with patch.object(AllReplicas, "get", overtaken):
        report = await shop.restore(lines.values(), deletes_under="")
    found = [item and item.value for item in (await shop.orders.get_many(NEWER)).values()]
    claim(found == ["paid", "paid", None], "a newer write is deleted")
    assert (report.counts, report.exit_code) == ({"changed": 2, "deleted": 1}, 3)


test_the_scenario_passes, test_the_scenario_fails_with_its_mutant = both_ways(
    [
        Case("R203", a_bad_write_on_one_replica_is_found_and_undone, backups.preview_trusts_one_listing),
        Case("R204", a_newer_write_on_an_isolated_replica_survives, backups.selection_reads_one_quorum),
        Case("R204", a_write_just_after_the_last_read_survives, backups.selection_writes_unconditionally),
        Case("R204", a_newer_key_is_deleted_only_if_it_is_unchanged, backups.selection_deletes_unconditionally),
    ]
)


@pytest.mark.parametrize("has_dead_node", [False, True])
@inside(lambda: without_repair(5))
async def test_a_window_proposes_keys_and_exactly_the_remaining_lines_are_restored(world, capsys, has_dead_node):
    shop, written = await Shop().open(world), []
    for key, value in zip(KEYS, ["early", 0, "paid", 450, b"\xff", "late"], strict=False):
        await shop.orders.put(key, value)
        written.append((await shop.orders.get(key)).created_at)
        await asyncio.sleep(1)
    await shop.orders.touch(KEYS[6], ttl=3600)
    await shop.orders.delete(KEYS[11])
    await asyncio.sleep(1)
    if has_dead_node:
        world.crash(0)
    with patch.object(AllReplicas, "get", None):  # the listings suffice
        assert list(await shop.preview()) == [KEYS[at] for at in (0, 1, 2, 4, 5, 6, 11)]
    assert ("n1 could not be read" in capsys.readouterr().err) == has_dead_node
    lines = await shop.preview(Window(written[1], written[4]))
    assert [shop.report.counts[name] for name in ("equal", "different", "outside", "undated")] == [5, 3, 3, 1]
    good = json.loads(lines.pop(KEYS[2]))
    assert (good["backup"]["value"], good["live"]["value"]) == (450, "paid")
    assert (await shop.restore(json.dumps(json.loads(line)) for line in lines.values())).counts == {"replaced": 2}
    assert (await shop.restore(lines.values())).counts == {"equal": 2}
    assert await shop.values() == ["early", 450, "paid", 450, 450, "late", *[450] * 5, None]


@pytest.mark.parametrize(("kind", "good", "bad"), [("counter", 7, 9), ("set", ["a"], ["b"]), ("siblings", 1, 2)])
def test_crdts_are_compared_and_restored_by_value(kind, good, bad):
    @inside(lambda: without_repair(kind=kind))
    async def scenario(world):
        shop = await Shop().open(world, good)
        await shop.orders.put_many({KEYS[0]: bad, KEYS[1]: good}, raise_errors=True)
        await shop.orders.delete(KEYS[2])
        assert (await shop.restore((await shop.preview()).values())).counts == {"replaced": 1, "created": 1}
        assert await shop.values() == [good] * len(KEYS)

    scenario()


@inside(without_repair)
async def test_a_preview_without_a_quorum_is_incomplete(world, monkeypatch):
    monkeypatch.setattr(importer, "NO_QUORUM_RETRY_S", 0)
    shop = await Shop().open(world)
    world.crash(0)
    world.crash(1)
    await asyncio.sleep(5)
    assert (await shop.preview(), shop.report.exit_code) == ({}, 4)


@inside(without_repair)
async def test_nothing_is_written_if_any_line_was_edited(world):
    shop = await Shop().open(world)
    await shop.orders.put_many(dict.fromkeys(KEYS[:2], 0))
    first, second = (await shop.preview()).values()
    edits = [(":450", ":451"), ("orders", "users"), (KEYS[1], "other"), ('"etag":"', '"etag":"x'), ("etag", "tag")]
    for old, new in [*edits, ("}", ""), (KEYS[1], KEYS[0]), (second, differences.INCOMPLETE_LINE)]:
        with pytest.raises(kvclient.InvalidRequest, match=r"undo, line 2: .*nothing was written"):
            await shop.restore([first, second.replace(old, new)])
    assert (await shop.values())[:2] == [0, 0]


@inside(without_repair)
async def test_the_table_shows_where_long_values_and_expiry_times_differ(world, capsys):
    shop, table = await Shop().open(world, "x" * 500 + "good"), differences.Table()
    await shop.orders.put(KEYS[0], "x" * 500 + "bad", ttl=60)
    await shop.preview()
    table.add(*shop.found)
    table.flush()
    row = capsys.readouterr().out.splitlines()[1]
    assert 'xgood" (expires never)' in row
    assert 'xbad" (expires 20' in row
    assert len(row) < 200


@pytest.mark.parametrize("fault", ["refusal", "crash", "join"])
@inside(lambda: without_repair(spares=1))
async def test_a_preview_misses_nothing_if_a_listing_fails_or_the_ring_changes(world, capsys, fault):
    shop, next_rows, faults = await Shop().open(world), ScanReader.next_rows, [fault]
    await shop.write_only_to_n3(0)
    await shop.isolate_n3(False)

    async def disturbed(reader):
        if reader.node == "n3" and reader.after and faults:
            match faults.pop():
                case "refusal":
                    raise kvclient.Overloaded("too many scans")
                case "crash":
                    world.crash(0)
                case "join":
                    ring, join = reader.pool.table.ring, m.ChangeMembership(0, "join", "n4", "", 0, b"")
                    world.start(3)
                    await asyncio.sleep(1)
                    await reader.pool.links["n1"].send_request(join, world.loop.time() + 10)
                    await asyncio.sleep(5)
                    assert reader.pool.table.ring != ring
        return await next_rows(reader)

    with patch.object(ScanReader, "next_rows", disturbed):
        assert list(await shop.preview()) == KEYS
    assert [each.live.value for each in shop.found] == [0] * len(KEYS)
    assert (faults, shop.report.exit_code) == ([], 0)
    assert ("could not be read" in capsys.readouterr().err) == (fault == "crash")


@inside(without_repair)
async def test_a_renewed_key_is_listed_and_restored_with_its_live_expiry(world):
    shop = await Shop().open(world, ttl=5)
    await shop.orders.put_many({KEYS[0]: 0, KEYS[1]: 450}, ttl=3600, raise_errors=True)
    expires_at = (await shop.orders.get(KEYS[0])).expires_at
    await asyncio.sleep(6)
    lines = await shop.preview()
    assert shop.report.counts == {"different": 1, "equal": 1, "kept": 2, "expired": len(KEYS) - 2}
    assert (await shop.restore(lines.values())).counts == {"replaced": 1}
    restored = await shop.orders.get(KEYS[0])
    assert (restored.value, restored.expires_at) == (450, expires_at)


@pytest.mark.parametrize(
    ("rewrite", "encoding"),
    [
        (lambda lines: lines, "utf-16"),
        (lambda lines: ["\ufeff" + line + "\r" for line in lines], "utf-8"),
        (lambda lines: [json.dumps(json.loads(line), indent=2, sort_keys=True) for line in lines], "utf-8"),
        (lambda lines: [f"[{','.join(lines)}]"], "utf-8"),
        (lambda lines: [line.replace(r"\ud83d", "\ufffd").replace("+00:00", "Z") for line in lines], "utf-8"),
    ],
    ids=["PowerShell", "joined files", "indented", "array", "normalized"],
)
@inside(without_repair)
async def test_a_preview_of_any_stored_json_is_restored_however_it_was_saved(world, rewrite, encoding):
    saved = kvclient.RawJson(r'["é\ud83d", 1.10]')
    shop = await Shop().open(world, saved, ttl=3600)
    await shop.orders.put_many(dict.fromkeys(KEYS[:2], kvclient.RawJson(r'"\ude00"')), raise_errors=True)
    lines = list((await shop.preview()).values())
    assert (await shop.restore(rewrite(lines), encoding)).counts == {"replaced": 2}
    assert (await shop.orders.get(KEYS[1])).text == saved


@inside(without_repair)
async def test_a_window_lists_a_changed_key_whose_time_precedes_the_backup(world):
    shop = await Shop().open(world)
    await shop.orders.put(KEYS[0], 0)
    shop.summary.snapshot_at = later = (await shop.orders.get(KEYS[0])).created_at + timedelta(seconds=1)
    assert list(await shop.preview(Window(later))) == KEYS[:1]


@pytest.mark.parametrize(
    ("kind", "values"), [("counter", [1, 2, 3]), ("set", [["a"], ["b"], ["c"]]), ("siblings", "abc")]
)
def test_a_strong_write_of_a_crdt_has_its_own_time_although_its_ballot_is_older(kind, values):
    """R86."""

    @inside(lambda: without_repair(kind=kind))
    async def scenario(world):
        shop = await Shop().open(world, values[0])
        await shop.orders.put_many(dict.fromkeys(KEYS[:2], values[1]), raise_errors=True)
        await asyncio.sleep(3)
        await shop.orders.put(KEYS[0], values[2])
        assert list(await shop.preview(Window(shop.summary.snapshot_at + timedelta(seconds=3)))) == KEYS[:1]

    scenario()


@inside(without_repair)
async def test_the_keys_that_the_backup_lacks_are_counted_and_are_listed_only_on_request(world):
    shop = await Shop().open(world)
    await shop.orders.put_many(dict.fromkeys([*NEWER, KEYS[7], "gone"], 0))
    await shop.orders.delete("gone")
    assert list(await shop.preview()) == [KEYS[7]]
    assert "; 3 live keys that the backup lacks;" in shop.report.describe()
    lines = await shop.preview(lists_newer=True)
    assert list(lines) == sorted([*NEWER, KEYS[7]])
    assert [json.loads(lines["a"])[side] for side in ("backup", "live")] == [None, {"value": 0, "expires_at": None}]
    assert await shop.preview(Window(until=shop.summary.snapshot_at), lists_newer=True) == {}
    for deletes_under in (None, "order/"):
        with pytest.raises(kvclient.InvalidRequest, match=r"line 1: .*'a'.*nothing was written"):
            await shop.restore(lines.values(), deletes_under=deletes_under)
    assert (await shop.restore(lines.values(), deletes_under="")).counts == {"deleted": 3, "replaced": 1}
    assert (await shop.restore(lines.values(), deletes_under="")).counts == {"equal": 4}


@inside(without_repair)
async def test_locks_and_their_counter_are_neither_listed_nor_deleted(world):
    shop = await Shop().open(world)
    async with shop.orders.lock("locks/a", ttl=600):
        assert (await shop.preview(lists_newer=True), shop.report.counts["newer"]) == ({}, 0)
        items = await shop.orders.get_many(["locks/a", "lock-tokens"])
        lines = [differences.as_json(differences.Difference("orders", key, b"", items[key])) for key in items]
        assert (await shop.restore(lines, deletes_under="")).counts == {"locks": 2}


@pytest.mark.parametrize(("kind", "value"), [("counter", 7), ("set", ["a"]), ("siblings", 1)])
def test_a_newer_crdt_is_deleted(kind, value):
    @inside(lambda: without_repair(kind=kind))
    async def scenario(world):
        shop = await Shop().open(world, value)
        await shop.orders.put("z", value)
        lines = await shop.preview(lists_newer=True)
        assert (await shop.restore(lines.values(), deletes_under="")).counts == {"deleted": 1}
        assert await shop.orders.get("z") is None

    scenario()


@inside(without_repair)
async def test_a_preview_admits_that_failed_listings_may_hide_newer_keys(world):
    shop = await Shop().open(world)
    await shop.orders.put("z", 0)
    with patch.object(ScanReader, "next_rows", side_effect=kvclient.Overloaded("too many scans")):
        await shop.preview()
        assert (shop.report.exit_code, "could not be counted" in shop.report.describe()) == (0, True)
        await shop.preview(lists_newer=True)
    assert shop.report.exit_code == 4
