"""Issuing and renewing certificates, and rotating the CA (S3, S7)."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from kvclient.errors import ConfigError
from kvnode.config import Config, NodeConfig, local
from kvnode.server.security import certificates
from kvnode.server.security.credentials import Credentials
from kvnode.util import files


@pytest.fixture
def config(tmp_path: Path) -> Iterator[Config]:
    before = os.umask(files.UMASK)
    yield replace(local(2, tmp_path), cluster_name="søk & co")
    os.umask(before)


def test_valid_certificates_are_not_reissued(config: Config) -> None:
    assert certificates.make(config, users=["shop"]) == ["n1", "n2", "shop"]
    assert certificates.make(config, users=["shop"]) == []
    config.pair("n2")[0].unlink()
    assert certificates.make(config) == ["n2"]


def test_certificate_is_reissued_when_the_host_changes(config: Config) -> None:
    certificates.make(config)
    assert certificates.make(replace(config, nodes=(config.nodes[0], NodeConfig("n2", "bücher", 1)))) == ["n2"]


@pytest.mark.parametrize("name", ["n1", "ca"])
def test_user_name_cannot_collide_with_other_certificate_files(config: Config, name: str) -> None:
    with pytest.raises(ConfigError, match=name):
        certificates.make(config, users=[name])


def test_expiring_certificate_is_reissued(config: Config) -> None:
    certificates.make(config, days=365)
    credentials = Credentials(config, "n1")
    assert not credentials.is_expiring
    config.pair("n1")[0].unlink()
    certificates.make(config, days=0)
    with pytest.raises(ConfigError, match="certificate has expired"):
        credentials.renew()
    assert not credentials.is_expiring, "the previous certificate stays in use"
    assert certificates.make(config) == ["n1"]
    assert credentials.renew()


def test_ca_rotation_keeps_all_nodes_trusted_through_its_three_steps(config: Config) -> None:
    certificates.make(config)
    nodes = Credentials(config, "n1"), Credentials(config, "n2")
    first = nodes[0].accepting.get_ca_certs()
    certificates.create_ca(config)
    assert [node.renew() for node in nodes] == [True, True]
    assert len(nodes[0].accepting.get_ca_certs()) == 2
    assert certificates.make(config) == ["n1", "n2"]
    assert [node.renew() for node in nodes] == [True, True]
    old = {"issuer": first[0]["subject"]}
    assert nodes[0].trusts(old)
    certificates.remove_old_cas(config)
    assert [node.renew() for node in nodes] == [True, True]
    assert not nodes[0].trusts(old)
    assert nodes[0].trusts({}), "a peer without a certificate is authenticated by its token"


def test_local_node_that_missed_a_ca_rotation_gets_a_new_certificate(config: Config) -> None:
    """The node was not in the cluster file when the CA was rotated."""
    Credentials(config, "n2")
    certificate = config.pair("n2")[0]
    before = certificate.read_text()
    certificates.create_ca(config)
    certificates.make(replace(config, nodes=config.nodes[:1]))
    certificates.remove_old_cas(replace(config, nodes=config.nodes[:1]))
    assert certificate.read_text() == before
    Credentials(config, "n2")
    assert certificate.read_text() != before
    certificate.write_text("broken")
    Credentials(config, "n2")
    assert certificate.read_text().startswith("-----BEGIN CERTIFICATE-----")


def test_nothing_is_issued_without_the_ca_key(config: Config) -> None:
    certificates.make(config)
    config.ca.with_suffix(".key").unlink()
    config.pair("n1")[0].unlink()
    remedy = r"ca\.key is missing; run `kvnode certs` on the machine where the CA was created, and copy"
    with pytest.raises(ConfigError, match=remedy):
        certificates.make(config)
    with pytest.raises(ConfigError, match=remedy):
        Credentials(config, "n1")


def test_certificate_is_not_issued_automatically_for_a_non_loopback_node(config: Config) -> None:
    config = replace(config, nodes=(NodeConfig("n1", "10.0.0.1", 7401),))
    with pytest.raises(ConfigError, match=r"that has ca\.key, and copy ca\.pem, n1\.pem and n1\.key"):
        Credentials(config, "n1")


def test_old_ca_cannot_be_removed_while_nodes_still_depend_on_it(config: Config) -> None:
    certificates.make(config)
    certificates.create_ca(config)
    with pytest.raises(ConfigError, match="n1, n2 would be locked out"):
        certificates.remove_old_cas(config)


def test_key_and_certificate_mismatched_by_a_crash_are_reissued(config: Config) -> None:
    certificates.make(config)
    config.pair("n2")[1].replace(config.pair("n1")[1])
    assert certificates.make(config) == ["n1"], "a key that is not here may have been moved to its host"


def test_corrupt_ca_is_reported_with_its_file_names(config: Config) -> None:
    certificates.create_ca(config)
    config.ca.write_text("broken")
    with pytest.raises(ConfigError, match=r"ca\.pem or ca\.key is corrupt"):
        certificates.make(config)


def test_certificate_expires_no_later_than_its_ca(config: Config, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(certificates, "CA_DAYS", 2)
    certificates.make(config, days=365)
    assert Credentials(config, "n1").ends_s <= time.time() + 2 * 86_400


def test_one_renewal_covers_every_certificate_that_it_extends(config: Config) -> None:
    certificates.make(config, days=200)
    assert certificates.make(config, days=900, users=["long"]) == ["long"]
    assert certificates.make(config, days=1, users=["shop"]) == ["shop"]
    assert certificates.make(config, users=["long", "shop"]) == ["n1", "n2", "shop"]


@pytest.mark.slow
def test_the_gateway_warns_once_of_its_expiring_certificate(config: Config, caplog: pytest.LogCaptureFixture) -> None:
    from kvnode.dapr.tls import ServerCertificate

    certificates.make(config, days=0.01)
    ServerCertificate(*config.pair("n1")).wrap(asyncio.Protocol())
    assert caplog.text.count("n1.pem expires on") == 1
