"""The budget settings of a store (R130)."""

from pathlib import Path

import pytest

from kvclient.errors import ConfigError
from kvnode import config
from kvnode.config import store_tables
from kvnode.core.store_record import NO_BUDGET, differences
from kvnode.server.cluster.view import View

HEAD = '[cluster]\nname = "c"\n[[nodes]]\nid = "n1"\nhost = "127.0.0.1"\nport = 1\n[stores.default]\nreplicas = 1\n'
EVICTS = 'bytes_max = 1000\nwhen_full = "evict"\n'


def parse(text):
    return config.parse(HEAD + text, Path("/data"))


def test_no_store_inherits_the_budget_of_the_default_store():
    parsed = parse(EVICTS + "[stores.sessions]\n")
    view = View(parsed, 0)
    stores = [view.of(name + b"\0k").store for name in (b"default", b"sessions", b"undeclared")]
    assert [(store.bytes_max, store.when_full) for store in stores] == [(1000, "evict"), (0, "refuse"), (0, "refuse")]
    changes = differences(store_tables.to_tables(parse(EVICTS).stores), store_tables.to_tables(parsed.stores))
    assert [change.describe() for change in changes] == ["[stores.sessions] is added"]
    assert {key: store_tables.DEFAULTS[key] for key in config.BUDGET_KEYS} == NO_BUDGET


@pytest.mark.parametrize(
    ("text", "store", "grace_s"),
    [
        ("[stores.cache]\n" + EVICTS, "cache", 60),
        ("[stores.cache]\ngc_grace = 90\n" + EVICTS, "cache", 90),
        ("gc_grace = 90\n[stores.cache]\n" + EVICTS, "cache", 90),
        ("[stores.cache]\nbytes_max = 1000\n", "cache", 86_400),
        (EVICTS, "default", 86_400),
    ],
)
def test_a_store_that_evicts_defaults_to_the_shortest_grace(text, store, grace_s):
    assert parse(text).stores[store].gc_grace_s == grace_s


@pytest.mark.parametrize(
    ("text", "reason"), [('when_full = "evict"', "needs a budget"), (EVICTS + 'type = "set"', 'type = "set"')]
)
def test_a_store_that_cannot_evict_is_rejected(text, reason):
    with pytest.raises(ConfigError, match=reason):
        parse("[stores.cache]\n" + text)


def test_a_saved_file_keeps_a_budget():
    parsed = parse("[stores.cache]\n" + EVICTS)
    assert config.parse(parsed.to_toml(), Path("/data")).stores == parsed.stores
