"""Mistyped store names: the client's warning, and the cluster setting that refuses undeclared stores."""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import pytest
from support.scripted_cluster import ScriptedCluster

from kvclient import InvalidRequest, Kv, Put
from kvclient.net.addressing.store_names import closest
from kvnode import config


@pytest.fixture
async def typed() -> AsyncIterator[ScriptedCluster]:
    scripted = ScriptedCluster(merging=("counter",))
    await scripted.start()
    yield scripted
    await scripted.close()


@pytest.mark.parametrize(
    ("name", "meant"),
    [("sesions", "sessions"), ("SESSIONS", "sessions"), ("session", "sessions"), ("orders", None), ("shard2", None)],
)
def test_only_a_similar_name_counts_as_mistyped(name: str, meant: str | None) -> None:
    assert closest(name, ["default", "sessions", "shard1"]) == meant


async def test_a_client_warns_once_per_name(typed: ScriptedCluster, caplog: pytest.LogCaptureFixture) -> None:
    kv = await typed.connect()
    for name in ("countr", "counter", "orders", "countr"):
        kv.session().store(name)
    (warning,) = [record.getMessage() for record in caplog.records if record.name.startswith("kvclient")]
    assert "'countr' is not declared" in warning
    assert "did you mean 'counter'?" in warning


async def test_an_undeclared_store_works_if_no_module_can_be_imported(kv: Kv, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setitem(sys.modules, "difflib", None)
        orders = kv.store("orders")
    assert (await orders.put("k", 1)).value == 1


async def test_nodes_refuse_every_request_for_a_key_of_an_undeclared_store(typed: ScriptedCluster) -> None:
    world = typed.world
    world.config = replace(world.config, undeclared_stores="refuse")
    for index in range(3):
        world.restart(index)
        world.run()
    kv = await typed.connect()
    other = kv.store("other")
    for call in (
        lambda: other.put("k", 1),
        lambda: other.put("k", 1, consistency="strong"),
        lambda: other.get("k"),
        lambda: kv.transact({"a": Put(1), ("other", "k"): Put(1)}),
    ):
        with pytest.raises(InvalidRequest, match="store 'other' is not declared"):
            await call()
    assert await kv.get("a", consistency="strong") is None
    await kv.transact({"a": Put(1), "b": Put(2)})
    assert (await kv.get("b", consistency="strong")).value == 2


def test_the_setting_is_saved(tmp_path: Path) -> None:
    usual = config.local(3, tmp_path)
    strict = replace(usual, undeclared_stores="refuse")
    assert config.parse(strict.to_toml(), tmp_path) == strict


async def test_a_program_that_has_not_configured_logging_sees_warnings(
    kv: Kv, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr("logging.root.handlers", [])
        kv.store("defualt")
    assert "did you mean 'default'?" in capsys.readouterr().err


@pytest.mark.parametrize("name", ["accounts", "assets", "seats", "countries", "faults", "teststore", "billings"])
def test_an_everyday_name_is_no_mistake_for_a_store_that_the_user_did_not_declare(name: str) -> None:
    assert closest(name, config.local(3).stores) is None


@pytest.mark.parametrize("name", ["counter", "Counters", "coutners", "countters", "coumters", "count_ers"])
def test_a_slip_in_the_name_of_such_a_store_is_a_mistake(name: str) -> None:
    assert closest(name, config.local(3).stores) == "counters"
