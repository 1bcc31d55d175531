"""Output arrives where the user points it, and links, pipes and descriptors are never replaced."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from click.testing import CliRunner

from kvclient.errors import ConfigError
from kvnode.tools.cli.app import cli
from kvnode.util import destination, files


def write(path: Path) -> None:
    with destination.writing(path, "test") as file:
        file.write(b"new")


@pytest.mark.parametrize("exists", [False, True])
def test_a_chain_of_links_is_followed_and_kept(tmp_path: Path, exists: bool) -> None:
    (tmp_path / "volume").mkdir()
    target, link = tmp_path / "volume" / "file", tmp_path / "latest"
    if exists:
        target.write_bytes(b"old content")
    (tmp_path / "volume" / "hop").symlink_to("file")
    link.symlink_to("volume/hop")
    write(link)
    assert (link.is_symlink(), target.read_bytes()) == (True, b"new")


def test_a_failure_leaves_the_target_of_a_link_unchanged(tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(b"old")
    (tmp_path / "link").symlink_to("file")
    with pytest.raises(KeyError), destination.writing(tmp_path / "link", "test"):
        raise KeyError
    assert [path.read_bytes() for path in tmp_path.iterdir()] == [b"old", b"old"]


def test_a_named_pipe_is_written_in_place(tmp_path: Path) -> None:
    os.mkfifo(pipe := tmp_path / "pipe")
    with open(os.open(pipe, os.O_RDONLY | os.O_NONBLOCK), "rb") as reader:
        write(pipe)
        assert (pipe.is_fifo(), reader.read()) == (True, b"new")


def test_a_descriptor_keeps_its_append_mode(tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(b"old ")
    with (tmp_path / "file").open("ab") as opened:
        (tmp_path / "link").symlink_to(f"/dev/fd/{opened.fileno()}")
        write(tmp_path / "link")
    assert (tmp_path / "file").read_bytes() == b"old new"


def test_a_closed_pipe_and_a_loop_of_links_are_errors(tmp_path: Path) -> None:
    reader, writer = os.pipe()
    os.close(reader)
    (tmp_path / "loop").symlink_to("loop")
    for path in (Path(f"/dev/fd/{writer}"), tmp_path / "loop"):
        with pytest.raises(ConfigError, match="cannot write"):
            write(path)
    os.close(writer)


def test_another_users_link_in_a_shared_directory_is_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    tmp_path.chmod(0o1777)
    (tmp_path / "link").symlink_to("precious")
    monkeypatch.setattr(files, "trusted_users", set)
    with pytest.raises(ConfigError, match="belongs to another user"):
        write(tmp_path / "link")
    assert not (tmp_path / "precious").exists()


@pytest.mark.parametrize("command", [["init"], ["token", "shop", "--out"]])
def test_commands_that_create_a_file_write_through_a_link_or_to_stdout(tmp_path: Path, command: list[str]) -> None:
    (link := tmp_path / "link").symlink_to("file")
    assert CliRunner().invoke(cli, [*command, str(link)]).exit_code == 0
    assert link.is_symlink()
    assert len(CliRunner().invoke(cli, [*command, "-"]).stdout_bytes) == (tmp_path / "file").stat().st_size > 0
    assert isinstance(CliRunner().invoke(cli, [*command, str(link)]).exception, ConfigError)
