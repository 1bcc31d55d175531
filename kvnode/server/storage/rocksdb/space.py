"""Measures RocksDB's files, and runs its manual compactions (R68, R95).

rocksdict releases the GIL in `compact_range`, which therefore runs on a thread without stalling the event loop. Two of
its calls keep the GIL, and are avoided: `live_files`, whose cost grows with the database, and `set_options`,
which syncs files, are used only at an operator's request.
"""

from __future__ import annotations

import contextlib
import re
from collections import Counter
from pathlib import Path
from typing import Final

from rocksdict import BottommostLevelCompaction, CompactOptions, Rdict

from kvnode.server.storage.database import DiskUse
from kvnode.server.storage.engine import Footprint
from kvnode.server.storage.rocksdb.options import BLOB_AGE_CUTOFF
from kvnode.server.storage.sizes import MIB, Sizes, list_files

_BLOB_FILE: Final = re.compile(r"[0-9]+\.blob")
_SLICE_BYTES_MAX: Final = 256 * MIB
"""Maximum bytes that one step of a manual compaction covers. This bounds a shutdown, which waits for the step."""


def measure(database: Rdict, path: Path, sizes: Sizes, is_tight: bool) -> DiskUse:
    """Measure the files of `database`, which is in the directory `path`. Raises OSError."""
    # With ample space and no blob files, the listing would change nothing, and each call in it takes the GIL.
    files = list_files(path) if is_tight or _property(database, "num-blob-files") else []
    on_disk: Counter[str] = Counter()
    for name, stats in files:
        on_disk[name.rpartition(".")[2]] += max(stats.st_size, stats.st_blocks * 512)
    tables_bytes = _property(database, "total-sst-files-size")
    blobs_bytes = _property(database, "total-blob-file-size")
    blobs = sorted((int(name.partition(".")[0]), stats.st_size) for name, stats in files if _BLOB_FILE.fullmatch(name))
    blob_numbers = [number for number, _ in blobs]
    old_blobs = blobs[: int(len(blobs) * BLOB_AGE_CUTOFF)]
    old_blob_bytes = sum(size for _, size in old_blobs or blobs)  # Without old ones, `all_blobs` may move all.
    compaction_bytes = sizes.compaction_needs(tables_bytes, _top_bytes(database), old_blob_bytes)
    unfinished_bytes = on_disk["sst"] + on_disk["blob"] - tables_bytes - blobs_bytes
    footprint = Footprint(
        rows_bytes=tables_bytes + blobs_bytes,
        dead_blob_bytes=_property(database, "live-blob-file-garbage-size"),
        has_old_blobs=bool(old_blobs),
        blob_numbers=range(blob_numbers[0], blob_numbers[-1] + 1) if blobs else range(0),
        compaction_bytes=compaction_bytes,
        steps=1 + tables_bytes // min(_SLICE_BYTES_MAX, 4 * sizes.compaction_bytes),
    )
    needs_bytes = sizes.flush_needs(on_disk["wal"]) + compaction_bytes
    return DiskUse(footprint, needs_bytes, max(0, min(compaction_bytes, unfinished_bytes)))


def compact(database: Rdict, start: bytes, end: bytes, all_blobs: bool) -> None:
    """Rewrite the files that hold the keys from `start` to `end`. An I/O error is reported by the next write."""
    options = CompactOptions()
    options.set_exclusive_manual_compaction(False)  # Otherwise level 0 would fill up and stall writes.
    # By default the last level is rewritten only where newer files overlap it.
    options.set_bottommost_level_compaction(BottommostLevelCompaction.force_optimized())
    if all_blobs:
        _set_blob_cutoff(database, 1.0)
    database.compact_range(start, end, options)
    if all_blobs:
        _set_blob_cutoff(database, BLOB_AGE_CUTOFF)


def _set_blob_cutoff(database: Rdict, part: float) -> None:
    with contextlib.suppress(Exception):  # The option applies even if RocksDB cannot write its options file.
        database.set_options({"blob_garbage_collection_age_cutoff": str(part)})


def _top_bytes(database: Rdict) -> int:
    """Return the combined size of RocksDB's level 0 and the level into which it is compacted.

    The size of each level is rounded up to whole MiB.
    """
    lines = (database.property_value("rocksdb.levelstats") or "").splitlines()[2:]  # "level files size_mib"
    top = (0, _property(database, "base-level"))
    return sum((int(size_mib) + 1) * MIB for level, _, size_mib in map(str.split, lines) if int(level) in top)


def _property(database: Rdict, name: str) -> int:
    return database.property_int_value(f"rocksdb.{name}") or 0
