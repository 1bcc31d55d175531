"""Write a command's output where the user points it: a file, a symbolic link, a pipe, a device, or "-" for stdout.

A regular file is replaced atomically at the end of any links, so the links survive. Everything else is a *stream*,
which is written in place and never replaced. That includes a regular file named through an open descriptor, such as
/dev/stdout or /dev/fd/3, because the shell has already opened it, perhaps for appending.
"""

from __future__ import annotations

import errno
import fcntl
import os
import re
import stat
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO

from kvclient.errors import ConfigError
from kvnode.util import files
from kvnode.util.continuous_mark import is_continuous_backup

STANDARD = Path("-")
"""The path "-", which means stdout as an output file and stdin as an input file."""
_LINKS_MAX = 40
"""Maximum number of symbolic links to follow in one path. Linux has the same limit."""
_DESCRIPTOR = re.compile(r"/(?:dev|proc/\d+(?:/task/\d+)?)/fd/(\d+)")
_STDOUT = 1


def follow_links(path: Path) -> Path:
    """Return the path at the end of any symbolic links, which need not exist. Raises OSError.

    A path that names a file descriptor, such as /dev/fd/3, is not followed further. Like `fs.protected_symlinks` and
    `fs.protected_fifos` on Linux, this rejects a link or pipe that another user has put in a shared directory such as
    /tmp.
    """
    for _ in range(_LINKS_MAX):
        path = Path(os.path.realpath(path.parent), path.name)
        if _DESCRIPTOR.fullmatch(str(path)) or not os.path.lexists(path):
            return path
        found = path.lstat()
        directory = path.parent.stat()
        is_shared = directory.st_mode & stat.S_ISVTX and directory.st_mode & stat.S_IWOTH
        if is_shared and not stat.S_ISREG(found.st_mode) and found.st_uid not in files.trusted_users():
            raise PermissionError(errno.EPERM, f"{path} is in a shared directory and belongs to another user")
        if not stat.S_ISLNK(found.st_mode):
            return path
        path = path.parent / path.readlink()
    raise OSError(errno.ELOOP, os.strerror(errno.ELOOP))


def regular_file(path: Path) -> Path | None:
    """Return the regular file that `path` leads to or would create. Raises OSError.

    Returns None for "-", a pipe, a device or a descriptor path such as /dev/fd/3.
    """
    if path == STANDARD:
        return None
    end = follow_links(path)
    return None if _DESCRIPTOR.fullmatch(str(end)) or (end.exists() and not end.is_file()) else end


def is_stdout(path: Path) -> bool:
    """Return whether output to `path` arrives on stdout, so that a command must print its report to stderr."""
    if path == STANDARD:
        return True
    with suppress(OSError):
        return regular_file(path) is None and os.path.samestat(path.stat(), os.fstat(_STDOUT))
    return False


@contextmanager
def writing(path: Path, command: str, *, resumable_as: str = "") -> Iterator[IO[bytes]]:
    """A context manager that opens `path` for a command's output. Any OSError within it becomes ConfigError.

    A regular file appears only if the `with` block succeeds. Until then the output goes to a locked `.partial` file
    next to it, which is removed after a failure.

    If `resumable_as` is given, it becomes part of the `.partial` file's name. That file then survives a failure, and a
    later call with the same value reopens it. `command` names the calling command in error messages.
    """
    try:
        file = regular_file(path)
        with _stream(path) if file is None else _replacing(file, command, resumable_as) as opened:
            yield opened
    except OSError as error:
        name = "stdout" if path == STANDARD else path
        raise ConfigError(f"cannot write {name}: {error.strerror or error}; choose another file") from error


def write_new(path: Path, data: bytes, command: str, mode: int = 0o600) -> None:
    """Write `data` to `path`, which is a new file, a pipe, a device, or "-" for stdout.

    A new file gets the permissions `mode`. `command` names the calling command in error messages. Raises ConfigError if
    `path` is an existing regular file, or if the write fails.
    """
    try:
        file = regular_file(path)
        if file is not None:
            with file.open("xb") as made:
                os.fchmod(made.fileno(), mode)
                made.write(data)
                made.flush()
                os.fsync(made.fileno())
            files.sync_folder(file.parent)
            return
    except FileExistsError as error:
        raise ConfigError(f"{path} already exists; choose another file or move it away") from error
    except OSError as error:
        raise ConfigError(f"cannot write {path}: {error.strerror}; choose another file") from error
    with writing(path, command) as stream:
        stream.write(data)


def partial_path(file: Path, tag: str = "") -> Path:
    """Return the temporary file that holds the output for the regular file `file` until it is complete."""
    return file.with_name(".".join(filter(None, (file.name, tag, "partial"))))


@contextmanager
def _stream(path: Path) -> Iterator[IO[bytes]]:
    if path == STANDARD:
        if sys.stdout is None:
            raise OSError(errno.EBADF, "it is closed")
        try:
            yield sys.stdout.buffer
            sys.stdout.flush()
        except OSError:
            with suppress(OSError), open(os.devnull, "wb") as null:  # or the flush at exit would fail again
                os.dup2(null.fileno(), sys.stdout.fileno())
            raise
        return
    end = follow_links(path)
    named = _DESCRIPTOR.fullmatch(str(end))
    is_own = named and end.parts[1:3] in (("dev", "fd"), ("proc", str(os.getpid())))
    descriptor = os.dup(int(end.name)) if is_own else os.open(end, os.O_WRONLY | os.O_NOCTTY)
    with open(descriptor, "wb") as stream:
        yield stream


@contextmanager
def _replacing(path: Path, command: str, resumable_as: str) -> Iterator[IO[bytes]]:
    _refuse_continuous_backup(path, command)
    draft = partial_path(path, resumable_as)
    with files.open_own(draft) as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            # Another process may just have renamed the draft to its output.
            if not os.path.samestat(os.fstat(file.fileno()), draft.stat()):
                raise BlockingIOError
        except (BlockingIOError, FileNotFoundError) as error:
            raise ConfigError(f"another {command} is writing {path}; wait for it or choose another file") from error
        try:
            if not resumable_as:
                file.truncate(0)
            yield file
            file.flush()
            os.fsync(file.fileno())
            _refuse_continuous_backup(path, command)  # a follower may have started meanwhile
            draft.replace(path)
        except BaseException:
            if not resumable_as:
                draft.unlink(missing_ok=True)
            raise
    files.sync_folder(path.parent)


def _refuse_continuous_backup(path: Path, command: str) -> None:
    if is_continuous_backup(path):
        raise ConfigError(
            f"{path} is a continuous backup, and this {command} would erase all its points; choose another file, or"
            f" continue it with `kvnode backup --follow {path}`"
        )
