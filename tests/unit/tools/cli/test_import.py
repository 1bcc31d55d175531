"""`kvnode import` honours the options of the cluster's URL."""

from __future__ import annotations

import asyncio
import json

import pytest
from click.testing import CliRunner
from support.scripted_cluster import ScriptedCluster

from kvnode.tools.bulk.importing import importer
from kvnode.tools.cli.import_ import import_


@pytest.fixture
async def cluster():
    scripted = ScriptedCluster()
    await scripted.start()
    yield scripted
    await scripted.close()


async def run(cluster, folder, query, text, *options):
    (file := folder / "data.json").write_text(text)
    url = f"kvnode://{cluster.nodes[0].address}?{query}"
    return await asyncio.to_thread(CliRunner().invoke, import_, [str(file), *options], env={"KVNODE_URL": url})


async def hours_left(cluster, key):
    item = await (await cluster.connect()).get(key, consistency="strong")
    return item.expires_at and round((item.expires_at - item.created_at).total_seconds() / 3600)


@pytest.mark.parametrize(("options", "hours"), [((), 2), (("--ttl", "5h"), 5), (("--ttl", "never"), None)])
async def test_the_ttl_of_the_url_is_the_default_of_the_option(cluster, tmp_path, options, hours):
    done = await run(cluster, tmp_path, "ttl=2h", '{"key": "ada", "value": 1}\n', *options)
    assert (done.exit_code, await hours_left(cluster, "ada")) == (0, hours)


async def test_the_ttl_of_the_url_ends_only_the_keys_of_etcd_that_have_a_lease(cluster, tmp_path):
    entries = [{"key": "YQ==", "value": "MQ==", "lease": 7}, {"key": "Yg==", "value": "MQ=="}]
    done = await run(cluster, tmp_path, "ttl=2h", json.dumps({"header": {"cluster_id": 1}, "kvs": entries, "count": 2}))
    assert (done.exit_code, await hours_left(cluster, "a"), await hours_left(cluster, "b")) == (0, 2, None)


async def test_first_write_in_the_url_keeps_an_existing_key(cluster, tmp_path):
    kv = await cluster.connect(consistency="strong")
    await kv.put("ada", "stored")
    done = await run(cluster, tmp_path, "concurrency=first-write", '{"key": "ada", "value": 1}\n')
    assert (done.exit_code, (await kv.get("ada")).value) == (importer.REFUSED, "stored")


@pytest.mark.parametrize(
    ("options", "expected"), [((), (90, "quorum")), (("--timeout", "5", "--consistency", "strong"), (5, "strong"))]
)
def test_an_option_overrides_the_timeout_and_the_consistency_of_the_url(monkeypatch, options, expected):
    jobs = []
    monkeypatch.setattr(importer, "run_import", lambda job, _: jobs.append(job) or importer.Report(job.store))
    CliRunner().invoke(
        import_, ["-", *options], env={"KVNODE_URL": "kvnode://127.0.0.1:1?timeout=90&consistency=quorum"}
    )
    assert [(job.timeout, job.consistency) for job in jobs] == [expected]
