"""Build the data directories of a new cluster from a backup: `kvnode up --restore` and `kvnode node --restore` (R148).

The backup is read twice, in constant memory: once to verify it, and once to convert it (`restored_state`). The rows go
to the database without a log, because an interrupted build starts over. If all nodes get the same rows, one database
is built and the others are copies of it.

Invariants:
- No directory is changed before the whole backup has been verified.
- A directory is marked as unfinished before its first row, and as finished after its last file is durable.
- A directory whose node may have acknowledged anything is never rebuilt.
"""

from __future__ import annotations

import logging
import secrets
import shlex
import shutil
import time
from collections.abc import Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from typing import IO

from kvclient import InvalidRequest
from kvnode.config import Config, store_tables
from kvnode.server import stopped
from kvnode.server.cluster import generation
from kvnode.server.process import systemd
from kvnode.server.storage import backends
from kvnode.server.storage.database import Backend
from kvnode.server.storage.errors import StorageError
from kvnode.server.storage.sizes import fit_to_disk
from kvnode.tools.admin import output
from kvnode.tools.bulk.backup import archive, declare
from kvnode.tools.bulk.backup.archive import Summary
from kvnode.tools.bulk.restore.restored_state import RestoredState
from kvnode.util import files
from kvnode.util.continuous_mark import is_continuous_backup

_STALL_S = 0.005
"""Pause before retrying a write that the database has rejected because its flushes or compactions are behind."""
_BUILD_S_MAX = 86_400
"""The extended start timeout, in seconds, that a node requests from systemd while it restores a backup."""

_log = logging.getLogger("kvnode")


def restore(config: Config, names: Sequence[str], backup: str) -> None:
    """Build the data directories of the nodes `names` from the file `backup`, or from stdin for "-".

    The call does nothing if any of these nodes was restored earlier and has served since. It does not even rebuild a
    missing directory, because the cluster's data may be newer than the backup.

    Raises InvalidRequest or ConfigError if the backup does not fit, and StorageError if a directory has other data or
    cannot be written.
    """
    paths = {name: config.data_dir / name for name in names}
    used = [path for path in paths.values() if _is_used(path)]
    if any(stopped.restored_digest(path) for path in used):
        _log.info("--restore is ignored, because the data in %s was restored earlier and has been in use", used[0])
        return
    if used:
        raise _has_other_data(used[0])
    if is_continuous_backup(Path(backup)):  # each node would choose a point by itself, but all must have the same
        raise InvalidRequest(
            f"{backup} is a continuous backup, and --restore needs an ordinary one; write that with `kvnode backup"
            f" point.jsonl.gz --from {shlex.quote(backup)} --at TIME`, or without --at for the newest point"
        )
    systemd.notify(STATUS="restoring a backup", EXTEND_TIMEOUT_USEC=_BUILD_S_MAX * 1_000_000)
    with archive.verified(backup, rereads=True) as (file, summary):
        state = RestoredState(config, summary)
        if (ahead_s := state.time_ms / 1000 - time.time()) > 0:
            raise InvalidRequest(
                f"the backup's time is {ahead_s:,.1f} s ahead of this machine's clock; correct the clock, or start"
                " without --restore and run `kvnode restore`"
            )
        outdated = {name: path for name, path in paths.items() if stopped.restored_digest(path) != state.digest}
        if outdated:
            _log.info("restoring %s: %s", backup, summary.describe())
            _build(config, outdated, state, file, summary)
            _report(config, list(outdated), state, summary)


def _is_used(path: Path) -> bool:
    """Return whether a node has ever served clients or stored data for a peer, according to its data directory."""
    found = stopped.read_identity(path)
    if found is None or found.is_bound or not found.has_rows:
        return found is not None and found.is_bound
    with stopped.read_stopped(path) as rows:  # a node votes for a moment before its directory counts as bound
        return rows.load_meta(generation.META) is not None


def _has_other_data(path: Path) -> StorageError:
    return StorageError(
        f"--restore needs a new data directory, but {path} has been in use; move it away, choose another data"
        " directory, or start without --restore to keep its data"
    )


def _build(config: Config, paths: dict[str, Path], state: RestoredState, file: IO[bytes], summary: Summary) -> None:
    backend = backends.load(backends.choose(config.storage_engine))
    with ExitStack() as stack:
        directories = {
            name: stack.enter_context(closing(stopped.claim(path, config.cluster_name, name, secrets.randbits)))
            for name, path in paths.items()
        }
        for name, directory in directories.items():  # a node may have run while the backup was being verified
            if directory.identity.is_bound:
                raise _has_other_data(paths[name])
        for directory in directories.values():
            directory.begin_restore(secrets.randbits, backend.name)
        built = list(directories)[:1] if state.is_equal_everywhere else list(directories)
        _write_rows(config, backend, {name: directories[name].rows_path for name in built}, state, file, summary)
        with output.step("copying and syncing", "directories", len(directories)) as step:
            for name, directory in directories.items():
                _complete_rows(directories[name if name in built else built[0]].rows_path, directory.rows_path)
                directory.finish_restore(state.digest)
                step.done += 1


def _write_rows(
    config: Config, backend: Backend, paths: dict[str, Path], state: RestoredState, file: IO[bytes], summary: Summary
) -> None:
    """Write each node's share of the backup to a new database. `paths` maps node names to database directories."""
    with ExitStack() as stack, output.progress("restore", summary.keys) as advance:
        databases = {
            config.node_index(name): stack.enter_context(closing(backend.open(path, fit_to_disk(config.limits, path))))
            for name, path in paths.items()
        }
        done = 0
        for batch in state.batches(file):
            for index, database in databases.items():
                rows = [row for replicas, some in batch.items() if replicas >> index & 1 for row in some]
                while not database.write(rows, has_index=False):  # the index would take a third more time
                    time.sleep(_STALL_S)
            done += sum(map(len, batch.values()))
            advance(min(done, summary.keys), "keys")
        for database in databases.values():
            database.flush()


def _complete_rows(source: Path, target: Path) -> None:
    """Make a closed database durable in the directory `target`, copying it from `source` if the two differ.

    A database needs a sync even if it is not copied. rocksdict does not sync the file that it adds, and RocksDB does
    not sync the removal of obsolete files.

    The files are copied, although hard links would be faster, because one bad sector must not damage all replicas.
    """
    try:
        for path in source.iterdir():
            with open(path if source == target else shutil.copyfile(path, target / path.name), "rb") as file:
                files.sync(file.fileno())
        files.sync_folder(target)
    except OSError as error:
        raise StorageError(f"the database in {target} cannot be written: {error.strerror}") from error


def _report(config: Config, names: list[str], state: RestoredState, summary: Summary) -> None:
    output.notice(f"restored {', '.join(names)} from {summary.describe()}")
    if added := state.epoch.stores.added:
        output.notice(
            f"declared {declare.listed_names(added)}; add each to the cluster file, as `kvnode stores --toml` prints it"
        )
    declare.note_differences(store_tables.to_tables(config.stores), summary)
    ring = state.epoch.ring.stores
    quorums = {name: dict(zip(store_tables.RING_KEYS, sizes, strict=True)) for name, sizes in ring.items()}
    declare.note_quorums(quorums, summary, summary.stores)
