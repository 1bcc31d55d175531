"""Runs py-key-value's tests of a store on the store at KVNODE_URL. It belongs in that project's `tests/stores`."""

import pytest
from tests.stores.base import BaseStoreTests, ContextManagerStoreTestMixin

from kvclient.integrations.key_value import KvnodeStore


class TestKvnodeStore(ContextManagerStoreTestMixin, BaseStoreTests):
    @pytest.fixture
    async def store(self):
        store = KvnodeStore()
        await store.destroy()
        return store

    @pytest.mark.skip(reason="it is for stores that hold a fixed number of entries")
    async def test_not_unbounded(self, store):
        pass
