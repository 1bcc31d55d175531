"""`kvnode import` takes its timeout from the cluster's URL, but not the defaults of a program's writes."""

from __future__ import annotations

import asyncio

import pytest
from click.testing import CliRunner
from support.scripted_cluster import ScriptedCluster

from kvnode.tools.bulk.importing import importer
from kvnode.tools.bulk.importing.report import Report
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


@pytest.mark.parametrize(("options", "hours"), [((), None), (("--ttl", "5h"), 5)])
async def test_the_ttl_of_the_url_does_not_end_the_permanent_keys_of_an_export(cluster, tmp_path, options, hours):
    done = await run(cluster, tmp_path, "ttl=2h", '{"key":"ada","value":1}\n', *options)
    assert (done.exit_code, await hours_left(cluster, "ada")) == (0, hours)


async def test_the_import_names_the_options_of_the_url_that_it_does_not_follow(cluster, tmp_path):
    done = await run(cluster, tmp_path, "ttl=2h&w=1&timeout=9", '{"key": "ada", "value": 1}\n')
    assert "does not follow the URL's w, ttl;" in done.stderr


async def test_first_write_in_the_url_does_not_keep_an_import_from_overwriting(cluster, tmp_path):
    kv = await cluster.connect(consistency="strong")
    await kv.put("ada", "stored")
    done = await run(cluster, tmp_path, "concurrency=first-write", '{"key": "ada", "value": 1}\n')
    assert (done.exit_code, (await kv.get("ada")).value) == (0, 1)


@pytest.mark.parametrize(("options", "timeout_s"), [((), 90), (("--timeout", "5"), 5)])
def test_the_url_gives_the_default_timeout_but_does_not_weaken_the_writes(monkeypatch, options, timeout_s):
    jobs = []
    monkeypatch.setattr(importer, "run_import", lambda job, _: jobs.append(job) or Report(job.store))
    CliRunner().invoke(
        import_, ["-", *options], env={"KVNODE_URL": "kvnode://127.0.0.1:1?timeout=90&consistency=eventual"}
    )
    assert [(job.timeout, job.consistency) for job in jobs] == [(timeout_s, "strong")]
