"""A setting is declared once. These tests name what a new declaration lacks, and check what follows from it (R197)."""

from __future__ import annotations

import asyncio
import tomllib
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from types import SimpleNamespace

import pytest
from cluster import surface
from simulation.small import CONFIG, inside, serving

import kvclient
from kvclient.wire.handshake import VERSION
from kvclient.wire.stores import NOT_INHERITED
from kvnode.config import StoreConfig, parse, schema, store_tables
from kvnode.config.descriptions import describe
from kvnode.config.tables import OWN_FIELDS, TABLES
from kvnode.server import messages as m
from kvnode.tools.admin import store_settings
from kvnode.tools.bulk.backup import declare
from kvnode.tools.bulk.backup.archive import Tally
from scripts.harness.simulator.mutants.store_settings import new_settings_ignore_old_nodes, unused_settings_are_written

CACHE = StoreConfig(durability="os", bytes_max=1 << 20, when_full="evict", hash_tags=True)


@pytest.mark.parametrize("heading", TABLES)
def test_a_setting_that_no_release_has_states_the_current_version(heading):
    released = surface.recorded()
    for key, (_, spec) in schema.table_fields(TABLES[heading]).items():
        is_released = f"setting {heading} {key}" in released
        assert is_released or spec.since == VERSION, f"declare {key} with since={VERSION}"


def test_a_setting_without_a_description_is_named():
    with pytest.raises(ValueError, match=r"Undescribed\.size has no description"):
        describe(Undescribed)


@dataclass
class Undescribed:
    size: int = schema.integer(1, 0, 9)


def test_the_client_and_core_know_which_settings_are_not_inherited():
    assert NOT_INHERITED == OWN_FIELDS, "update kvclient/wire/stores.py"
    assert NOT_INHERITED.keys() <= store_tables.FIELDS.keys(), "their fields must be named like their keys"


@pytest.fixture
def new_ttl(monkeypatch):
    """Treat `ttl` as a setting that the running nodes do not know yet."""
    field, spec = schema.table_fields(StoreConfig)["ttl"]
    spec = replace(spec, since=VERSION + 1)
    monkeypatch.setattr(field, "metadata", {schema._SPEC: spec})
    monkeypatch.setitem(store_tables._SPECS, "ttl", (field, spec))
    monkeypatch.setitem(store_tables.OMITTED, "ttl", 0)


@pytest.mark.usefixtures("new_ttl")
def test_an_unused_new_setting_is_not_written():
    assert "ttl" not in tomllib.loads(CONFIG.to_toml())["stores"]["default"]
    assert "ttl" not in store_tables.portable(store_tables.to_tables(CONFIG.stores))["default"]


@pytest.mark.usefixtures("new_ttl")
def test_a_store_can_override_a_new_setting_with_its_default():
    stores = {"default": StoreConfig(ttl_s=60), "lasting": StoreConfig("lasting")}
    assert parse(replace(CONFIG, stores=stores).to_toml(), Path()).stores == stores
    tables = store_tables.to_tables(stores)
    summary = SimpleNamespace(
        settings=store_tables.portable({name: schema.to_table(store) for name, store in stores.items()}),
        stores={"lasting": Tally("value")},
    )
    assert declare.missing_tables({"default": tables["default"]}, summary, ["lasting"]) == {
        "lasting": tables["lasting"]
    }


@pytest.mark.usefixtures("new_ttl")
@inside(lambda: serving(CONFIG))
async def test_a_new_setting_is_refused_while_a_node_would_ignore_it(world):
    async with kvclient.connect(world.addresses) as kv:
        await asyncio.sleep(0.3)  # until it has a link to every node

        async def refusal(table):
            request = store_settings.message(m.DECLARE_STORES, {"s": table})
            reply = await kv._pool.links["n1"].send_request(request, kv._pool.loop.time() + 10)
            return reply.stats.get("refused", "")

        text = await refusal({"ttl": 9})
        assert "can have ttl = 9 only when every node supports it; upgrade and start n2 and n3" in text
        assert not await refusal({"ttl": 0, "w": 2})


@pytest.mark.patches
@pytest.mark.usefixtures("new_ttl")
@pytest.mark.parametrize(
    ("mutant", "test"),
    [
        (unused_settings_are_written, test_an_unused_new_setting_is_not_written),
        (new_settings_ignore_old_nodes, test_a_new_setting_is_refused_while_a_node_would_ignore_it),
    ],
)
def test_a_mutant_is_caught(mutant, test, monkeypatch):
    mutant(monkeypatch)
    with pytest.raises(AssertionError, match="ttl"):
        test()


@inside(lambda: serving(replace(CONFIG, stores={"default": CACHE})))
async def test_stores_reports_every_setting_of_declared_and_undeclared_stores(world):
    async with kvclient.connect(world.addresses, consistency="strong") as kv:
        await kv.store("other").put("k", 1)
        found = await kv.stores(complete=True)
    for store in (CACHE, CACHE.inherited_by("other")):
        reported = {"w": 2, "w_is_majority": True, "r": 1, "r_is_majority": True, "has_keys": store is not CACHE}
        assert found[store.name] | {"name": store.name} == asdict(store) | reported
