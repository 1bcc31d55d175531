"""Runs cachelib's tests of its Redis cache on the cache at KVNODE_URL. It belongs in cachelib's `tests` directory."""

import pytest
import test_redis_cache as upstream

from kvclient.integrations.cachelib import KvnodeCache


class CacheWithOwnSerializer(KvnodeCache):
    serializer = upstream.SillySerializer()


@pytest.fixture
def redis_server():
    """Replaces the fixture that starts Redis."""


@pytest.fixture(autouse=True, params=[KvnodeCache, CacheWithOwnSerializer])
def empty_caches(request, key_prefix):
    def create(self, **options):
        KvnodeCache().clear()
        return request.param("kvnode://", **{"key_prefix": key_prefix, **options})

    request.cls.cache_factory = create


class TestKvnodeCache(upstream.TestRedisCache):
    pass
