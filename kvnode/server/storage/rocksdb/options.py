"""The options with which a node opens RocksDB."""

from __future__ import annotations

from pathlib import Path

from rocksdict import BlockBasedOptions, Cache, DBCompressionType, DBRecoveryMode, Options

from kvnode.config import Limits
from kvnode.server.storage.sizes import Sizes

_WRITE_BUFFERS = 3
"""Number of RocksDB write buffers (memtables).

One is being filled, one is being flushed, and a spare keeps a slow disk from stalling writes immediately.
"""
_BLOB_BYTES_MIN = 32 * 1024
"""Minimum size of a row that RocksDB stores in a blob file instead of a table file.

Large rows would make seeks slow, because a seek reads the next row of every table file, whatever its size. With eight 8
MiB values that were each written twelve times, 256 seeks take 0.3 s with blob files and minutes without.
"""
BLOB_AGE_CUTOFF = 0.25
"""The fraction of the blob files that count as old. A compaction moves live values from old blob files to new ones."""
MANIFEST_BYTES_MAX = 1 << 20
"""The size beyond which RocksDB starts a new manifest. `erasure` has to exceed it, and the default is 1 GiB."""
_BLOOM_BITS = 10
"""Bloom filter bits per key: about 1% false positives for 1.25 bytes per key."""
_MEMTABLE_BLOOM_RATIO = 0.02


def database_options(limits: Limits, path: Path = Path()) -> Options:
    """Return the options of the database in `path` and of its only column family."""
    sizes = Sizes.of(limits, path)
    options = Options(raw_mode=True)
    options.create_if_missing(True)
    options.set_paranoid_checks(True)
    options.set_wal_recovery_mode(DBRecoveryMode.tolerate_corrupted_tail_records())
    options.set_write_buffer_size(limits.write_buffer_bytes)
    options.set_max_write_buffer_number(_WRITE_BUFFERS)
    options.set_memtable_prefix_bloom_ratio(_MEMTABLE_BLOOM_RATIO)
    options.set_memtable_whole_key_filtering(True)  # Most reads are for rows that are not in the memtable.
    options.set_max_total_wal_size(_WRITE_BUFFERS * limits.write_buffer_bytes)
    # One flush and one compaction, for which the reserve provides. Both keep the normal CPU priority: at the lowest,
    # compaction starves on a busy machine, and level 0 and the reserve grow until writes are rejected.
    options.set_max_background_jobs(2)
    options.set_level_compaction_dynamic_level_bytes(True)
    options.set_max_bytes_for_level_base(2 * limits.write_buffer_bytes)  # Like level 0: four flushed log segments.
    options.set_target_file_size_base(sizes.table_bytes)
    options.set_max_compaction_bytes(sizes.compaction_bytes)
    options.set_avoid_unnecessary_blocking_io(True)  # Otherwise closing an iterator deletes files on the event loop.
    options.set_bytes_per_sync(1 << 20)  # Write large files incrementally, so that no sync waits for a whole file.
    options.set_max_open_files(limits.files_open_max)
    options.set_enable_blob_files(True)
    options.set_min_blob_size(_BLOB_BYTES_MIN)
    options.set_blob_file_size(sizes.table_bytes)
    options.set_enable_blob_gc(True)
    options.set_blob_gc_age_cutoff(BLOB_AGE_CUTOFF)
    options.set_compression_type(DBCompressionType.lz4())
    options.set_max_manifest_file_size(MANIFEST_BYTES_MAX)
    options.set_keep_log_file_num(4)
    options.set_max_log_file_size(1 << 20)
    options.set_stats_dump_period_sec(0)
    options.set_block_based_table_factory(_table_options(limits))
    return options


def _table_options(limits: Limits) -> BlockBasedOptions:
    """Return table options that keep all indexes and filters in memory (4 bytes per key) and data in the page cache.

    With a million rows of 320 bytes, a random read then takes 3.5 us of CPU time. A 32 MiB block cache adds about 2 us,
    because it only copies blocks that are read once, and keeping indexes and filters in it adds 2 us more. The register
    cache already holds hot rows in decoded form.
    """
    table = BlockBasedOptions()
    if limits.block_cache_bytes:
        table.set_block_cache(Cache(limits.block_cache_bytes))
    else:
        table.disable_cache()
    table.set_bloom_filter(_BLOOM_BITS, False)
    table.set_block_size(4096)
    return table
