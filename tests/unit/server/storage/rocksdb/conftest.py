"""The tests in this folder need RocksDB."""

import pytest
from support.skips import HAS_ROCKSDB


class _Skipped(pytest.Module):
    def collect(self):
        pytest.skip("needs RocksDB, and rocksdict is not installed")


def pytest_pycollect_makemodule(module_path, parent):
    """Skip a module without importing it."""
    return None if HAS_ROCKSDB else _Skipped.from_parent(parent, path=module_path)


@pytest.fixture(scope="module")
def engine_name():
    return "rocksdb"
