"""A backup replaces only a backup of the same cluster, and keeps any other under a new name."""

from __future__ import annotations

import gzip
import os
from datetime import UTC, datetime
from pathlib import Path
from random import Random

import pytest
from click.testing import CliRunner
from simulation.small import CONFIG, run, start_world
from support.continuous_files import add_point, page

import kvclient
from kvnode.tools.bulk.backup import archive, backup
from kvnode.tools.bulk.backup.former_backup import FormerBackup
from kvnode.tools.bulk.continuous import layout, writer
from kvnode.tools.cli import bulk

WRITTEN = datetime(2030, 12, 31, 3, 17, tzinfo=UTC)
KEPT = "nightly.kept-20301231T031700Z.jsonl.gz"


@pytest.fixture
def file(tmp_path: Path) -> Path:
    (tmp_path / "backups").mkdir()
    return tmp_path / "backups" / "nightly.jsonl.gz"


def back_up(file: Path, node_ids: list[int]) -> str:
    """Write the backup of a cluster with these ids through `backup --from`, and return the warnings."""
    with writer.opened(file.parent.parent / f"{node_ids}.db") as continuous:
        add_point(continuous, {"ids": node_ids})
        continuous.remember(layout.NODE_IDS, node_ids)
    result = CliRunner().invoke(bulk.backup, [str(file), "--from", str(continuous.path)], catch_exceptions=False)
    assert result.exit_code == 0, result.output
    os.utime(file, (WRITTEN.timestamp(),) * 2)
    return result.stderr


def others(file: Path) -> dict[str, bytes]:
    return {each.name: each.read_bytes() for each in file.parent.iterdir() if each != file}


def ids_in(file: Path) -> list[int]:
    with archive.verified(str(file), rereads=False) as (_, summary):
        return summary.node_ids


@pytest.mark.parametrize(("former", "said"), [([1, 2], "another cluster"), ([], "not known to be of the same")])
def test_the_backup_of_another_or_an_unknown_cluster_is_kept(file: Path, former: list[int], said: str) -> None:
    back_up(file, former)
    good = file.read_bytes()
    warning = back_up(file, [3, 4])
    assert (others(file), ids_in(file)) == ({KEPT: good}, [3, 4])
    assert said in warning
    assert KEPT in warning


@pytest.mark.parametrize("is_unpacked", [False, True])
def test_a_backup_of_the_same_cluster_is_replaced_even_after_a_join(file: Path, is_unpacked: bool) -> None:
    back_up(file, [1, 2])
    if is_unpacked:
        file.write_bytes(gzip.decompress(file.read_bytes()))
    assert (back_up(file, [1, 2, 3]), others(file), ids_in(file)) == ("", {}, [1, 2, 3])


def test_a_kept_backup_is_not_replaced_by_the_next_one(file: Path) -> None:
    for node_id in (1, 2, 3):
        back_up(file, [node_id])
    assert sorted(ids_in(each) for each in file.parent.iterdir()) == [[1], [2], [3]]


def test_a_truncated_backup_is_kept(file: Path) -> None:
    back_up(file, [1])
    file.write_bytes(damaged := file.read_bytes()[:-20])
    back_up(file, [1, 2])
    assert list(others(file).values()) == [damaged]


def test_an_empty_file_as_from_mktemp_is_replaced(file: Path) -> None:
    file.touch()
    assert (back_up(file, [1]), others(file)) == ("", {})


def test_a_link_leads_to_the_new_backup(file: Path) -> None:
    back_up(file, [1])
    link = file.with_name("latest")
    link.symlink_to(file)
    back_up(link, [2])
    assert (link.is_symlink(), ids_in(link), ids_in(file.with_name(KEPT))) == (True, [2], [1])


def test_a_backup_records_the_ids_of_the_nodes(file: Path) -> None:
    world = start_world(CONFIG)

    async def main() -> None:
        await world.serving()
        async with kvclient.connect(world.addresses) as kv:
            await backup.take(kv, file, 1.0)

    run(world, main())
    assert len(ids_in(file)) == len(world.hosts)


async def test_a_large_backup_is_recognized_by_its_last_line(file: Path) -> None:
    with file.open("wb") as output:
        large = archive.Writer(output)
        items = page({"noise": Random(0).randbytes(2 << 20).hex()})["default"]
        large.add(items, archive.Tally("value").add("default", items))
        summary = large.end(WRITTEN, WRITTEN, {}, node_ids=[1])
        output.flush()
        (await FormerBackup.read(file)).keep_unless_superseded(output, summary)
    assert (file.exists(), others(file)) == (True, {})
