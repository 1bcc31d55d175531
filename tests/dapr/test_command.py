"""Startup errors of the `kvnode gateway` command: the one-line message and the exit code."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest
from support.real_clusters import kvnode

from kvnode import config as configuration

pytestmark = pytest.mark.slow

USAGE, FAILED = 2, 1
COMPONENT = "kind: Component\nmetadata: {name: orders}\nspec: {type: state.redis}\n"


def refused(directory: Path, *options: str) -> tuple[int, str]:
    """Run a gateway that fails to start. Return its exit code and its error message, which is the last
    line of its log.
    """
    config = [] if "--config" in options else ["--config", str(directory / "cluster.toml")]
    done = kvnode("gateway", *config, *options)
    assert not done.stdout
    *before, message = done.stderr.splitlines()
    assert message.startswith("kvnode: ") or " CRITICAL gateway " in message
    assert all(" INFO " in line for line in before), done.stderr
    return done.returncode, message


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    """A directory with a cluster file and component files."""
    (tmp_path / "cluster.toml").write_text(configuration.local(1, tmp_path).to_toml())
    (tmp_path / "components").mkdir()
    (tmp_path / "components" / "orders.yaml").write_text(COMPONENT)
    return tmp_path


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        (["--app-id", "a||b"], 'the key prefix "a||b" must not contain "||"'),
        (["--app-id", "a" * 65], "the option app_id = "),
        (["--host", ""], 'the option host = "" (a string) is out of bounds'),
        (
            ["--host", "0.0.0.0"],
            "is reachable from other machines, which could read and change all data without a token",
        ),
        (["--resources-path", "HERE/components"], 'component "orders": spec.type is "state.redis"'),
        (["--resources-path", "HERE/nowhere"], "/nowhere cannot be read: No such file"),
        (["--config", "HERE/other.toml"], "other.toml: no such file"),
        (["--http-port", "65536"], "Invalid value for '--http-port'"),
    ],
)
def test_an_invalid_option_is_a_usage_error(directory: Path, options: list[str], expected: str) -> None:
    code, message = refused(directory, *(option.replace("HERE", str(directory)) for option in options))
    assert code == USAGE
    assert expected in message


@pytest.mark.parametrize(("option", "other"), [("--http-port", "--grpc-port"), ("--grpc-port", "--http-port")])
def test_a_port_in_use_exits_with_the_failure_code(directory: Path, option: str, other: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        code, message = refused(directory, other, "0", option, str(port))
    assert code == FAILED
    assert f"cannot listen on 127.0.0.1:{port}: address already in use; " in message
