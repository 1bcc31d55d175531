"""Explain why a certificate and its key cannot be used.

OpenSSL reports most mistakes as "PEM lib", and does not say which certificate of a chain has expired. Each function
returns the first problem with its remedy, or "" if it finds none.
"""

from __future__ import annotations

from collections.abc import Iterable
from datetime import UTC, datetime
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.x509.oid import ExtendedKeyUsageOID

from kvclient.net.addressing.files import read_bytes
from kvnode.server.security.provenance import is_generated, is_key_of, read_certificates


def pair_problem(cert: Path, key: Path) -> str:
    """Return the first problem with a certificate file and its key file, or "" if there is none.

    The certificate must be in PEM format and currently valid. If the key file exists, it must be unencrypted and match
    the certificate.
    """
    chain = read_certificates(cert)
    if not chain:
        return _not_pem(cert)
    if key.exists():
        if problem := key_problem(key):
            return problem
        if not is_key_of(chain[0], read_bytes(key)):
            return f"{key.name} is not the key of the first certificate in {cert.name}; install files of the same pair"
    return _period_problem(cert, chain)


def key_problem(key: Path) -> str:
    """Return why the file `key` is not an unencrypted private key in PEM format, or "" if it is one."""
    try:
        serialization.load_pem_private_key(read_bytes(key), None)
    except TypeError:
        return (
            f"{key.name} is encrypted with a password, which kvnode cannot ask for; use a decrypted copy"
            f" (`openssl pkey -in {key.name} -out FILE`)"
        )
    except ValueError, UnsupportedAlgorithm:
        return f"{key.name} has no private key in PEM format; restore it, or convert it with `openssl pkey`"
    return ""


def node_problem(ca: Path, cert: Path, key: Path) -> str:
    """Return the first problem with a node's certificate and key, or "" if there is none.

    This also checks the certificate's issuers in `ca`, and that it is valid for both ends of a connection.
    """
    trusted = read_certificates(ca)
    if not trusted:
        return _not_pem(ca)
    if problem := pair_problem(cert, key):
        return problem
    leaf, *intermediates = read_certificates(cert)
    # Of certificates with the same subject, the last one stays in the dictionary, and that is the first one in `ca`.
    issuers = {each.subject: each for each in (*intermediates, *reversed(trusted))}
    current = leaf
    # No chain is longer than this. A root is its own issuer, so any remaining passes only check it again.
    for _ in range(len(issuers)):
        if current.issuer not in issuers:
            return f"the issuer {current.issuer.rfc4514_string()} is not in {ca.name}; add its certificate to that file"
        current = issuers[current.issuer]
        if problem := _period_problem(ca, [current]):
            return problem
    needed = {ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH}
    if any(isinstance(each.value, x509.ExtendedKeyUsage) and needed - set(each.value) for each in leaf.extensions):
        return f"{cert.name} lacks the extended key usage serverAuth or clientAuth; get a certificate that has both"
    return ""


def _not_pem(path: Path) -> str:
    if not path.exists():
        return f"{path.name} is missing; get it from your CA, or move its key away so that `kvnode certs` issues both"
    return f"{path.name} has no certificate in PEM format; restore it, or convert it with `openssl x509`"


def _period_problem(path: Path, certificates: Iterable[x509.Certificate]) -> str:
    now = datetime.now(UTC)
    for each in certificates:
        which = each.subject.rfc4514_string()
        begins = each.not_valid_before_utc
        ends = each.not_valid_after_utc
        if ends <= now:
            remedy = "renew it with `kvnode certs`" if is_generated(each) else "get a new one from your CA"
            return f"the certificate has expired: {which} in {path.name} expired on {ends:%Y-%m-%d %H:%M} UTC; {remedy}"
        if now < begins:
            return f"{which} in {path.name} is not yet valid: it starts on {begins:%Y-%m-%d %H:%M} UTC; check the clock"
    return ""
