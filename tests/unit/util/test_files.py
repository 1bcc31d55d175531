"""Files are private to their owner, and links or files that other users put in their place are not written to."""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvnode.local import plan, statefile
from kvnode.local.statefile import LocalError
from kvnode.tools.bulk.importing import checkpoint
from kvnode.util import files

OTHER_UID = 54321


@pytest.fixture(autouse=True)
def usual_umask() -> Iterator[None]:
    before = os.umask(0o022)
    yield
    os.umask(before)


def mode(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


def test_replace_does_not_follow_a_symlink_at_its_temporary_path(tmp_path: Path) -> None:
    precious, target = tmp_path / "precious", tmp_path / "target"
    precious.write_text("precious")
    (tmp_path / "target.new").symlink_to(precious)
    files.replace(target, b"data")
    assert (precious.read_text(), target.read_text()) == ("precious", "data")
    assert not target.is_symlink()


def test_failed_replace_removes_its_temporary_file(tmp_path: Path) -> None:
    (tmp_path / "target" / "full").mkdir(parents=True)
    with pytest.raises(OSError):
        files.replace(tmp_path / "target", b"data")
    assert [path.name for path in tmp_path.iterdir()] == ["target"]


@pytest.mark.parametrize("lay", ["symlink_to", "hardlink_to"])
@pytest.mark.parametrize("append", [False, True])
def test_symlink_or_hard_link_is_not_opened(tmp_path: Path, lay: str, append: bool) -> None:
    precious, link = tmp_path / "precious", tmp_path / "link"
    precious.write_text("precious")
    getattr(link, lay)(precious)
    with pytest.raises(PermissionError, match=f"remove {link}"):
        files.open_own(link, append=append)
    assert precious.read_text() == "precious"


def test_own_file_is_reopened_for_appending(tmp_path: Path) -> None:
    for word in (b"one ", b"two"):
        with files.open_own(tmp_path / "log", append=True) as file:
            file.write(word)
    assert (tmp_path / "log").read_bytes() == b"one two"


def test_new_file_is_trusted_regardless_of_its_reported_owner(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Some network file systems report the same owner for every file."""
    monkeypatch.setattr(files, "trusted_users", set)
    with files.open_own(tmp_path / "new") as file:
        file.write(b"data")
    with pytest.raises(PermissionError, match="owned by another user"):
        files.open_own(tmp_path / "new")


def test_import_checkpoint_is_not_written_through_a_symlink(tmp_path: Path) -> None:
    (tmp_path / "precious").write_text("precious")
    (tmp_path / "progress.new").symlink_to(tmp_path / "precious")
    kept = checkpoint.Checkpoint(tmp_path / "progress", checkpoint.Source("", 0, "default", "strong", {}))
    with pytest.raises(checkpoint.ConfigError, match="it is a link"):
        kept.save()
    assert (tmp_path / "precious").read_text() == "precious"


def test_sync_ancestors_omits_a_directory_that_the_user_may_not_use(tmp_path: Path, monkeypatch) -> None:
    path, synced = tmp_path.resolve() / "a" / "b" / "c", []
    path.mkdir(parents=True)
    monkeypatch.setattr(files, "sync_folder", synced.append)
    monkeypatch.setattr(os, "access", lambda ancestor, mode: ancestor.name != "a")
    files.sync_ancestors(path)
    assert synced[:2] == [path.parent, tmp_path.resolve()]


def test_make_private_restricts_new_and_existing_directories(tmp_path: Path) -> None:
    wide = tmp_path / "wide"
    wide.mkdir(mode=0o755)
    for path in (wide, tmp_path / "new"):
        files.make_private(path)
        assert mode(path) == 0o700


def test_data_directory_is_restricted_only_if_it_has_no_foreign_entries(tmp_path: Path) -> None:
    (tmp_path / "n1").mkdir()
    tmp_path.chmod(0o755)
    files.narrow(tmp_path, {"logs"})
    assert mode(tmp_path) == 0o755
    files.narrow(tmp_path, {"n1"})
    assert mode(tmp_path) == 0o700
    tmp_path.chmod(0o1777)  # like /tmp
    files.narrow(tmp_path, {"n1"})
    assert mode(tmp_path) == 0o1777


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")
def test_state_and_config_files_of_another_user_are_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("SUDO_UID", raising=False)
    monkeypatch.chdir(tmp_path)
    state = statefile.State(1, "", "", "", ())
    statefile.save(tmp_path, state)
    plan.DEFAULT_CONFIG.write_text("")
    plan.check_file_owner(plan.DEFAULT_CONFIG)
    for path in (tmp_path / statefile.STATE_FILE, plan.DEFAULT_CONFIG):
        os.chown(path, OTHER_UID, -1)
    with pytest.raises(LocalError, match="run this command as that user"):
        statefile.load_trusted(tmp_path)
    with pytest.raises(LocalError, match=r"pass --config cluster\.toml"):
        plan.make()
    with pytest.raises(PermissionError, match="owned by another user"):
        files.open_own(tmp_path / statefile.STATE_FILE)
    monkeypatch.setenv("SUDO_UID", str(OTHER_UID))  # the user who invoked sudo is trusted
    assert statefile.load_trusted(tmp_path) == state
