"""The tests in this folder need RocksDB, which the earlier releases used."""

from unit.server.storage.rocksdb.conftest import pytest_pycollect_makemodule

__all__ = ["pytest_pycollect_makemodule"]
