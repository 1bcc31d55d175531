"""Tell the keys and certificates that kvnode generated from those that the operator supplied (S3).

kvnode replaces only its own files. It records the SHA-256 of each one in `ca.issued` before it writes the file, so a
crash leaves no file unrecorded. Without a record, as after an upgrade from 0.2, a certificate is recognized by the name
of kvnode's CA and by its extensions, and a key by its certificate. Every other file is the operator's.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from hashlib import sha256
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization

from kvclient.errors import ConfigError
from kvclient.net.files import read_bytes
from kvnode.util import files

CA_PREFIX: Final = "kvnode CA "
"""The common name of a CA that kvnode created is this prefix and 16 hex digits."""
_CA_NAME: Final = re.compile(f"CN={CA_PREFIX}[0-9a-f]{{16}}")
_EXTENSIONS: Final = (
    [x509.SubjectAlternativeName.oid, x509.ExtendedKeyUsage.oid, x509.AuthorityKeyIdentifier.oid],
    [x509.BasicConstraints.oid, x509.KeyUsage.oid, x509.SubjectKeyIdentifier.oid],
)
"""The extensions that kvnode gives to the certificate of a node or user, and to that of a CA."""
_KEY_BYTES_MIN: Final = 32
"""A shorter file cannot hold a key or certificate in any format, so replacing it loses nothing."""


def is_generated(certificate: x509.Certificate) -> bool:
    """Return whether kvnode issued `certificate` with a CA that kvnode created."""
    if not _CA_NAME.fullmatch(certificate.issuer.rfc4514_string()):
        return False
    return [extension.oid for extension in certificate.extensions] in _EXTENSIONS


def read_certificates(path: Path) -> list[x509.Certificate]:
    """Return the certificates in a PEM file, or none if it is missing or has another format."""
    return _parse(_read(path))


def is_key_of(certificate: x509.Certificate, pem: bytes) -> bool:
    """Return whether `pem` is the unencrypted private key of `certificate`."""
    try:
        return serialization.load_pem_private_key(pem, None).public_key() == certificate.public_key()
    except (TypeError, ValueError, UnsupportedAlgorithm):
        return False


def supplied(ca: Path, cert: Path, key: Path) -> list[Path]:
    """Return those of `cert` and `key` that exist and that kvnode did not generate.

    `ca` is the path of the CA file. The digests of the generated files are listed beside it, in `ca.issued`.
    """
    contents = {cert: _read(cert), key: _read(key)}
    recorded = _read_record(ca)  # last, because another process may be replacing the files
    found = _parse(contents[cert])
    checked = found[:1] if cert == ca else found  # the CA file keeps the operator's certificates when it is rewritten
    own = {cert} if found and all(map(is_generated, checked)) and b"PRIVATE KEY" not in contents[cert] else set()
    if own and is_key_of(found[0], contents[key]):
        own.add(key)
    return [path for path, data in contents.items() if path not in own and not _is_replaceable(path, data, recorded)]


def write(ca: Path, contents: Mapping[Path, bytes]) -> None:
    """Write generated keys and certificates (`contents`, by path), after recording their digests in `ca.issued`.

    `ca` is the path of the CA file. The caller holds the CA's lock, and has checked with `supplied` that the operator
    supplied none of the files. The files are written in order, each to `<name>.new` and then renamed. Raises
    ConfigError if that would overwrite a `<name>.new` file that kvnode did not generate.
    """
    recorded = _read_record(ca)
    for path in contents:
        temporary = path.with_name(path.name + ".new")
        if not _is_replaceable(temporary, _read(temporary), recorded):
            raise ConfigError(f"writing {path.name} would overwrite {temporary}; move that file away")
    names = {path.name for path in contents}
    entries = {(digest, name) for digest, name in recorded if name not in names}
    for path, data in contents.items():  # after a crash, the file has either content
        entries |= {(_digest(each), path.name) for each in (_read(path), data) if each}
    files.replace(_record_path(ca), "".join(f"{digest} {name}\n" for digest, name in sorted(entries)).encode())
    for path, data in contents.items():
        files.replace(path, data)


def _is_replaceable(path: Path, data: bytes, recorded: set[tuple[str, str]]) -> bool:
    if len(data) < _KEY_BYTES_MIN:
        return not path.is_symlink()  # the operator's link may point to a volume that is not mounted
    return _digest(data) in {digest for digest, _ in recorded}


def _record_path(ca: Path) -> Path:
    return ca.with_suffix(".issued")


def _read_record(ca: Path) -> set[tuple[str, str]]:
    """Return the (SHA-256, file name) pairs that `ca.issued` lists for generated files.

    A damaged line matches no file.
    """
    lines = _read(_record_path(ca)).decode(errors="replace").splitlines()
    return {(digest, name) for digest, _, name in (line.partition(" ") for line in lines)}


def _digest(data: bytes) -> str:
    return sha256(data).hexdigest()


def _read(path: Path) -> bytes:
    try:
        return read_bytes(path)
    except FileNotFoundError:
        return b""


def _parse(pem: bytes) -> list[x509.Certificate]:
    try:
        return x509.load_pem_x509_certificates(pem)
    except (ValueError, x509.InvalidVersion):
        return []
