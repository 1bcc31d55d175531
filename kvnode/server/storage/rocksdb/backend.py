"""The entry points of the RocksDB database."""

from typing import Final

from kvnode.server.storage.database import Backend
from kvnode.server.storage.rocksdb.database import RocksDatabase
from kvnode.server.storage.rocksdb.offline import read_stopped
from kvnode.server.storage.rocksdb.start_check import check_rows

BACKEND: Final = Backend("rocksdb", check_rows, RocksDatabase, read_stopped)
