"""The data directory: whose rows these are, and whether this process may use them (R1, R44, R48).

Decides: when a directory is refused, and the node's id and incarnation.  Leaves to others: the rows (`rocks`) and the
binding of a name to an id at the other nodes (R1, `cluster.identities`).

    lock            held with flock while the process lives; holds its pid
    identity.json   format, cluster, node, node_id, incarnation, since, boot_id, clean, volatile, has_rows,
                    is_bound, crc32c
    ring.json       the ring that this node has served under (`kvnode.founding`), crc32c; not there before it serves
    rows/           the engine's

Invariants: both files are replaced as a whole (written aside, synced, renamed, folder synced), so a crash leaves the
old or the new one; the incarnation on disk is at least that of every process that ever served from here.
"""

from __future__ import annotations

import fcntl
import json
import os
from collections.abc import Callable
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import IO, Any

from crc32c import crc32c

from kvnode.storage.errors import REPLACE_NODE_ADVICE, DamagedRow, StorageError
from kvnode.util import files

IDENTITY_FILE = "identity.json"
RING_FILE = "ring.json"
FORMAT = 2
"""Raised with every change of the layout that an older version would misread, or not keep up.  1 had no `since`, and
would leave it as it is after a crash."""
CHANGED_FORMAT = 3
"""Of a directory whose node has heard of another ring than the first: an earlier version would go by the cluster file
(R39)."""
NODE_ID_BITS = 64
_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")


@dataclass(frozen=True, slots=True)
class DirectoryIdentity:
    """What the directory knows about itself."""

    format: int
    cluster: str
    node: str
    node_id: int
    """Random, kept for the life of the directory (R1)."""
    incarnation: int
    """The number of the last start, from 1 (R1)."""
    since: int
    """That of the first start after the last process that did not end cleanly: what a node has told others before, it
    may have forgotten (R85)."""
    boot_id: str
    """The boot of the machine in which the last process ran; empty where that cannot be told."""
    clean: bool
    """True if the last process finished everything before it ended."""
    volatile: bool
    """True if the last process acknowledged writes of some store before they were synced (`durability = "os"`)."""
    has_rows: bool
    """True once the engine has made its files: from then on an empty `rows` is a lost disk (R44)."""
    is_bound: bool
    """True once more than half of the other nodes have stored this name, id and incarnation: a new directory must not
    serve before that (R1)."""


class DataDirectory:
    """A locked data directory with its identity.  Close it last, after the engine."""

    def __init__(self, path: Path, identity: DirectoryIdentity, lock: IO[str], *, may_have_lost: bool) -> None:
        self.path = path
        self.may_have_lost = may_have_lost
        """True if acknowledged writes may be missing and the start was allowed all the same (R48)."""
        self.identity = identity
        self._lock = lock

    @classmethod
    def open(
        cls,
        path: Path,
        *,
        cluster: str,
        node: str,
        random_bits: Callable[[int], int],
        volatile: bool,
        accept_data_loss: bool = False,
        boot_id: str | None = None,
    ) -> DataDirectory:
        """Lock the directory, check whose it is, and store the next incarnation durably before anything is served.

        `path` is made if absent.  `volatile` says whether any store has durability "os".  `boot_id` is read from the
        system unless given.  Raises StorageError with one sentence: what is wrong and what to do.
        """
        _make(path)
        lock = _locked(path)
        try:
            boot_id = _boot_id() if boot_id is None else boot_id
            before = _read_identity(path) or _new_identity(path, cluster, node, random_bits)
            _check_owner(path, before, cluster, node)
            lost = before.volatile and not before.clean and before.boot_id != boot_id
            if lost and not accept_data_loss:
                raise StorageError(_loss_text(path))
            incarnation = before.incarnation + 1
            since = before.since if before.clean else incarnation
            identity = replace(
                before, incarnation=incarnation, since=since, boot_id=boot_id, clean=False, volatile=volatile
            )
            _write(path, IDENTITY_FILE, asdict(identity))
        except BaseException:
            lock.close()
            raise
        return cls(path, identity, lock, may_have_lost=lost)

    @property
    def rows_path(self) -> Path:
        """The folder of the engine's files."""
        return self.path / "rows"

    def mark_rows(self) -> None:
        """Note durably that the engine's files exist.  Call it once the engine is open, before anything is stored."""
        if not self.identity.has_rows:
            self._replace(has_rows=True)

    def mark_bound(self) -> None:
        """Note durably that the others have bound this node's name to its id."""
        if not self.identity.is_bound:
            self._replace(is_bound=True)

    def save_ring(self, stats: dict[str, Any]) -> None:
        """Note durably under which ring this node serves, unless that is what stands there."""
        if stats["epoch"] > 1 and self.identity.format != CHANGED_FORMAT:
            self._replace(format=CHANGED_FORMAT)
        if read_ring(self.path) != stats:
            _write(self.path, RING_FILE, stats)

    def mark_clean(self) -> None:
        """Note durably that everything acknowledged is synced.  Call it once the engine was closed without an error."""
        self._replace(clean=True)

    def close(self) -> None:
        """Release the lock."""
        self._lock.close()

    def _replace(self, **changes: Any) -> None:
        self.identity = replace(self.identity, **changes)
        _write(self.path, IDENTITY_FILE, asdict(self.identity))


def read_ring(path: Path) -> dict[str, Any] | None:
    """Return what `note_ring` noted in a node's directory, or None.

    A damaged note counts as none, and is written anew when the node serves: it guards against an edited cluster file
    only, and a node must not stay down for that.  Raises StorageError.
    """
    try:
        stats = _read(path / RING_FILE)
        return None if stats is None else _verified(stats)
    except ValueError:
        return None


def cluster_served(path: Path) -> str | None:
    """Return the cluster that a node has served from the directory `path`, or None.  Raises StorageError."""
    identity = _read_identity(path)
    return identity.cluster if identity is not None and identity.is_bound else None


def _make(path: Path) -> None:
    try:
        files.make_private(path)
        (path / "rows").mkdir(exist_ok=True)
        files.sync_folder(path.parent)
        files.sync_folder(path)
    except OSError as error:
        raise StorageError(
            f"the data directory {path} cannot be made or written: {error.strerror}; choose another with data_dir in"
            " [cluster], or mend its rights"
        ) from error


def _locked(path: Path) -> IO[str]:
    """Return the open, locked lock file; the lock ends with the process, however it ends."""
    try:
        lock = open(path / "lock", "a+", encoding="ascii")  # noqa: SIM115
    except OSError as error:
        raise StorageError(
            f"the data directory {path} is not writable: {error.strerror}; mend its rights or choose another"
        ) from error
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        lock.seek(0)
        pid = lock.read().strip() or "unknown"
        lock.close()
        raise StorageError(f"the data directory {path} is in use by pid {pid}; stop that process first") from error
    lock.truncate(0)
    lock.write(f"{os.getpid()}\n")
    lock.flush()
    return lock


def _new_identity(path: Path, cluster: str, node: str, random_bits: Callable[[int], int]) -> DirectoryIdentity:
    if any((path / "rows").iterdir()):
        raise StorageError(
            f"the data directory {path} holds rows but no identity.json, so it cannot be told whose they are; put"
            f" the whole directory back, as its node left it, or {REPLACE_NODE_ADVICE} (docs/protocol.md R44)"
        )
    # Zero stands for "no node" on the wire.
    node_id = random_bits(NODE_ID_BITS) or 1
    return DirectoryIdentity(
        FORMAT, cluster, node, node_id, 0, 1, "", clean=True, volatile=False, has_rows=False, is_bound=False
    )


def _check_owner(path: Path, found: DirectoryIdentity, cluster: str, node: str) -> None:
    if found.cluster != cluster:
        removable = "" if found.is_bound else ", or remove the directory: its node has never served"
        raise StorageError(
            f'the data directory {path} belongs to the cluster "{found.cluster}", not to "{cluster}"; use another'
            f" data_dir, or the name that the cluster had{removable}"
        )
    if found.node != node:
        raise StorageError(
            f'the data directory {path} belongs to the node "{found.node}", not to "{node}"; give each node a directory'
            " of its own"
        )
    if found.has_rows and not any((path / "rows").iterdir()):
        raise StorageError(
            f'the rows of node "{node}" are gone from {path}: it must not come back empty under its old identity:'
            f" {REPLACE_NODE_ADVICE} (docs/protocol.md R44)"
        )


def _loss_text(path: Path) -> str:
    return (
        f'the machine was restarted while {path} was in use, and some stores have durability "os", so the last'
        " acknowledged writes may be lost and promises forgotten (docs/protocol.md R48); start with --accept-data-loss"
        " to go on without them"
    )


def _read_identity(path: Path) -> DirectoryIdentity | None:
    file = path / IDENTITY_FILE
    try:
        stats = _read(file)
        if stats is None:
            return None
        if stats.get("format") == 1:
            return DirectoryIdentity(**{**_verified(stats), "format": FORMAT, "since": stats["incarnation"] + 1})
        if stats.get("format") not in (FORMAT, CHANGED_FORMAT):
            raise StorageError(
                f"the data directory {path} has format {stats.get('format')}, this version reads up to"
                f" {CHANGED_FORMAT}; use the version of kvnode that wrote it"
            )
        return DirectoryIdentity(**_verified(stats))
    except (ValueError, TypeError) as error:
        raise DamagedRow(f"the file {file} is damaged ({error})") from error


def _read(file: Path) -> dict[str, Any] | None:
    """Return what a file holds, with its checksum; None if there is no such file.  Raises ValueError, StorageError."""
    try:
        stats = json.loads(file.read_bytes())
    except FileNotFoundError:
        return None
    except OSError as error:
        raise StorageError(f"the file {file} cannot be read: {error.strerror}") from error
    if not isinstance(stats, dict):
        raise ValueError("it holds no object")
    return stats


def _verified(stats: dict[str, Any]) -> dict[str, Any]:
    """Return facts without their checksum.  Raises ValueError if that is wrong."""
    if stats.pop("crc32c", None) != _checksum(stats):
        raise ValueError("its checksum is wrong")
    return stats


def _write(path: Path, name: str, stats: dict[str, Any]) -> None:
    try:
        files.replace(path / name, json.dumps({**stats, "crc32c": _checksum(stats)}, indent=1).encode())
    except OSError as error:
        raise StorageError(f"the file {path / name} cannot be written: {error.strerror}") from error


def _checksum(stats: dict[str, Any]) -> int:
    return crc32c(json.dumps(stats, sort_keys=True).encode())


def _boot_id() -> str:
    try:
        return _BOOT_ID.read_text("ascii").strip()
    except OSError:  # not Linux: a restart cannot be told, which then counts as none
        return ""
