"""Everything that a node knows about the data directories of earlier releases.

| Module | An earlier release left | What ends that state |
|---|---|---|
| `identity` | Another format of `identity.json` | The start replaces the file |
| `rocksdb_log` | Rows in RocksDB's own log | RocksDB replays the log when it opens |
| `placement` | No `ring.json` | The node saves its ring when it serves |
| `value_stores` | Plain values in a store that now has a type | The cluster's first record of store settings |

Invariants:
- Nothing is written until the start has passed its checks, so a refused directory still opens in its own release.
- Each step decides by the files alone, and changes at most one file, atomically. It is safe to repeat after a crash.
- Only the start and `kvnode.server.stopped` import this package. A serving node knows only the current format.
"""
