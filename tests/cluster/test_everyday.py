"""`LocalCluster`, and the everyday commands against it, found through KVNODE_URL."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

import kvclient
import kvclient.sync
import kvnode
from kvnode.local.statefile import LocalError
from kvnode.tools.admin import output, target
from kvnode.tools.cli.app import cli


@pytest.fixture(scope="module")
def url() -> Iterator[str]:
    cluster = kvnode.LocalCluster()
    with cluster as started:
        yield started
    assert not cluster.directory.exists()


def run(line: str, typed: str | None = None) -> Result:
    return CliRunner().invoke(cli, line.split(), input=typed)


@pytest.mark.slow
def test_the_commands_use_the_cluster_and_store_of_the_url(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KVNODE_URL", f"{url}/shop?consistency=strong")
    for line, code, printed in (
        ("incr a1 --ttl 60", 0, "1"),
        ("incr a1 -3", 0, "-2"),
        ("exists a1", 0, "true"),
        ("exists a1 --store default", 1, "false"),
        ("touch a1 never", 0, ""),
        ("touch missing 5", 1, ""),
        ("touch a1 soon", 2, ""),
        ("incr a2 5", 0, "5"),
        ("incr b", 0, "1"),
        ("count a", 0, "2"),
        ("pop a2", 0, "5"),
        ("pop a2", 1, ""),
        ("delete", 2, ""),
        ("delete --prefix=", 2, ""),
        ("delete --prefix a --etag x", 2, ""),
        ("delete --prefix a", 2, ""),
        ("delete --prefix a --yes", 0, "1"),
        ("count", 0, "1"),
    ):
        result = run(line)
        assert (result.exit_code, result.stdout.strip()) == (code, printed), (line, result.output, result.exception)
    assert isinstance(run("incr b --max 1").exception, kvclient.OperationRefused)
    assert isinstance(run("incr c --no-create").exception, kvclient.OperationRefused)
    assert [run(line).exit_code for line in ("touch b 60", "put b 2 --ttl keep")] == [0, 0]
    with kvclient.sync.connect() as kv:
        item: Any = kv.get("b")
        assert item.value == 2
        assert item.expires_at is not None
    assert json.loads(run("delete --everything --yes --json").stdout) == {"prefix": "", "deleted": 1}


@pytest.mark.slow
@pytest.mark.patches
@pytest.mark.parametrize(("command", "printed"), [("scan", "only"), ("count", "1")])
def test_listing_a_strong_store_without_a_quorum_fails(
    url: str, monkeypatch: pytest.MonkeyPatch, command: str, printed: str
) -> None:
    with kvclient.sync.connect(url) as kv:
        kv.store("listed").put("only", 1)
    monkeypatch.setattr("kvclient.ops.listings.scan_reader.read_quorum", lambda *_: 4)
    monkeypatch.setattr("kvclient.net.routing.routing_table.Table.remaining", lambda *_: 4)
    monkeypatch.setenv("KVNODE_URL", f"{url}{'&' if '?' in url else '?'}consistency=strong")
    line = f"{command} --store listed --timeout 2"
    eventual = run(f"{line} --no-complete")
    assert (eventual.stdout.strip(), eventual.stderr) == (printed, "")
    assert isinstance(run(line).exception, kvclient.QuorumUnreachable)


@pytest.mark.slow
def test_deleting_a_prefix_asks_if_only_the_input_is_a_terminal(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(output, "is_terminal", lambda stream: stream is sys.stdin)
    with kvclient.sync.connect(url) as kv:
        kv.put_many({"a1": 1, "a2": 2, "b": 3})
        declined = run(f"delete --prefix a --address {url}", "n\n")
        assert 'Delete 2 keys with the prefix "a"' in declined.stderr
        assert "of cluster 'local' at 127.0.0.1:" in declined.stderr
        assert (declined.exit_code, kv.count()) == (1, 3)
        assert '"a\\u202e\\u009b"' in run(f"delete --prefix a\u202e\x9b --address {url}", "n\n").stderr
        assert (run(f"delete --prefix a --address {url}", "y\n").exit_code, kv.count()) == (0, 1)
        assert (run(f"delete --everything --yes --address {url}").exit_code, kv.count()) == (0, 0)


@pytest.mark.slow
def test_only_match_deletes_by_a_pattern(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KVNODE_URL", f"{url}/patterns?consistency=strong")
    with kvclient.sync.connect() as kv:
        kv.put_many(dict.fromkeys(("u/1", "u/2", "u/33", "v/1", "v/2"), 1))
        for literal in ("u/*", "--prefix u/*"):
            assert "kvnode delete --match" in run(f"delete {literal} --yes").stderr
        for refused in ("*1", "u/1 u/2", "u/* --etag x", "u/* --prefix=", "* --prefix u --everything"):
            assert run(f"delete --yes --match {refused}").exit_code == 2, refused
        assert run("delete --prefix u/ --yes --match=").exit_code == 2
        assert "the whole key" in run("delete --prefix u/ --match 1* --yes").stderr
        assert kv.count() == 5
        assert run("delete --everything --match *1 --yes").stdout == "2\n"
        monkeypatch.setattr(output, "is_terminal", lambda stream: stream is not sys.stdout)
        assert 'Delete 1 key matching "u/?"' in run("delete --match u/?", "y\n").stderr
        assert [item.key for item in kv.scan()] == ["u/33", "v/2"]


@pytest.mark.slow
def test_a_given_directory_keeps_the_data_and_the_url(tmp_path: Path) -> None:
    with kvnode.LocalCluster(directory=tmp_path) as first, kvclient.sync.connect(first) as kv:
        kv.put("k", 1)
        with pytest.raises(LocalError, match="running"):
            kvnode.LocalCluster(directory=tmp_path).start()
    with pytest.raises(LocalError, match="pass nodes=1"):
        kvnode.LocalCluster(3, tmp_path).start()
    with kvnode.LocalCluster(directory=tmp_path) as second, kvclient.sync.connect(second) as kv:
        assert (second, kv.exists("k")) == (first, True)


def test_a_users_cluster_file_is_not_overwritten(tmp_path: Path) -> None:
    (tmp_path / "cluster.toml").write_text("# mine")
    with pytest.raises(LocalError, match="would be overwritten"):
        kvnode.LocalCluster(directory=tmp_path).start()


def test_options_take_precedence_over_the_url_whose_token_stays_hidden(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "environ", {"KVNODE_URL": "kvnode://:s3cr3t@db?ca=ca.pem", "KVNODE_CERT": "other.pem"})
    assert target.find(("other:1",)).address_texts == ("other:1",)
    found = target.find()
    assert found.address_texts == ("db:7401",)
    assert "s3cr3t" not in repr(found)
    assert (os.environ["KVNODE_TOKEN"], os.environ.get("KVNODE_CERT")) == ("s3cr3t", None)
    os.environ["KVNODE_URL"] = "kvnode://s3cr3t@db"
    with pytest.raises(kvclient.InvalidRequest, match=r"^KVNODE_URL: invalid connection URL") as refused:
        target.find()
    assert "s3cr3t" not in str(refused.value)
