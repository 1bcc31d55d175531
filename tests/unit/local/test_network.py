"""Fault requests affect exactly the links that they name."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from kvclient.errors import ConfigError
from kvnode import config as configuration
from kvnode.config import Config
from kvnode.local.network import NODES_MAX, Network
from kvnode.local.proxy import CLEAR, Condition
from kvnode.local.statefile import LocalError
from kvnode.server.process import process

BOTH = [["n1", "n2"], ["n2", "n1"]]


@pytest.fixture
def config(tmp_path: Path) -> Config:
    return configuration.local(3, tmp_path)


def dialled(network: Network, names: str) -> list[dict[str, tuple[str, int]]]:
    return [process._peers(network.variables()[process.PEERS_VARIABLE], name) for name in names.split()]


async def test_each_pair_of_nodes_has_its_own_proxy_port(config: Config) -> None:
    async with Network(config) as network:
        result = dialled(network, "n1 n2 n3")
    assert [sorted(peers) for peers in result] == [["n2", "n3"], ["n1", "n3"], ["n1", "n2"]]
    assert len({address for peers in result for address in peers.values()}) == 6


async def test_a_joining_node_gets_proxies_and_existing_proxies_keep_their_ports(config: Config) -> None:
    async with Network(config) as network:
        before = dialled(network, "n1 n2 n3")
        await network.add("n4", ("127.0.0.1", 4711))
        result = dialled(network, "n1 n2 n3 n4")
        network.handle({"do": "cut", "links": [["n4", "n1"]]})
        await network.add("n4", ("127.0.0.1", 4712))  # the node left and is rejoining
        assert dialled(network, "n1 n2 n3 n4") == result
        assert network.cuts == [("n4", "n1")]
    assert [sorted(set(after) - set(peers)) for peers, after in zip(before, result, strict=False)] == [["n4"]] * 3
    assert all(after.items() >= peers.items() for peers, after in zip(before, result, strict=False))
    assert sorted(result[3]) == ["n1", "n2", "n3"]


async def test_a_cut_replaces_the_previous_cut_and_leaves_slow_links_slow(config: Config) -> None:
    async with Network(config) as network:
        network.handle({"do": "slow", "links": BOTH, "delay_ms": 100, "jitter_ms": 50, "bytes_per_s": 0})
        network.handle({"do": "cut", "links": [["n1", "n3"]]})
        network.handle({"do": "cut", "links": BOTH})
        assert sorted(network.cuts) == [("n1", "n2"), ("n2", "n1")]
        assert network.links["n1", "n2"].condition == Condition(True, 0.1, 0.05, 0)
        network.handle({"do": "slow", "links": [], "delay_ms": 0, "jitter_ms": 0, "bytes_per_s": 0})
        assert network.links["n1", "n2"].condition == Condition(is_cut=True)


async def test_heal_removes_both_cuts_and_delays(config: Config) -> None:
    async with Network(config) as network:
        network.handle({"do": "cut", "links": BOTH})
        network.handle({"do": "slow", "links": [["n2", "n3"]], "delay_ms": 100, "jitter_ms": 50, "bytes_per_s": 0})
        network.handle({"do": "heal"})
        assert {link.condition for link in network.links.values()} == {CLEAR}


async def test_an_unknown_link_is_rejected_and_nothing_is_cut(config: Config) -> None:
    async with Network(config) as network:
        with pytest.raises(LocalError, match="no link from n1 to n9"):
            network.handle({"do": "cut", "links": [["n1", "n2"], ["n1", "n9"]]})
        assert network.cuts == []


def test_too_many_nodes_for_proxies_are_rejected() -> None:
    with pytest.raises(LocalError, match="too many for --proxied"):
        Network(configuration.local(NODES_MAX + 1))


@pytest.mark.parametrize("text", ["", "n2", "[]", "{}", '{"n1": {"n2": []}}', '{"n1": {"n2": ["localhost", "http"]}}'])
def test_a_node_rejects_a_malformed_peers_file(tmp_path: Path, text: str) -> None:
    file = tmp_path / "peers.json"
    file.write_text(text, "utf-8")
    with pytest.raises(ConfigError):
        process._peers(os.fspath(file), "n1")
