"""An import sends small strong writes to few coordinators (R175)."""

from __future__ import annotations

import io
from dataclasses import replace

import pytest
from simulation.small import inside, serving

import kvclient
from kvclient.internal import Partitions
from kvnode.config import local
from kvnode.tools.bulk.importing import importer
from kvnode.tools.bulk.importing.checkpoint import Checkpoint, Source

KEYS = [f"k{number}" for number in range(96)]


def routes(kv):
    return [kv._pool.router.pick(f"default\0{key}".encode()).name for key in KEYS]


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("consistency", "concurrency", "size", "nodes"),
    [("strong", 8, 1, 1), ("strong", 65, 1, 2), ("strong", 8, 3000, 3), ("quorum", 8, 1, 3)],
)
@inside(lambda: serving(replace(local(3), partitions=16)))
async def test_only_small_strong_writes_share_coordinators(world, monkeypatch, consistency, concurrency, size, nodes):
    monkeypatch.setattr(importer, "SAMPLE_LINES", 8)
    kv, seen = await kvclient.connect(world.addresses), []
    await kv.get_many(KEYS, consistency="strong")
    primaries = routes(kv)

    class Observed(importer.Importer):
        def _count_written(self, store):
            seen[:] = routes(kv)
            super()._count_written(store)

    file = io.BytesIO("".join(f'{{"key":"{key}","value":"{"v" * size}"}}\n' for key in KEYS).encode())
    job = importer.ImportJob("-", "default", True, 5.0, consistency, concurrency, False, None, again=False)
    report = await Observed(job, kv, Checkpoint(None, Source("", 0, "default", consistency, {})), file).run("import")
    assert (report.written, len(set(seen)), routes(kv)) == (len(KEYS), nodes, primaries)
    assert {item.value for item in (await kv.get_many(KEYS, consistency="strong")).values()} == {"v" * size}


@inside(lambda: serving(replace(local(5), partitions=16)))
async def test_a_chosen_node_gets_only_its_own_keys_and_is_replaced_when_it_is_lost(world):
    kv = await kvclient.connect(world.addresses)
    await kv.get_many(KEYS, consistency="strong")
    router, primaries = kv._pool.router, routes(kv)
    Partitions(kv).concentrate(64)
    (chosen,) = {now for now, before in zip(routes(kv), primaries, strict=True) if now != before}
    for key, name, primary in zip(KEYS, routes(kv), primaries, strict=True):
        replicas = [link.name for link in router.replicas(f"default\0{key}".encode())]
        assert name == (chosen if chosen in replicas else primary)
    router.links[chosen].note_serving(False)
    assert chosen not in routes(kv)
    assert all(isinstance(item, kvclient.Item) for item in (await kv.put_many(dict.fromkeys(KEYS, 1))).values())
