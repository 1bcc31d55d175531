"""Create and open private files, safe from other users of the machine.

Every kvnode process sets UMASK at startup, so only the owner can access what it creates. That is not enough in
directories that others can write to, such as /tmp: an attacker could put a symbolic link or a file of their own where
kvnode is about to write. These functions therefore check the ownership of existing files and do not follow links.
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
from kvclient.net.addressing.files import read_bytes

UMASK = 0o077
_ROOT = 0

_log = logging.getLogger("kvnode")


def open_own(path: Path, *, append: bool = False) -> IO[bytes]:
    """Open or create a file for reading and writing, or for appending, without following symbolic links.

    Raises OSError if the path is a link or belongs to another user; its `strerror` gives the remedy.
    """
    flags = os.O_RDWR | os.O_CLOEXEC | (os.O_APPEND if append else 0)
    try:
        descriptor = os.open(path, flags | os.O_CREAT | os.O_EXCL, 0o666)
    except FileExistsError:
        return open_found(path, append=append)
    # just created, so trusted even if a network file system reports another owner
    return os.fdopen(descriptor, "ab" if append else "r+b")


def open_found(path: Path, *, append: bool = False) -> IO[bytes]:
    """Open an existing file for reading and writing, or for appending, without following symbolic links.

    Raises OSError if it is missing, is a link, is not a regular file or belongs to an untrusted user.
    """
    flags = os.O_RDWR | os.O_CLOEXEC | (os.O_APPEND if append else 0)
    try:
        descriptor = os.open(path, flags | os.O_NOFOLLOW)
    except OSError as error:
        if error.errno != errno.ELOOP:
            raise
        raise _unsafe_file_error(path, "it is a link") from None
    found = os.fstat(descriptor)
    if not stat.S_ISREG(found.st_mode) or found.st_uid not in trusted_users() or found.st_nlink > 1:
        os.close(descriptor)
        raise _unsafe_file_error(path, "it is owned by another user, hard-linked or not a regular file")
    return os.fdopen(descriptor, "ab" if append else "r+b")


def _unsafe_file_error(path: Path, problem: str) -> OSError:
    return PermissionError(errno.EPERM, f"{problem}, so writing to it is unsafe; remove {path}")


def replace(path: Path, data: bytes) -> None:
    """Replace a file's content atomically and durably. Raises OSError.

    Readers see either the old or the new content, even after a crash.
    """
    temporary = path.with_name(path.name + ".new")
    temporary.unlink(missing_ok=True)
    try:
        with open(temporary, "xb", opener=partial(os.open, mode=0o600)) as file:
            file.write(data)
            file.flush()
            sync(file.fileno())
        temporary.replace(path)
    except OSError:
        with suppress(OSError):
            temporary.unlink()
        raise
    sync_folder(path.parent)


def sync(descriptor: int) -> None:
    """Make a file or directory durable, with the strongest flush that its file system supports. Raises OSError.

    On macOS, `fsync` leaves data in the drive's cache. F_FULLFSYNC empties that cache, and so also completes every
    earlier `fsync` on the same drive (fcntl(2)).
    """
    import fcntl  # late, so that Windows can import this module

    if full_sync := getattr(fcntl, "F_FULLFSYNC", 0):
        try:
            fcntl.fcntl(descriptor, full_sync)
        except OSError as error:
            if error.errno not in (errno.ENOTSUP, errno.EINVAL, errno.ENOTTY):  # A failed sync is never retried.
                raise
        else:
            return
    os.fsync(descriptor)


def sync_data(descriptor: int) -> None:
    """Make a file's content and size durable like `sync`, but skip its timestamps where that is possible."""
    import fcntl

    if hasattr(fcntl, "F_FULLFSYNC"):
        sync(descriptor)
    else:
        getattr(os, "fdatasync", os.fsync)(descriptor)


def sync_folder(path: Path) -> None:
    """Fsync a directory, which makes renames and new entries in it durable."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        sync(descriptor)
    finally:
        os.close(descriptor)


def sync_ancestors(path: Path) -> None:
    """Sync the ancestors of the directory `path`, because any of their entries may be new. Raises OSError.

    An ancestor is skipped if it is on another file system, or if the user lacks read or write permission for it.
    """
    device = path.stat().st_dev
    for ancestor in path.resolve().parents:
        if ancestor.stat().st_dev != device:
            return
        if os.access(ancestor, os.R_OK | os.W_OK):
            sync_folder(ancestor)


def make_private(path: Path) -> None:
    """Create a directory that only its owner can access, or restrict an existing one. Raises OSError."""
    path.mkdir(mode=0o700, parents=True, exist_ok=True)
    _restrict_to_owner(path)


def hide_from_git(directory: Path, pattern: str) -> None:
    """Make git ignore the files in `directory` that match `pattern`, unless it already has a .gitignore."""
    path = directory / ".gitignore"
    try:
        if not os.path.lexists(path):
            replace(path, f"# Created by kvnode.\n{pattern}\n".encode())
    except OSError as error:
        _log.warning("cannot write %s: %s; keep its directory out of version control", path, error.strerror)


def narrow(path: Path, ours: Container[str]) -> None:
    """Remove group and other permissions from a directory, but only if it holds nothing except kvnode's files.

    `ours` lists the names of those files.

    The condition protects directories that have other uses, such as /tmp or a home directory.
    """
    if all(name.removesuffix(".new") in ours for name in os.listdir(path)):
        _restrict_to_owner(path)


def _restrict_to_owner(path: Path) -> None:
    mode = path.stat().st_mode
    if not mode & UMASK or mode & stat.S_ISVTX:
        return
    try:
        path.chmod(stat.S_IMODE(mode) & ~UMASK)
    except PermissionError:
        _log.warning(
            "%s is accessible to other users (mode %o) and is owned by another user; restrict it with chmod 700",
            path,
            stat.S_IMODE(mode),
        )


def foreign_owner(path: Path) -> str:
    """Return the name of a file's owner if that owner is untrusted, or "" otherwise.

    The current user, root and the user who invoked sudo are trusted.
    """
    if path.stat().st_uid in trusted_users():
        return ""
    try:
        return path.owner()
    except KeyError:
        return f"user {path.stat().st_uid}"


def trusted_users() -> set[int]:
    """Return the ids of the current user, root and the user who invoked sudo."""
    before_sudo = os.environ.get("SUDO_UID", "") if os.geteuid() == _ROOT else ""
    return {_ROOT, os.geteuid(), *([int(before_sudo)] if before_sudo.isdecimal() else [])}


def read_key(path: Path) -> bytes:
    """Read a private key file. Raises ConfigError if other users can access it (S8), or OSError if it is unreadable.

    As in PostgreSQL, a key owned by root may be group-readable, because Kubernetes can mount secrets in no other way.
    """
    found = path.stat()
    is_root_owned = found.st_uid == _ROOT and os.geteuid() != _ROOT
    forbidden_bits = UMASK & ~stat.S_IRGRP if is_root_owned else UMASK
    if found.st_mode & forbidden_bits:
        remedy = f"chgrp {os.getegid()} and chmod 640" if is_root_owned else "chmod 600"
        raise ConfigError(f"other users can read the private key {path} and impersonate its owner; run {remedy} {path}")
    return read_bytes(path)
