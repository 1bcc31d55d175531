"""Files and directories that belong to one user: what a store holds is nobody else's to read, or to lead astray.

Decides: what counts as ours when it was there before us, and how a file is replaced.  Leaves to others: what is in it.

Every process of ours begins with UMASK, so whatever it makes is its owner's alone.  That is not enough where others may
write too (/tmp, a shared folder): they can put a link, or a file of their own, where ours is going to be.
"""

from __future__ import annotations

import errno
import logging
import os
import stat
from collections.abc import Container
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import IO

from kvclient.errors import ConfigError

UMASK = 0o077
_ROOT = 0

_log = logging.getLogger("kvnode")


def open_own(path: Path, *, append: bool = False) -> IO[bytes]:
    """Open a file for reading and writing, or to add to it, and make it if it is missing; follow no link.

    Raises OSError, whose `strerror` says what to do, if what stands there is a link or another user's.
    """
    flags = os.O_RDWR | os.O_CLOEXEC | (os.O_APPEND if append else 0)
    try:
        descriptor = os.open(path, flags | os.O_CREAT | os.O_EXCL, 0o666)
    except FileExistsError:
        return open_found(path, append=append)
    return os.fdopen(descriptor, "ab" if append else "r+b")  # ours, whoever a network's file system says it is


def open_found(path: Path, *, append: bool = False) -> IO[bytes]:
    """Do the same with a file that must be there."""
    flags = os.O_RDWR | os.O_CLOEXEC | (os.O_APPEND if append else 0)
    try:
        descriptor = os.open(path, flags | os.O_NOFOLLOW)
    except OSError as error:
        if error.errno != errno.ELOOP:
            raise
        raise _strange(path, "it is a link") from None
    found = os.fstat(descriptor)
    if not stat.S_ISREG(found.st_mode) or found.st_uid not in _trusted() or found.st_nlink > 1:
        os.close(descriptor)
        raise _strange(path, "it is another user's, or has a second name")
    return os.fdopen(descriptor, "ab" if append else "r+b")


def _strange(path: Path, what: str) -> OSError:
    return PermissionError(errno.EPERM, f"{what}, and may be there to lead a write astray: remove {path}")


def replace(path: Path, data: bytes) -> None:
    """Replace a file: whoever reads sees the old one or the new one, whole, after a crash too.  Raises OSError."""
    draft = path.with_name(path.name + ".new")
    draft.unlink(missing_ok=True)
    try:
        with open(draft, "xb", opener=partial(os.open, mode=0o600)) as file:
            file.write(data)
            file.flush()
            os.fsync(file.fileno())
        draft.replace(path)
    except OSError:
        with suppress(OSError):
            draft.unlink()
        raise
    sync_folder(path.parent)


def sync_folder(path: Path) -> None:
    """Make renames and new names in a folder durable."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def make_private(path: Path) -> None:
    """Make a directory that only its owner can enter, or narrow it if it is there.  Raises OSError."""
    path.mkdir(mode=0o700, parents=True, exist_ok=True)
    _narrow(path)


def narrow(path: Path, ours: Container[str]) -> None:
    """Close a directory to others if it holds nothing but what is `ours`: it could be /tmp, or somebody's home."""
    if all(name.removesuffix(".new") in ours for name in os.listdir(path)):
        _narrow(path)


def _narrow(path: Path) -> None:
    mode = path.stat().st_mode
    if not mode & UMASK or mode & stat.S_ISVTX:
        return
    try:
        path.chmod(stat.S_IMODE(mode) & ~UMASK)
    except PermissionError:
        _log.warning(
            "other users of this machine can enter %s (mode %o), and it is another user's: close it with chmod 700",
            path,
            stat.S_IMODE(mode),
        )


def foreign_owner(path: Path) -> str:
    """Return whose a file is that says what to do; "" if it is this user's, root's, or of who became root with sudo."""
    if path.stat().st_uid in _trusted():
        return ""
    try:
        return path.owner()
    except KeyError:
        return f"user {path.stat().st_uid}"


def _trusted() -> set[int]:
    before_sudo = os.environ.get("SUDO_UID", "") if os.geteuid() == _ROOT else ""
    return {_ROOT, os.geteuid(), *([int(before_sudo)] if before_sudo.isdecimal() else [])}


def read_key(path: Path) -> bytes:
    """Return a private key.  Raises ConfigError if others can read it too (S8), or OSError.

    Root may lend a key to a service through its group, as with PostgreSQL.  Kubernetes mounts secrets in no other way.
    """
    found = path.stat()
    is_lent = found.st_uid == _ROOT != os.geteuid()
    if found.st_mode & UMASK & ~(stat.S_IRGRP if is_lent else 0):
        mend = f"chgrp {os.getegid()} and chmod 640" if is_lent else "chmod 600"
        raise ConfigError(f"other users of this machine can read {path}, and pass for its owner: {mend} {path}")
    return path.read_bytes()
