"""The output and files of `kvnode token` and `kvnode certs`."""

from __future__ import annotations

import os
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from kvclient.errors import ConfigError
from kvclient.net.addressing.credentials import VARIABLES
from kvnode import config as configuration
from kvnode.local.statefile import LocalError
from kvnode.server.security.authentication import hash_token
from kvnode.tools.admin import target
from kvnode.tools.cli import faults
from kvnode.tools.cli.security import certs, reload, token
from kvnode.util import files

FILE = """[cluster]
name = "c"
[[nodes]]
id = "n1"
host = "10.0.0.1"
port = 7401
[stores.default]
replicas = 1
[security]
clients = "users"
[users.admin]
may = [{ do = "admin" }]
"""


@pytest.fixture(autouse=True)
def private() -> Iterator[None]:
    before = os.umask(files.UMASK)
    yield
    os.umask(before)


def run(command: Any, *arguments: str) -> Any:
    return CliRunner().invoke(command, arguments, catch_exceptions=False, standalone_mode=False)


def test_a_token_is_printed_once_with_its_digest_for_the_cluster_file(tmp_path: Path) -> None:
    """S5"""
    first, second = run(token, "shop"), run(token, "shop")
    assert first.stdout != second.stdout
    digest = hash_token(first.stdout.strip())
    assert tomllib.loads(first.stderr) == {"users": {"shop": {"token_sha256": [digest]}}}
    assert first.stderr.endswith(f"token_id {digest[:8]}\n")
    out = tmp_path / "shop.token"
    result = run(token, "shop", "--out", str(out))
    assert (result.stdout, out.stat().st_mode & 0o777) == ("", 0o600)
    assert hash_token(out.read_text().strip()) in result.stderr
    with pytest.raises(ConfigError, match="already exists"):
        run(token, "shop", "--out", str(out))


def test_certs_lists_files_by_host_and_commands_use_the_admin_certificate(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """S3, S4"""
    for name in VARIABLES:
        monkeypatch.setenv(name, "")  # makes monkeypatch restore the variable afterwards
        monkeypatch.delenv(name)
    file = tmp_path / "cluster.toml"
    file.write_text(FILE)
    result = run(certs, "--config", str(file), "--user", "shop")
    assert "n1     10.0.0.1          n1.pem, n1.key" in result.stdout
    assert "do not copy ca.key" in result.stdout
    assert "the cluster file has no [users.shop] table" in result.stderr
    assert "all certificates are still valid" in run(certs, "--config", str(file)).stdout
    target.find(config=file)
    admin = [str(path) for path in configuration.load(file).pair("admin")]
    assert [os.environ[name] for name in VARIABLES[1:3]] == admin


@pytest.mark.parametrize("name", ["../shop", "", "x" * 65])
def test_an_invalid_user_name_is_rejected(tmp_path: Path, name: str) -> None:
    (file := tmp_path / "cluster.toml").write_text(FILE)
    for arguments in ((token, name), (certs, "--config", str(file), "--user", name)):
        with pytest.raises(ConfigError, match="is not a valid name"):
            run(*arguments)


def test_the_token_lines_are_valid_toml_for_a_name_with_a_dot(tmp_path: Path) -> None:
    (file := tmp_path / "cluster.toml").write_text(FILE + run(token, "shop.eu").stderr)
    assert "shop.eu" in configuration.load(file).users


@pytest.fixture
def two_hosts(tmp_path: Path) -> list[str]:
    """The options that select a cluster on two hosts."""
    file = tmp_path / "cluster.toml"
    file.write_text(FILE + '[[nodes]]\nid = "n2"\nhost = "10.0.0.2"\nport = 7401\n')
    return ["--config", str(file)]


@pytest.mark.parametrize(("name", "remedy"), [("reload", "systemctl reload"), ("restart", "init system")])
def test_a_command_for_local_clusters_does_not_advise_up_for_several_hosts(
    two_hosts: list[str], name: str, remedy: str
) -> None:
    command = next(each for each in (reload, *faults.COMMANDS) if each.name == name)
    with pytest.raises(LocalError, match=f"describes nodes on several hosts.*{remedy}"):
        CliRunner().invoke(command, ["n1", *two_hosts], catch_exceptions=False)


def test_a_new_ca_for_several_hosts_does_not_advise_the_local_reload(two_hosts: list[str]) -> None:
    done = CliRunner().invoke(certs, ["--new-ca", *two_hosts], catch_exceptions=False)
    assert "then reload each node (SIGHUP)" in done.stdout
