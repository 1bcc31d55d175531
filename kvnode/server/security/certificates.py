"""Issue the cluster's certificates, and renew them before they expire (S2, S3).

Anyone who holds `ca.key` can impersonate any node or user. A certificate identifies its holder by a URI
(`kvclient.net.addressing.tls.make_uri`). Node certificates are valid for both server and client authentication, and
user certificates only for client authentication, so a user cannot impersonate a node's server. Server certificates also
list their host names, for curl, browsers and other clients that do not check the URI.

Keys and certificates that the operator supplied are never replaced (see `provenance`).

A node imports this module, and with it `cryptography`, only when it first starts in a single-machine cluster.
`credentials` loads the certificates; the operator distributes them to the hosts.
"""

from __future__ import annotations

import fcntl
import ipaddress
import logging
import secrets
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from kvclient.errors import ConfigError
from kvclient.net.addressing.files import read_bytes
from kvclient.net.addressing.tls import make_uri
from kvnode.config import GATEWAY_SERVER, Config
from kvnode.config.schema import first_duplicate
from kvnode.server.security import diagnosis, expiry, provenance
from kvnode.util import files

CA_DAYS: Final = 3650
DAYS: Final = 365
_BACKDATE: Final = timedelta(hours=1)
"""Certificates are backdated by this much, to tolerate machines whose clocks are behind."""
_CLIENT_AUTH = ExtendedKeyUsageOID.CLIENT_AUTH
_SERVER_AUTH = ExtendedKeyUsageOID.SERVER_AUTH
_USES: Final = {"node": [_CLIENT_AUTH, _SERVER_AUTH], "user": [_CLIENT_AUTH], "gateway": [_SERVER_AUTH]}
_SIGNS_CERTIFICATES: Final = x509.KeyUsage(
    digital_signature=False,
    content_commitment=False,
    key_encipherment=False,
    data_encipherment=False,
    key_agreement=False,
    key_cert_sign=True,
    crl_sign=False,
    encipher_only=False,
    decipher_only=False,
)
"""The X.509 Key Usage extension of a CA certificate.

Strict verification, which is Python's default, requires this extension and the key identifiers.
"""

Key = ec.EllipticCurvePrivateKey

_log = logging.getLogger("kvnode")


class _Subject(NamedTuple):
    role: str
    name: str
    names: x509.SubjectAlternativeName


def make(config: Config, days: int = DAYS, users: Iterable[str] = ()) -> list[str]:
    """Create the CA if it is missing, and issue every certificate that is missing or needs renewal.

    This covers the nodes, users and gateway of the cluster file, plus the extra `users`. A certificate needs renewal if
    it was signed by another CA, if it was issued for other hosts, or if any of them is close to expiry. A node or user
    is skipped if the operator supplied its certificate or key.

    Returns:
        The names for which certificates were issued.

    Raises:
        ConfigError: The CA is unusable, or a name or host is invalid.
        OSError: A file cannot be read or written.
    """
    with _locked(config):
        subjects = _subjects(config, users)
        own = [subject for subject in subjects if not is_supplied(config, subject.name)]
        if not config.ca.exists() and len(own) < len(subjects):
            name = next(subject.name for subject in subjects if subject not in own)
            raise ConfigError(
                f"{config.ca} is missing, and kvnode did not generate the files of {name}; put the certificate of your"
                " CA there, or move those files away"
            )
        if _has_supplied_ca(config) and _are_all_current(config, own, days):
            return []  # the key of the operator's CA is needed only to issue a certificate
        key, ca = _load_ca(config, missing=[each.name for each in own if not config.pair(each.name)[0].exists()])
        renewed = _renewed_together(config, own, ca, days)
        due = [each for each in own if each.name in renewed or _is_due(*config.pair(each.name), each, ca)]
        contents: dict[Path, bytes] = {}
        for subject in due:
            contents |= _issue(*config.pair(subject.name), subject, key, ca, days)
        if contents:
            provenance.write(config.ca, contents)
    return [subject.name for subject in due]


def _are_all_current(config: Config, subjects: list[_Subject], days: int) -> bool:
    """Return whether each of `subjects` has both of its files, and none needs a new certificate."""
    if not all(path.exists() for each in subjects for path in config.pair(each.name)):
        return False
    trusted = provenance.read_certificates(config.ca)
    if not trusted or any(_is_due(*config.pair(each.name), each, trusted[0]) for each in subjects):
        return False
    return not _renewed_together(config, subjects, trusted[0], days)


def is_supplied(config: Config, name: str) -> bool:
    """Return whether the operator supplied the certificate or the key of a node or user."""
    return bool(provenance.supplied(config.ca, *config.pair(name)))


def check_supplied(config: Config, users: Iterable[str] = ()) -> dict[str, str]:
    """Check the certificates and keys that the operator supplied, as opposed to those that kvnode generated.

    Return a dictionary with an entry for each node or user that has supplied files. It maps the name to the first
    problem with those files, or to "" if there is none.
    """
    problems = {}
    for role, name, _ in _subjects(config, users):
        if is_supplied(config, name):
            pair = config.pair(name)
            problems[name] = (
                diagnosis.node_problem(config.ca, *pair) if role == "node" else diagnosis.pair_problem(*pair)
            )
    return problems


def _has_supplied_ca(config: Config) -> bool:
    return config.ca in provenance.supplied(config.ca, config.ca, config.ca.with_suffix(".key"))


@contextmanager
def _locked(config: Config) -> Iterator[None]:
    """Lock the certificate directory, because the nodes of a local cluster may all start at once."""
    if not _has_supplied_ca(config):  # other programs may need the operator's directory
        files.make_private(config.ca.parent)
    with files.open_own(config.ca.with_suffix(".lock")) as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not config.security.certs:  # otherwise the operator manages the directory
            files.hide_from_git(config.ca.parent, "*")
        yield


def _subjects(config: Config, users: Iterable[str]) -> list[_Subject]:
    def owner(role: str, name: str, hosts: Iterable[str] = ()) -> _Subject:
        uri = x509.UniformResourceIdentifier(make_uri(config.cluster_name, role, name))
        return _Subject(role, name, x509.SubjectAlternativeName([uri, *map(_host_name, dict.fromkeys(hosts))]))

    owners = [owner("node", node.id, [node.host]) for node in config.nodes]
    owners += [owner("user", name) for name in dict.fromkeys([*config.users, *users])]
    if config.gateway.has_tls and not config.gateway.cert:
        owners.append(owner("gateway", GATEWAY_SERVER, config.gateway_hosts))
    if path := first_duplicate([str(config.ca), *(str(file) for each in owners for file in config.pair(each.name))]):
        raise ConfigError(f"two certificates would share the file {path}; give every node and user a unique name")
    return owners


def _host_name(host: str) -> x509.GeneralName:
    with suppress(ValueError):
        return x509.IPAddress(ipaddress.ip_address(host))
    try:
        return x509.DNSName(host.encode("idna").decode())
    except UnicodeError as error:
        raise ConfigError(
            f'host "{host}" is not a valid IP address or host name; fix it in the cluster file'
        ) from error


def _load_ca(config: Config, missing: Iterable[str] = ()) -> tuple[Key, x509.Certificate]:
    """Return the CA's private key and its certificate, which is the first in the CA file.

    The CA is created if neither exists. `missing` lists the nodes and users that have no certificate yet; it is used
    only in an error message.
    """
    path = config.ca.with_suffix(".key")
    if not path.exists() and _has_supplied_ca(config):
        names = ", ".join(config.pair(name)[0].name for name in missing)
        raise ConfigError(
            f"{f'missing: {names}; ' if names else ''}kvnode cannot issue certificates, because {config.ca} is your own"
            " CA and its key is not here; get them from that CA"
        )
    if not path.exists() and config.ca.exists():
        raise ConfigError(
            f"the CA key {path} is missing; run `kvnode certs` on the machine where the CA was created, and copy the"
            " new certificates from there, but not that key"
        )
    if not path.exists():
        _create_ca(config)
    if problem := diagnosis.key_problem(path):
        raise ConfigError(f"cannot issue certificates in {path.parent}: {problem}")
    key = serialization.load_pem_private_key(read_bytes(path), None)
    try:
        ca = x509.load_pem_x509_certificates(read_bytes(config.ca))[0]
    except ValueError as error:
        raise ConfigError(f"{config.ca} or {path.name} is corrupt or not in PEM format; restore both files") from error
    if key.public_key() != ca.public_key():
        raise ConfigError(f"{path} does not match the first certificate in {config.ca}; restore both files")
    if not isinstance(key, Key):
        raise ConfigError(f"kvnode signs only with an EC key, and {path} is not one; get the certificates from your CA")
    if ca.not_valid_after_utc < datetime.now(UTC):
        remedy = "create a new one with `kvnode certs --new-ca`" if provenance.is_generated(ca) else "renew it"
        raise ConfigError(f"the CA in {config.ca} has expired; {remedy}")
    return key, ca


def create_ca(config: Config) -> None:
    """Create a CA with a unique name, and put it first in the CA file. The existing CAs remain trusted.

    Raises ConfigError if the operator supplied the current CA.
    """
    with _locked(config):
        _create_ca(config)


def _create_ca(config: Config) -> None:
    _check_own_ca(config)
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, provenance.CA_PREFIX + secrets.token_hex(8))])
    certificate = (
        _builder(name, name, key, CA_DAYS)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_SIGNS_CERTIFICATES, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .sign(key, hashes.SHA256())
    )
    before = read_bytes(config.ca) if config.ca.exists() else b""
    trusted = certificate.public_bytes(serialization.Encoding.PEM) + before
    provenance.write(config.ca, {config.ca.with_suffix(".key"): _pem(key), config.ca: trusted})


def remove_old_cas(config: Config) -> None:
    """Remove all of kvnode's CAs except the newest from the CA file. CAs that the operator added stay.

    Raises ConfigError if none of the remaining CAs signed some node's certificate, or if the operator supplied the
    current CA.
    """
    with _locked(config):
        _check_own_ca(config)
        _, ca = _load_ca(config)
        added = [each for each in provenance.read_certificates(config.ca) if not provenance.is_generated(each)]
        kept = [ca, *added]
        if old := [node.id for node in config.nodes if not any(_signed_by(by, config.pair(node.id)[0]) for by in kept)]:
            raise ConfigError(
                f"cannot remove the old CA: {', '.join(old)} would be locked out; run `kvnode certs` first, and let the"
                " nodes load their new certificates"
            )
        pems = (each.public_bytes(serialization.Encoding.PEM) for each in kept)
        provenance.write(config.ca, {config.ca: b"".join(pems)})
    for each in added:
        _log.warning("%s stays trusted, because you added it to %s", each.subject.rfc4514_string(), config.ca)


def _check_own_ca(config: Config) -> None:
    if supplied := provenance.supplied(config.ca, config.ca, config.ca.with_suffix(".key")):
        raise ConfigError(
            f"kvnode did not generate {supplied[0]} and does not overwrite it; replace your own CA with its own tools,"
            " or move the file away"
        )


def _signed_by(ca: x509.Certificate, path: Path) -> x509.Certificate | None:
    """Return the certificate at `path`, or None if it is missing, corrupt or not signed by `ca`."""
    try:
        found = x509.load_pem_x509_certificate(read_bytes(path))
        found.verify_directly_issued_by(ca)
    except FileNotFoundError, InvalidSignature, TypeError, UnsupportedAlgorithm, ValueError:
        return None
    return found


def _is_due(cert: Path, key: Path, owner: _Subject, ca: x509.Certificate) -> bool:
    """Return whether a certificate must be issued or reissued.

    It is due in any of these cases:

    - It is missing, is not signed by `ca`, or is close to expiry.
    - Its names differ from those of `owner`.
    - The key file exists but does not match it, as can happen after a crash in `make`.

    A missing key file is accepted, because the operator may have moved the key to its host.
    """
    found = _signed_by(ca, cert)
    if found is None or (key.exists() and not provenance.is_key_of(found, read_bytes(key))):
        return True
    has_names = any(extension.value == owner.names for extension in found.extensions)
    return not has_names or expiry.is_old(*_validity(found), time.time())


def _validity(certificate: x509.Certificate) -> tuple[float, float]:
    return certificate.not_valid_before_utc.timestamp(), certificate.not_valid_after_utc.timestamp()


def _renewed_together(config: Config, subjects: list[_Subject], ca: x509.Certificate, days: int) -> set[str]:
    """If any certificate ends soon, return the names of all that a renewal would extend by more than a day.

    Otherwise a user who was added in June would expire half a year after the operator's renewal in January.
    """
    now_s = time.time()
    periods = {each.name: _validity(found) for each in subjects if (found := _signed_by(ca, config.pair(each.name)[0]))}
    if not any(expiry.ends_soon(*period, now_s) for period in periods.values()):
        return set()
    return {name for name, (_, ends_s) in periods.items() if ends_s < now_s + (days - 1) * expiry.DAY_S}


def _issue(cert: Path, key: Path, owner: _Subject, ca_key: Key, ca: x509.Certificate, days: int) -> dict[Path, bytes]:
    """Return the contents of a new key file and its certificate file, by path."""
    own = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, owner.name)])
    certificate = (
        _builder(name, ca.subject, own, days)
        .add_extension(owner.names, critical=False)
        .add_extension(x509.ExtendedKeyUsage(_USES[owner.role]), critical=False)
        .add_extension(_authority_key_id(ca, ca_key), critical=False)
        .sign(ca_key, hashes.SHA256())
    )
    return {key: _pem(own), cert: certificate.public_bytes(serialization.Encoding.PEM)}


def _authority_key_id(ca: x509.Certificate, ca_key: Key) -> x509.AuthorityKeyIdentifier:
    """Return the Authority Key Identifier extension for a certificate that `ca` signs.

    It copies the CA's Subject Key Identifier if there is one, because OpenSSL requires the two to match and tools
    derive the identifier from the key in different ways.
    """
    for extension in ca.extensions:
        if isinstance(extension.value, x509.SubjectKeyIdentifier):
            return x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(extension.value)
    return x509.AuthorityKeyIdentifier.from_issuer_public_key(ca_key.public_key())


def _builder(subject: x509.Name, issuer: x509.Name, key: Key, days: int) -> x509.CertificateBuilder:
    now = datetime.now(UTC)
    return x509.CertificateBuilder(
        issuer, subject, key.public_key(), x509.random_serial_number(), now - _BACKDATE, now + timedelta(days=days)
    )


def _pem(key: Key) -> bytes:
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
