"""Import, export, backup and restore against real nodes: no data is lost, and every invalid line is reported."""

from __future__ import annotations

import asyncio
import json
import re
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import kvclient

pytestmark = pytest.mark.slow


def write_lines(path: Path, count: int, prefix: str = "k", pad: int = 0) -> Path:
    lines = (json.dumps({"key": f"{prefix}{i:06}", "value": {"n": i, "pad": "x" * pad}}) for i in range(count))
    path.write_text("".join(line + "\n" for line in lines))
    return path


def parse_report(done: Any) -> dict[str, Any]:
    stats: dict[str, Any] = json.loads(done.stdout)
    return stats


def test_an_export_reproduces_the_imported_lines(shared_cluster: Any, tmp_path: Path) -> None:
    file = write_lines(tmp_path / "in.jsonl", 3000, "copy/")
    with file.open("a") as more:
        more.write('{"key": "copy/é\\n", "value": null}\n{"key": "copy/~bytes", "base64": "AAECAw=="}\n\n')
    done = shared_cluster.kvnode("import", str(file), "--json")
    stats = parse_report(done)
    assert (done.returncode, stats["written"], stats["complete"]) == (0, 3002, True)
    out = tmp_path / "out.jsonl"
    assert shared_cluster.kvnode("export", "copy/", "--output", str(out)).returncode == 0
    expected = sorted(
        (json.loads(line) for line in file.read_text().splitlines() if line), key=lambda line: line["key"]
    )
    assert [json.loads(line) for line in out.read_text().splitlines()] == expected
    piped = shared_cluster.kvnode("export", "copy/")
    assert piped.stdout == out.read_text()
    assert "not a snapshot" in piped.stderr


async def fill(kv: kvclient.Kv) -> None:
    """Write every kind of value, in several stores."""
    forever, expiring = kv.store("forever"), kv.store("perishable/é \x01", ttl=3600)
    texts = ("0.10000000000000000555", "9" * 5000, '{"a":\n1.0}', '"\\ud83d\x7f\u2028"', " null ", "-0.0")
    for number, text in enumerate(texts):
        await forever.put(f"json{number}\n\t\u202e", kvclient.RawJson(text), consistency="strong")
    for number, value in enumerate((b"", bytes(range(256)), 2**70, None, "é")):
        await expiring.put(f"{number}", value, consistency="strong")
    await expiring.put("never", 1, ttl="never", consistency="strong")
    carts = kv.store("siblings")
    for value in (kvclient.RawJson('{"tea": 1.0}'), b"\xff", ["a {", "latest"]):
        await carts.put("cart", value, beside=True, ttl="never")
    await kv.put("deleted", 1, consistency="strong")
    await kv.delete("deleted", consistency="strong")


async def everything(
    kv: kvclient.Kv, complete: bool = False
) -> dict[tuple[str, str], tuple[list[tuple[bytes, bool]], Any]]:
    """Return the stored content and expiry time of every key in every store."""
    return {
        (store, item.key): ([(each.raw, each.is_json) for each in item.apart()], item.expires_at)
        for store in await kv.stores(complete=complete)
        async for item in kv.store(store).scan(complete=complete, internal=True)
    }


async def test_export_and_import_preserve_every_stores_bytes_types_and_expiry(
    new_cluster: Callable[..., Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This holds even with a non-UTF-8 locale, and for a destination cluster that has a default TTL."""
    monkeypatch.setenv("LC_ALL", "C")
    monkeypatch.setenv("PYTHONIOENCODING", "latin-1")
    file = tmp_path / "all.jsonl"
    with new_cluster("one", nodes=1) as one, new_cluster("two", nodes=1, store={"ttl_s": 100}) as two:
        async with kvclient.connect(one.addresses) as kv, kvclient.connect(two.addresses) as copy:
            await fill(kv)
            exported = await asyncio.to_thread(one.kvnode, "export", "--all")
            assert exported.returncode == 0, exported.stderr
            gone = '{"store": "forever", "key": "gone", "value": 1, "expires_at": "2001-01-01T00:00:00Z"}\n'
            file.write_bytes((exported.stdout + gone).encode("utf-8", "surrogateescape"))
            done = await asyncio.to_thread(two.kvnode, "import", str(file), "--json")
            stats = parse_report(done)
            assert (done.returncode, stats["expired"]) == (0, 1), done.stderr
            assert list(stats["stores"].values()) == [6, 6, 1]
            expected = await everything(kv)
            assert (len(expected), len(expected["siblings", "cart"][0])) == (13, 3)
            assert await everything(copy) == expected
        refused = await asyncio.to_thread(two.kvnode, "import", str(file), "--store", "other", "--again")
        assert "the line is for store 'forever', not 'other'; omit --store" in refused.stderr


def test_a_mistyped_store_name_gets_a_warning_and_a_suggestion(shared_cluster: Any) -> None:
    put = shared_cluster.kvnode("put", "k", "1", "--store", "orders")
    assert put.stderr == "kvnode: creating new store 'orders'\n"
    assert shared_cluster.kvnode("put", "k", "2", "--store", "orders").stderr == ""
    rows = json.loads(shared_cluster.kvnode("stores", "--json").stdout)
    assert {row["store"]: row["has_keys"] for row in rows}["orders"]
    for command in (["get", "k"], ["scan"], ["export"], ["explain", "k"], ["delete", "k"], ["repair"]):
        message = shared_cluster.kvnode(*command, "--store", "order").stderr
        assert "store 'order' does not exist; did you mean 'orders'?" in message
    assert shared_cluster.kvnode("export", "--store", "order").returncode == 0


def test_a_file_may_be_imported_again(shared_cluster: Any, tmp_path: Path) -> None:
    """A repeated import must write every line, because the user may have lost data since the first one."""
    file = write_lines(tmp_path / "in.jsonl", 20, "twice/")
    shared_cluster.kvnode("import", str(file))
    shared_cluster.kvnode("delete", "twice/000003", "--consistency", "strong")
    stats = parse_report(shared_cluster.kvnode("import", str(file), "--json"))
    assert (stats["written"], stats["before"], stats["complete"]) == (20, 0, True)
    assert json.loads(shared_cluster.kvnode("get", "twice/000003").stdout)["n"] == 3


def test_a_killed_import_resumes_from_its_checkpoint(cluster: Any, tmp_path: Path) -> None:
    file = write_lines(tmp_path / "in.jsonl", 10_000, pad=200)
    journal = Path(f"{file}.kvnode-import")
    importer = cluster.start("import", str(file))
    while not journal.exists() or json.loads(journal.read_text())["done"] == 0:
        assert importer.poll() is None
        time.sleep(0.01)
    importer.send_signal(signal.SIGKILL)
    importer.communicate()
    done = json.loads(journal.read_text())["done"]
    stats = parse_report(cluster.kvnode("import", str(file), "--json"))
    assert (stats["before"], stats["written"], stats["complete"]) == (done, 10_000 - done, True)
    assert not journal.exists()
    assert json.loads(cluster.kvnode("get", f"k{done:06}").stdout)["n"] == done


def test_an_interrupted_import_prints_how_to_resume(cluster: Any, tmp_path: Path) -> None:
    file = write_lines(tmp_path / "in.jsonl", 10_000, pad=200)
    importer = cluster.start("import", str(file))
    while not Path(f"{file}.kvnode-import").exists():
        time.sleep(0.01)
    importer.send_signal(signal.SIGINT)
    _, message = importer.communicate(timeout=60)
    assert importer.returncode == 130
    assert "Traceback" not in message
    assert "again" in message


async def test_an_import_survives_the_death_of_a_node(cluster: Any, tmp_path: Path) -> None:
    file = write_lines(tmp_path / "in.jsonl", 5000)
    importer = cluster.start("import", str(file), "--json")
    while not Path(f"{file}.kvnode-import").exists():
        time.sleep(0.01)
    cluster.control("kill", "n2")
    out, message = importer.communicate(timeout=120)
    assert importer.returncode == 0, message
    assert json.loads(out)["written"] == 5000
    cluster.control("restart", "n2")
    async with kvclient.connect(cluster.addresses, timeout=60) as kv:
        items = await kv.get_many([f"k{i:06}" for i in range(5000)], consistency="strong")
    assert [item.value["n"] if isinstance(item, kvclient.Item) else item for item in items.values()] == [*range(5000)]


def test_an_import_without_a_majority_reports_counts_and_can_resume(cluster: Any, tmp_path: Path) -> None:
    file = write_lines(tmp_path / "in.jsonl", 300)
    cluster.control("kill", "n2")
    cluster.control("kill", "n3")
    for _ in range(2):  # definitely rejected writes were never sent, so the next run may use new operation ids
        done = cluster.kvnode("import", str(file), "--timeout", "600", "--concurrency", "4", "--json")
        stats = parse_report(done)
        assert (done.returncode, stats["refused"], stats["unknown"]) == (4, 4, 0)
        assert (stats["written"], stats["complete"]) == (0, False)
        assert stats["seconds"] < 60
        assert "resuming" not in done.stderr
        assert "operation id" not in done.stderr
    assert cluster.kvnode("import", str(file)).stdout.endswith("run the same command again to resume\n")
    cluster.control("restart", "n2")
    stats = parse_report(cluster.kvnode("import", str(file), "--json"))
    assert (stats["written"], stats["complete"]) == (300, True)


def test_the_last_line_of_a_key_wins(shared_cluster: Any, tmp_path: Path) -> None:
    file = tmp_path / "in.jsonl"
    stores = "", '"store": "default", '  # a line may omit the name of the default store
    file.write_text("".join(f'{{{stores[n % 2]}"key": "same", "value": {n}}}\n' for n in range(500)))
    assert shared_cluster.kvnode("import", str(file)).returncode == 0
    assert shared_cluster.kvnode("get", "same", "--consistency", "strong").stdout == "499\n"


BAD = """{"key": "good/1", "value": 1}
{"key": "bad"
{"key": "", "value": 1}
{"key": "bad", "value": NaN}
{"key": "bad"}
{"key": 5, "value": 1}
["bad"]
{"key": "bad", "base64": "!"}
{"key": "bad", "value": 1, "ttl": 5}
{"key": "good/2", "value": 2}
"""


def test_keep_going_reports_and_skips_every_invalid_line(shared_cluster: Any, tmp_path: Path) -> None:
    file = tmp_path / "in.jsonl"
    file.write_text(BAD)
    done = shared_cluster.kvnode("import", str(file), "--keep-going", "--json")
    stats = parse_report(done)
    assert (done.returncode, stats["written"], stats["bad"], stats["complete"]) == (2, 2, 8, True)
    named = [int(number) for number in re.findall(r"line (\d+): ", done.stderr)]
    assert sorted(named) == [2, 3, 4, 5, 6, 7, 8, 9]
    again = shared_cluster.kvnode("import", str(file), "--keep-going", "--json")
    assert (again.returncode, parse_report(again)["bad"]) == (2, 8)


def test_an_invalid_line_stops_an_import_by_default(shared_cluster: Any, tmp_path: Path) -> None:
    file = tmp_path / "in.jsonl"
    file.write_text(BAD)
    done = shared_cluster.kvnode("import", str(file), "--concurrency", "1", "--json")
    stats = parse_report(done)
    assert (done.returncode, stats["written"], stats["bad"], stats["complete"]) == (2, 1, 1, False)
    assert "line 2: " in done.stderr
    message = shared_cluster.kvnode("import", str(file), "--concurrency", "1", "--again").stdout
    assert message.startswith("1 line written to store 'default' in ")
    assert message.endswith("; 1 is invalid; incomplete: fix line 2, or use --keep-going\n")


@pytest.mark.parametrize("consistency", ["strong", "eventual"])
def test_import_reads_from_stdin(shared_cluster: Any, consistency: str) -> None:
    lines = b'{"key": "stdin/1", "value": 1}\n{"key": "stdin/2", "value": 2}'
    done = shared_cluster.kvnode("import", "-", "--json", "--consistency", consistency, stdin=lines)
    assert (done.returncode, parse_report(done)["written"]) == (0, 2)
    assert shared_cluster.kvnode("get", "stdin/2", "--consistency", "strong").stdout == "2\n"


def test_an_import_from_redirected_stdin_leaves_no_checkpoint(shared_cluster: Any, tmp_path: Path) -> None:
    file = tmp_path / "in.jsonl"
    file.write_text('{"key": "stdin/3", "value": 3}\nbad\n')
    with file.open("rb") as stdin:
        done = subprocess.run(
            [sys.executable, "-m", "kvnode", "import", "-", "--data-dir", str(shared_cluster.directory)],
            stdin=stdin,
            capture_output=True,
            cwd=tmp_path,
            text=True,
            check=False,
        )
    assert (done.returncode, [path.name for path in tmp_path.iterdir()]) == (2, [file.name])
    assert "fix line 2, or use --keep-going" in done.stdout
    refused = shared_cluster.kvnode("import", "-", "--progress", str(tmp_path / "p"))
    assert refused.returncode == 2
    assert "--progress" in refused.stderr


def test_a_missing_file_is_rejected(shared_cluster: Any, tmp_path: Path) -> None:
    missing = shared_cluster.kvnode("import", str(tmp_path / "missing"))
    assert missing.returncode == 2
    assert "No such file" in missing.stderr


async def test_a_backup_is_restored_after_every_disk_is_deleted(
    new_cluster: Callable[..., Any], tmp_path: Path
) -> None:
    """R90. One node is dead and one is stale during the backup. The restore, into a smaller cluster, is killed once."""
    file, cut = tmp_path / "backup.gz", tmp_path / "cut.gz"
    with new_cluster("cluster") as old:
        old.control("kill", "n3")
        async with kvclient.connect(old.addresses, consistency="quorum", timeout=30) as kv:
            await fill(kv)
            await kv.store("counters").put_many({f"k{number}": number for number in range(1, 2000)})
            await kv.store("sets").add("set", ["a", "b"])
            await kv.add("lock-tokens", 7)
            await kv.store("siblings").get("cart", consistency="strong")
            expected = await everything(kv, complete=True)
        old.control("kill", "n1")
        assert old.kvnode("backup", str(file), "--timeout", "1").returncode == 4
        old.control("restart", "n3")
        done = old.kvnode("backup", str(file), "--json", "--pace", "90", "--timeout", "30")
        assert (done.returncode, done.stderr, parse_report(done)["keys"]) == (0, "", len(expected))
    shutil.rmtree(old.directory)
    cut.write_bytes(file.read_bytes()[:-1])
    with new_cluster("cluster", nodes=1, store={"ttl_s": 100}) as new:
        assert "the file is truncated" in new.kvnode("restore", str(cut)).stderr
        restorer, journal = new.start("restore", str(file), "--concurrency", "2"), Path(f"{file}.kvnode-restore")
        while not journal.exists() or json.loads(journal.read_text())["done"] == 0:
            assert restorer.poll() is None
            time.sleep(0.01)
        restorer.kill()
        restorer.communicate()
        done = new.kvnode("restore", str(file), "--json")
        assert done.returncode == 0, done.stderr
        assert "resuming the interrupted restore" in done.stderr
        assert parse_report(done)["before"] + parse_report(done)["written"] == len(expected)
        async with kvclient.connect(new.addresses) as kv:
            for store in ("default", "statestore", "forever", "perishable/é \x01"):
                counter = (await kv.store(store).get("lock-tokens", consistency="strong")).value
                assert counter / 1e6 == pytest.approx(time.time(), abs=600)
                expected[store, "lock-tokens"] = [(b"%d" % counter, True)], None
            assert await everything(kv) == expected
        again = new.kvnode("restore", str(file))
        assert again.returncode == 2
        assert "not empty" in again.stderr
