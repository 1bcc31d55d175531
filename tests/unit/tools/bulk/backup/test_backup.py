"""Backup contents, rejection of corrupt files, and resumption of interrupted restores (R71, R90)."""

from __future__ import annotations

import gzip
import io
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from support.fixed_schedules import catch
from support.scripted_cluster import ScriptedCluster
from support.world import Call

import kvclient
from kvclient.errors import ConfigError, InvalidRequest
from kvclient.net.addressing.addresses import parse_seeds
from kvnode.server import messages as m
from kvnode.tools.admin.target import Target
from kvnode.tools.bulk import jsonl
from kvnode.tools.bulk.backup import archive, backup
from kvnode.tools.bulk.importing import importer
from kvnode.tools.bulk.importing.report import Report
from kvnode.tools.bulk.restore import restore


@pytest.fixture
def file(tmp_path: Path) -> Path:
    return tmp_path / "backup.gz"


async def running() -> AsyncIterator[ScriptedCluster]:
    scripted = ScriptedCluster(merging=("counter", "set", "siblings"))
    await scripted.start()
    yield scripted
    await scripted.close()


cluster = pytest.fixture(running, name="cluster")
new = pytest.fixture(running, name="new")


async def take_backup(kv: kvclient.Kv, file: Path) -> dict[str, Any]:
    await backup.take(kv, file, 1.0, require_snapshot=False)
    return {line.key: line.value for line in map(jsonl.parse, gzip.decompress(file.read_bytes()).splitlines()) if line}


async def restored(cluster: Any, file: Path) -> Report:
    job = importer.ImportJob(str(file), "default", True, 5.0, "strong", 1, False, None, again=False)
    target, data = (
        Target(parse_seeds([node.address for node in cluster.nodes]).addresses, ()),
        io.BytesIO(file.read_bytes()),
    )
    return await restore.run_restore(await cluster.connect(), target, job, data, archive.check(data, job.file))


def reject(cluster: Any, kind: type[m.Message], key: bytes) -> None:
    def rule(message: Any) -> Any:
        is_meant = type(message) is kind and message.name.endswith(b"\0" + key)
        return cluster.nodes[0].failed(message, "invalid-request") if is_meant else None

    cluster.everywhere(rule)


@pytest.fixture(params=["snapshot", "scan"])
def both_methods(request: pytest.FixtureRequest, cluster: Any) -> None:
    """Run a test also with nodes that can keep a snapshot. Otherwise a backup of a scripted cluster is a scan."""
    if request.param == "snapshot":
        cluster.snapshot_links = {node.index: Call(0) for node in cluster.nodes}


@pytest.mark.sampled(2)
@pytest.mark.usefixtures("both_methods")
@pytest.mark.parametrize("behind", [0, 1, 2])
async def test_a_backup_includes_writes_that_one_replica_missed(
    cluster: Any, kv: kvclient.Kv, file: Path, behind: int
) -> None:
    await kv.put_many({"changed": b"old", "deleted": b"old"}, w=3)
    for other in {0, 1, 2} - {behind}:
        cluster.world.cut(behind, other)
    await kv.delete("deleted", consistency="strong")
    await kv.put("changed", b"new", consistency="quorum")
    await kv.store("young").put("made", b"new", consistency="strong")
    assert await take_backup(kv, file) == {"changed": b"new", "made": b"new"}


@pytest.mark.usefixtures("both_methods")
async def test_a_backup_includes_a_chosen_write_whose_commit_was_lost(
    cluster: Any, kv: kvclient.Kv, file: Path
) -> None:
    catch(cluster.world, m.Records, m.Commits, m.Hints)
    for key in "abcdefghijkl":
        await kv.store(key).put(key, b"v", consistency="strong")
    await cluster.nodes[0].stop()
    assert await take_backup(kv, file) == dict.fromkeys("abcdefghijkl", b"v")


@pytest.mark.usefixtures("both_methods")
async def test_a_backup_includes_a_committed_transaction_with_unresolved_intents(
    cluster: Any, kv: kvclient.Kv, file: Path
) -> None:
    catch(cluster.world, m.ResolveIntent)
    await kv.transact({key: kvclient.Put(b"v") for key in "abcdef"})
    assert await take_backup(kv, file) == dict.fromkeys("abcdef", b"v")


async def test_a_failed_backup_keeps_the_previous_file(cluster: Any, kv: kvclient.Kv, file: Path) -> None:
    file.write_bytes(b"before")
    cluster.everywhere(lambda message: cluster.nodes[0].failed(message, "overloaded"))
    with pytest.raises(kvclient.Overloaded):
        await take_backup(kv, file)
    assert [path.read_bytes() for path in file.parent.iterdir()] == [b"before"]
    with pytest.raises(ConfigError, match="Is a directory"):
        await take_backup(kv, file.parent)


@pytest.mark.slow
async def test_a_truncated_or_modified_backup_is_rejected(kv: kvclient.Kv, file: Path) -> None:
    await kv.put_many({"a": 1, "b": 2}, w=3)
    await take_backup(kv, file)
    whole = file.read_bytes()
    text = gzip.decompress(whole).splitlines(keepends=True)
    assert archive.check(io.BytesIO(gzip.compress(b"".join(text))), "file").keys == 2
    cut = [whole[:end] for end in range(len(whole))]
    header_bytes = 10  # the gzip header, which does not affect the content
    flipped = [whole[:at] + bytes([whole[at] ^ 255]) + whole[at + 1 :] for at in range(header_bytes, len(whole))]
    without_a_line = [gzip.compress(b"".join(text[:at] + text[at + 1 :])) for at in range(len(text))]
    for damaged in (*cut, *flipped, *without_a_line, whole + whole, whole + b"more"):
        with pytest.raises(InvalidRequest, match=r"is not a backup|nothing was written"):
            archive.check(io.BytesIO(damaged), "file")


@pytest.mark.slow
async def test_restoring_a_line_twice_applies_it_once(kv: kvclient.Kv, new: Any, file: Path) -> None:
    await kv.store("counter").add("count", 7, w=3)
    await kv.store("set").add("set", ["a", "b"], w=3)
    for value in (1, 2, 3):
        await kv.store("siblings").put("cart", value, beside=True, w=3)
    await kv.add("lock-tokens", 5)
    await kv.put("expiring", 1, ttl=3600, w=3)
    before = await take_backup(kv, file)
    reject(new, m.Merge, b"cart")  # fails after the first sibling
    assert not (await restored(new, file)).is_complete
    reject(new, m.Get, b"expiring")  # fails during verification
    with pytest.raises(InvalidRequest):
        await restored(new, file)
    new.everywhere(None)
    journal = Path(f"{file}.kvnode-restore")
    journal.write_text(json.dumps(json.loads(journal.read_text()) | {"done": 0}))  # as after a crash
    assert (await restored(new, file)).written == 5
    copy = await new.connect()
    assert (await copy.store("siblings").get("cart", r=3)).siblings == [1, 2, 3]
    counter = (await copy.get("lock-tokens", consistency="strong")).value
    assert counter == pytest.approx(1000 * new.now_ms(), abs=60e6)
    assert await take_backup(copy, file) == before | {"lock-tokens": str(counter)}
    assert not journal.exists()


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("key", "ttl"), [("lasting", None), ("expiring", 3600), ("more", None), ("more", 3600)])
async def test_a_concurrent_write_by_another_client_is_detected_and_not_overwritten(
    kv: kvclient.Kv, new: Any, file: Path, key: str, ttl: int | None
) -> None:
    await kv.put_many({"lasting": 1, "lock-tokens": 1}, w=3)
    await kv.put("expiring", 1, ttl=3600, w=3)
    await take_backup(kv, file)
    reject(new, m.Mutate, b"lasting")
    assert not (await restored(new, file)).is_complete
    new.everywhere(None)
    other_client = await new.connect()
    await other_client.put(key, 2, ttl=ttl, consistency="strong")
    with pytest.raises(InvalidRequest, match="differs from the backup: store 'default'"):
        await restored(new, file)
    assert (await other_client.get(key, consistency="strong")).value == 2


async def test_a_restore_does_not_resume_with_a_different_backup(kv: kvclient.Kv, new: Any, file: Path) -> None:
    await kv.put_many({"k": 1, "lock-tokens": 1}, w=3)
    await take_backup(kv, file)
    reject(new, m.Mutate, b"k")
    await restored(new, file)
    await kv.put("k", 2, w=3)
    await take_backup(kv, file)
    with pytest.raises(InvalidRequest, match="not empty"):
        await restored(new, file)


async def test_a_store_type_mismatch_is_rejected_before_any_write(kv: kvclient.Kv, new: Any, file: Path) -> None:
    await kv.store("counter").add("count", 7, w=3)
    await take_backup(kv, file)
    file.write_bytes(gzip.compress(gzip.decompress(file.read_bytes()).replace(b'"type":"counter"', b'"type":"value"')))
    with pytest.raises(InvalidRequest, match="'value' in the backup and 'counter' in this cluster"):
        await restored(new, file)
    assert not new.requests(m.Mutate)


async def test_the_counters_that_a_restore_creates_are_not_reported_as_keys(
    kv: kvclient.Kv, new: Any, file: Path
) -> None:
    await kv.put("k", 1, w=3)
    before = await backup.take(kv, file, 1.0, require_snapshot=False)
    await restored(new, file)
    after = await backup.take(await new.connect(), file, 1.0, require_snapshot=False)
    assert after.describe_keys() == before.describe_keys() == "1 key ('default' 1)"
    assert after.stores["default"].keys == 2  # a restore of any release expects the number of lines here
