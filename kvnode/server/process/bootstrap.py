"""Open a node's data directory and its storage engine, and warn of settings that cannot take effect there."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from pathlib import Path

from kvnode.config import Config
from kvnode.server.migration import identity, rocksdb_log
from kvnode.server.storage import backends
from kvnode.server.storage import data_dir as directory
from kvnode.server.storage.database import Backend, LastRun, Recovery
from kvnode.server.storage.engine import Engine

_log = logging.getLogger("kvnode")


def open_storage(
    config: Config,
    node_id: str,
    open_engine: Callable[..., Engine],
    fatal: Callable[[BaseException], None],
    random_bits: Callable[[int], int],
    *,
    accept_data_loss: bool = False,
) -> tuple[directory.DataDirectory, Engine]:
    """Lock and check a node's data directory, and only then write to it and open its engine (R118).

    `open_engine` takes the arguments of `DiskEngine.open`. Raises StorageError.
    """
    checked: list[tuple[Backend, Recovery]] = []  # receives the result of `check`, which `DataDirectory.open` calls

    def check(backend: Backend, rows_path: Path, last: LastRun) -> None:
        checked.append((backend, backend.check(rows_path, config.limits, rocksdb_log.with_logs(rows_path, last))))
        # The new identity no longer shows that writes may be lost. After a crash, an uncut log would count as damaged.
        rocksdb_log.cut_torn_tail(rows_path, may_have_lost=last.may_have_lost)

    opened = directory.DataDirectory.open(
        config.data_dir / node_id,
        cluster=config.cluster_name,
        node=node_id,
        random_bits=random_bits,
        volatile=any(store.durability == "os" for store in config.stores.values()),
        accept_data_loss=accept_data_loss,
        engine=config.storage_engine,
        check=check,
        upgrade=identity.upgrade,
    )
    try:
        loop = asyncio.get_running_loop()
        backend, recovery = checked.pop()
        if recovery.warning:
            _log.warning("%s", recovery.warning)
        _warn_of_other_engine(config.storage_engine, backend, opened.path)
        engine = open_engine(
            opened.rows_path,
            config.limits,
            fatal,
            loop,
            backend=backend,
            recovery=recovery,
            save_progress=opened.save_progress,
        )
        opened.mark_rows()
    except BaseException:
        opened.close()
        raise
    if engine.free_bytes() < 0:
        _log.warning(
            "the file system of %s reports no size, so disk_reserve_bytes has no effect and a full disk stops this"
            " node; watch its free space by other means",
            opened.path,
        )
    return opened, engine


def _warn_of_other_engine(setting: str, backend: Backend, path: Path) -> None:
    if setting not in (backends.AUTO, backend.name):
        _log.warning(
            '%s keeps its engine "%s", because storage_engine = "%s" applies to new data directories; to change it,'
            " rebuild this node with `kvnode replace`",
            path,
            backend.name,
            setting,
        )
