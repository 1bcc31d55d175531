"""A configuration that release 0.1 saved in the data directory does not stop a cluster whose own file is valid."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvclient.errors import ConfigError
from kvnode import config as configuration
from kvnode.local import plan, statefile
from kvnode.local.statefile import LocalError
from kvnode.server.storage.data_dir import DataDirectory
from kvnode.tools.admin import target

DATA = Path("data")


@pytest.fixture(autouse=True)
def _here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("cluster.toml").write_text(configuration.local(3, DATA, port=9001).to_toml())
    DATA.mkdir()
    (DATA / statefile.LOCK_FILE).touch()


def leave_copy(host: str = "0.0.0.0", name: str = "local", more: str = "") -> None:
    nodes = "".join(f'[[nodes]]\nid = "n{n}"\nhost = "{host}"\nport = {9000 + n}\n' for n in (1, 2, 3))
    (DATA / statefile.CONFIG_FILE).write_text(f'[cluster]\nname = "{name}"\npartitions = 64\n{nodes}{more}')


@pytest.mark.parametrize("data_dir", [None, DATA])
@pytest.mark.parametrize(
    ("host", "more"),
    [
        ("0.0.0.0", ""),
        ("db1.example", ""),
        ("127.0.0.1", "[stores.default]\ngc_grace = 60\n[limits]\nlink_silence_s = 99"),
    ],
)
def test_the_users_corrected_file_starts_the_cluster(host: str, more: str, data_dir: Path | None) -> None:
    leave_copy(host, more=more)
    assert [node.address for node in plan.make(None, data_dir).nodes] == [f"127.0.0.1:{9000 + n}" for n in (1, 2, 3)]


def test_the_copy_still_says_where_the_data_is() -> None:
    leave_copy(more="[stores.default]\nreplicas = 2\nq1 = 2\nq2 = 2\n")
    node = DataDirectory.open(DATA / "n1", cluster="local", node="n1", random_bits=lambda _: 1, volatile=False)
    node.mark_bound()
    node.close()
    config = plan.make()
    assert (config.partitions, config.stores["default"].replicas) == (64, 2)


def test_the_copy_still_identifies_its_cluster() -> None:
    leave_copy("db1.example", "other")
    assert target.find(data_dir=DATA).address_texts[0] == "db1.example:9001"
    with pytest.raises(LocalError, match='belongs to the cluster "other"'):
        plan.make()


def test_an_unauthenticated_public_cluster_is_not_started_from_the_copy() -> None:
    """S4."""
    leave_copy("db1.example")
    Path("cluster.toml").unlink()
    with pytest.raises(ConfigError, match="does not authenticate clients"):
        plan.make(None, DATA)


@pytest.mark.parametrize("text", ["[cluster", "nodes = 1", '[cluster]\nname = "local"\n[security]\n'])
def test_a_damaged_copy_is_reported(text: str) -> None:
    (DATA / statefile.CONFIG_FILE).write_text(text)
    with pytest.raises(LocalError, match="cannot read the configuration saved by an earlier"):
        plan.make()
