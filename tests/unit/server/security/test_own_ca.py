"""With the operator's own CA, errors name the real cause, and no supplied file is overwritten (S3)."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID

from kvclient.errors import ConfigError
from kvclient.net.addressing import credentials as client
from kvclient.net.addressing.tls import make_uri
from kvnode import config as configuration
from kvnode.config import Config
from kvnode.dapr.tls import ServerCertificate
from kvnode.server.security import certificates
from kvnode.server.security.credentials import Credentials
from kvnode.tools.cli.security import certs
from kvnode.util import files

PEM, DER = serialization.Encoding.PEM, serialization.Encoding.DER
CLUSTER = """
[cluster]
name = "firm"
[[nodes]]
id = "n1"
host = "127.0.0.1"
port = 7401
[stores.default]
replicas = 1
[security]
certs = "pki"
"""


def new_key() -> ec.EllipticCurvePrivateKey:
    return ec.generate_private_key(ec.SECP256R1())


CA_KEY, KEY = new_key(), new_key()
URI = x509.SubjectAlternativeName([x509.UniformResourceIdentifier(make_uri("firm", "node", "n1"))])


def key_file(key: Any, password: bytes = b"", encoding: Any = PEM) -> bytes:
    protection = serialization.BestAvailableEncryption(password) if password else serialization.NoEncryption()
    return bytes(key.private_bytes(encoding, serialization.PrivateFormat.PKCS8, protection))


def cert_file(
    *extensions: x509.ExtensionType,
    name: str = "n1",
    key: Any = KEY,
    issuer: str = "Firm CA",
    signer: Any = CA_KEY,
    days: tuple[int, int] = (-30, 90),
    encoding: Any = PEM,
) -> bytes:
    names = (x509.Name.from_rfc4514_string(f"CN={each}") for each in (issuer, name))
    begins, ends = (datetime.now(UTC) + timedelta(days=each) for each in days)
    builder = x509.CertificateBuilder(next(names), next(names), key.public_key(), 1, begins, ends)
    for extension in extensions:
        builder = builder.add_extension(extension, critical=False)
    return builder.sign(signer, hashes.SHA256()).public_bytes(encoding)


def ca_file(key: Any = CA_KEY, **options: Any) -> bytes:
    return cert_file(x509.BasicConstraints(True, None), name="Firm CA", key=key, signer=key, **options)


GOOD = {"ca.pem": ca_file(), "n1.pem": cert_file(URI), "n1.key": key_file(KEY)}
MISTAKES: dict[str, dict[str, bytes | None]] = {
    "CN=n1 in n1.pem expired on .* from your CA": {"n1.pem": cert_file(URI, days=(-30, -1))},
    "CN=Firm CA in ca.pem expired on": {"ca.pem": ca_file(days=(-30, -1))},
    "n1.pem is not yet valid": {"n1.pem": cert_file(URI, days=(1, 90))},
    "n1.key is encrypted with a password": {"n1.key": key_file(KEY, b"sesame")},
    "n1.key is not the key of": {"n1.key": key_file(new_key())},
    "n1.key has no private key in PEM": {"n1.key": key_file(KEY, encoding=DER)},
    "n1.pem has no certificate in PEM": {"n1.pem": cert_file(URI, encoding=DER)},
    "ca.pem has no certificate in PEM": {"ca.pem": ca_file(encoding=DER)},
    "issuer CN=Other is not in ca.pem": {"n1.pem": cert_file(URI, issuer="Other", signer=new_key())},
    "serverAuth or clientAuth": {"n1.pem": cert_file(URI, x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]))},
    "kvnode://firm/node/n1; it needs that URI": {"n1.pem": cert_file()},
    "n1.pem is missing": {"n1.pem": None},
    "n1.key is missing": {"n1.key": None},
    "ca.pem is missing": {"ca.pem": None},
}
COMMANDS: tuple[Callable[[Config], object], ...] = (
    certificates.make,
    certificates.create_ca,
    certificates.remove_old_cas,
    lambda config: Credentials(config, "n1"),
)


@pytest.fixture
def config(tmp_path: Path) -> Iterator[Config]:
    before = os.umask(files.UMASK)
    (tmp_path / "cluster.toml").write_text(CLUSTER)
    (tmp_path / "pki").mkdir()
    yield configuration.load(tmp_path / "cluster.toml")
    os.umask(before)


def install(config: Config, contents: dict[str, Any]) -> dict[str, bytes]:
    present = {name: data for name, data in contents.items() if data is not None}
    for name, data in present.items():
        (config.ca.parent / name).write_bytes(data)
    return present


def read(config: Config) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in config.ca.parent.iterdir() if path.suffix != ".lock"}


def run_all(config: Config) -> None:
    for command in COMMANDS:
        with suppress(ConfigError):
            command(config)


@pytest.mark.sampled(13)
@pytest.mark.parametrize("ca_key", [None, key_file(CA_KEY)], ids=["without ca.key", "with ca.key"])
@pytest.mark.parametrize("cause", MISTAKES)
def test_a_mistake_is_named_and_no_file_changes(config: Config, cause: str, ca_key: bytes | None) -> None:
    supplied = install(config, GOOD | MISTAKES[cause] | {"ca.key": ca_key})
    with pytest.raises(ConfigError, match=cause):
        Credentials(config, "n1")
    assert read(config) == supplied
    run_all(config)
    assert read(config).items() >= supplied.items()


def test_a_key_that_others_can_read_is_named_as_the_cause(config: Config) -> None:
    install(config, GOOD)
    config.pair("n1")[1].chmod(0o644)
    with pytest.raises(ConfigError, match="chmod 600"):
        Credentials(config, "n1")


@pytest.mark.parametrize("name", ["n1.key", "n1.pem", "ca.key", "n1.key.new", "ca.key.new"])
def test_a_file_supplied_among_generated_ones_is_kept(config: Config, name: str) -> None:
    certificates.make(config, days=0)
    supplied = install(config, {name: GOOD.get(name, GOOD["n1.key"])})
    run_all(config)
    assert read(config)[name] == supplied[name]


def test_a_certificate_that_the_operator_signed_with_the_generated_ca_is_kept(config: Config) -> None:
    certificates.make(config)
    signer = serialization.load_pem_private_key(read(config)["ca.key"], None)
    issuer = x509.load_pem_x509_certificate(config.ca.read_bytes()).subject.rfc4514_string().removeprefix("CN=")
    install(config, {"n1.pem": cert_file(URI, issuer=issuer, signer=signer, days=(-30, 1)), "n1.key": GOOD["n1.key"]})
    assert certificates.make(config) == []
    assert read(config)["n1.key"] == GOOD["n1.key"]


def test_a_link_to_a_missing_file_is_kept(config: Config) -> None:
    certificates.create_ca(config)
    config.pair("n1")[1].symlink_to("unmounted/n1.key")
    assert certificates.make(config) == []
    assert config.pair("n1")[1].is_symlink()


def test_an_appended_ca_survives_the_rotation_of_the_generated_one(config: Config) -> None:
    certificates.make(config)
    first = config.ca.read_bytes()
    config.ca.write_bytes(first + GOOD["ca.pem"])
    for step in (certificates.create_ca, certificates.make, certificates.remove_old_cas):
        step(config)
    assert GOOD["ca.pem"] in config.ca.read_bytes()
    assert first not in config.ca.read_bytes()


def test_certificates_that_kvnode_issued_with_the_operators_ca_are_renewed(config: Config) -> None:
    install(config, {"ca.pem": GOOD["ca.pem"], "ca.key": key_file(CA_KEY)})
    assert certificates.make(config, days=0) == ["n1"]
    assert certificates.make(config) == ["n1"]
    assert not Credentials(config, "n1").is_expiring


def test_generated_files_without_a_record_are_renewed(config: Config) -> None:
    """Release 0.2 kept no record."""
    certificates.make(config, days=0)
    config.ca.with_suffix(".issued").unlink()
    certificates.create_ca(config)
    assert certificates.make(config) == ["n1"]


def test_a_crash_between_key_and_certificate_is_repaired(config: Config) -> None:
    certificates.make(config, days=0)
    config.ca.with_suffix(".issued").unlink()
    old = read(config)["n1.pem"]
    certificates.make(config)
    install(config, {"n1.pem": old})
    assert certificates.make(config) == ["n1"]


def test_the_reason_why_the_operators_ca_cannot_sign_is_named(config: Config) -> None:
    rsa_key = rsa.generate_private_key(65537, 2048)
    for cause, contents in {
        "missing: n1.pem; .* is your own CA": {"ca.pem": GOOD["ca.pem"]},
        "ca.key is encrypted": {"ca.key": key_file(CA_KEY, b"sesame")},
        "only with an EC key": {"ca.pem": ca_file(rsa_key), "ca.key": key_file(rsa_key)},
    }.items():
        install(config, contents)
        with pytest.raises(ConfigError, match=cause):
            Credentials(config, "n1")


def test_the_gateway_and_the_client_name_an_encrypted_key(config: Config) -> None:
    install(config, GOOD | {"n1.key": key_file(KEY, b"sesame")})
    with pytest.raises(ConfigError, match="encrypted with a password"):
        ServerCertificate(*config.pair("n1"))
    with pytest.raises(ConfigError, match="encrypted with a password"):
        client.find(config.ca, *config.pair("n1"))


def test_the_certs_command_reports_supplied_files_and_fails_if_they_are_unusable(config: Config) -> None:
    arguments = ["--config", str(config.ca.parents[1] / "cluster.toml")]
    install(config, GOOD)
    result = CliRunner().invoke(certs, arguments)
    assert result.exit_code == 0
    assert "did not generate the files of n1" in result.output
    install(config, {"n1.pem": cert_file(URI, days=(-30, -1))})
    result = CliRunner().invoke(certs, arguments)
    assert result.exit_code != 0
    assert "expired on" in f"{result.output}{result.exception}"
    assert "still valid" not in result.output


def test_an_issued_certificate_names_the_key_identifier_of_the_operators_ca(config: Config) -> None:
    identifier = x509.SubjectKeyIdentifier(b"not the SHA-1 of key")
    ca = cert_file(x509.BasicConstraints(True, None), identifier, name="Firm CA", key=CA_KEY)
    install(config, {"ca.pem": ca, "ca.key": key_file(CA_KEY)})
    assert "n1" in certificates.make(config)
    issued = x509.load_pem_x509_certificate(config.pair("n1")[0].read_bytes())
    authority = issued.extensions.get_extension_for_class(x509.AuthorityKeyIdentifier).value
    assert authority.key_identifier == identifier.digest
    Credentials(config, "n1")
