"""Runs the Django shop of docs/examples under gunicorn, and kills each node in turn under load."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from functools import partial

import pytest
import requests
from support.applications import WAIT_S, Load, gunicorn, require, restart, url_of
from support.real_clusters import ROOT, RealCluster

import kvclient.sync
from kvnode import config
from kvnode.local import daemon, plan

pytestmark = pytest.mark.extras

SHOP = ROOT / "docs/examples/django_shop"
CUPS = 1_000_000
TEAPOTS_PER_NODE = 25


@pytest.fixture
def cluster(tmp_path):
    """The cluster of the shop's own file, on free ports."""
    require("django", "gunicorn", "limits")
    shop = plan.on_free_ports(replace(config.load(SHOP / "cluster.toml"), data_dir=tmp_path / "cluster"))
    assert [shop.stores[name].when_full for name in ("cache", "logins")] == ["evict", "refuse"]
    with daemon.cluster(shop):
        yield RealCluster(shop)


class Customer:
    def __init__(self, site: str, name: str) -> None:
        self._site, self._name = site, name
        self._http = requests.Session()
        self.cart: Counter[str] = Counter()
        self.cups_left: list[int] = []
        assert self._http.post(f"{site}/login", {"name": name}, timeout=WAIT_S).status_code == 200

    def shop(self) -> None:
        for product, statuses in (("cup", {200}), ("teapot", {200, 409})):
            response = self._http.post(f"{self._site}/buy/{product}", timeout=WAIT_S)
            assert response.status_code in statuses
            if response.ok:
                self.cart[product] += 1
            if product == "cup":
                self.cups_left.append(response.json()["left"])
        page = self._http.get(self._site, timeout=WAIT_S).json()
        assert (page["user"], page["cart"], set(page["stock"])) == (self._name, self.cart, {"cup", "teapot"})


def log_in_again(site: str, statuses: Counter[int]) -> None:
    statuses[requests.post(f"{site}/login", {"name": "eve"}, timeout=WAIT_S).status_code] += 1


def test_no_request_fails_no_user_is_logged_out_and_nothing_is_oversold(cluster: RealCluster, capfd) -> None:
    logins: Counter[int] = Counter()
    with (
        kvclient.sync.connect(cluster.addresses, consistency="strong") as kv,
        gunicorn(SHOP, "--log-level=warning", "wsgi", KVNODE_URL=url_of(cluster)) as site,
    ):
        kv.put_many({"stock/cup": CUPS, "stock/teapot": 0}, raise_errors=True)
        customers = [Customer(site, f"customer{number}") for number in range(5)]
        customers[0].shop()
        assert capfd.readouterr().err == ""  # later, the faults may cause warnings
        with Load(*(customer.shop for customer in customers), partial(log_in_again, site, logins)) as load:
            for node in cluster.config.nodes:
                kv.incr("stock/teapot", TEAPOTS_PER_NODE)
                load.advance(2)
                cluster.control("kill", node.id)
                load.advance(10)
                restart(cluster, node.id)
        stock = {product: kv.get(f"stock/{product}").value for product in ("cup", "teapot")}
    sold = sum((customer.cart for customer in customers), Counter())
    assert (sold["teapot"], stock["teapot"]) == (3 * TEAPOTS_PER_NODE, 0)
    assert sorted(left for customer in customers for left in customer.cups_left) == list(range(stock["cup"], CUPS))
    assert logins == {200: 10, 429: logins.total() - 10}
