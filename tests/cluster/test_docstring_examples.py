"""Runs the examples that `help()` shows for the calls of both clients.

An example has the names `kvclient` and `kv`, and starts with empty stores. It must print exactly the texts of its
`# prints: TEXT` comments.
"""

import ast
import inspect
import re
from textwrap import dedent

import pytest

import kvclient
import kvclient.sync

MOST_USED = {"connect", "get", "put", "delete", "update", "incr", "scan", "transact", "atomically", "lock", "watch"}


def examples(module):
    calls = {"connect": module.connect, **dict(inspect.getmembers(module.Kv, inspect.isfunction))}
    found = {
        name: re.search(r"^Example:\n((?:    .*\n|\n)+)", f"{inspect.getdoc(call)}\n", re.M)
        for name, call in calls.items()
    }
    return {name: dedent(match[1]) for name, match in found.items() if match}


def test_both_clients_have_examples_for_the_same_calls_including_the_most_used():
    assert examples(kvclient).keys() == examples(kvclient.sync).keys() >= MOST_USED


def test_no_example_of_the_blocking_client_has_await():
    assert [name for name, code in examples(kvclient.sync).items() if re.search(r"\b(await|async)\b", code)] == []


@pytest.mark.slow
@pytest.mark.parametrize("name", examples(kvclient))
async def test_an_example_of_the_async_client_prints_what_it_says(shared_cluster, monkeypatch, capsys, name):
    monkeypatch.setenv("KVNODE_URL", f"kvnode://{shared_cluster.addresses[0]}/async-{name}?timeout=30")
    code = examples(kvclient)[name]
    async with kvclient.connect() as kv:
        compiled = compile(code, name, "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
        await eval(compiled, {"kvclient": kvclient, "kv": kv})  # noqa: S307
    assert capsys.readouterr().out.splitlines() == re.findall(r"# prints: (.*)", code) != []


@pytest.mark.slow
@pytest.mark.parametrize("name", examples(kvclient.sync))
def test_an_example_of_the_blocking_client_prints_what_it_says(shared_cluster, monkeypatch, capsys, name):
    monkeypatch.setenv("KVNODE_URL", f"kvnode://{shared_cluster.addresses[0]}/sync-{name}?timeout=30")
    code = examples(kvclient.sync)[name]
    with kvclient.sync.connect() as kv:
        exec(code, {"kvclient": kvclient, "kv": kv})
    assert capsys.readouterr().out.splitlines() == re.findall(r"# prints: (.*)", code) != []
