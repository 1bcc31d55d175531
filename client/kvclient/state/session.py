"""What somebody was told of each key: a client, or one session of it, which may go on elsewhere (R49-R52).

Decides: what is remembered, and the text that takes it along.  Leaves to others: who is asked (`store`), and when a
replica may answer alone (the nodes).

A token is text of at most 2,236 characters: base64 of a checksum, one byte that says whether more was known, and for
the keys told of last a hash of the name with its version.  Whoever brings a wrong or old one can only make his own
reads strong, or his own session forget.
"""

from __future__ import annotations

from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections import OrderedDict
from itertools import islice
from typing import Final

from xxhash import xxh3_64_digest

from kvclient.errors import InvalidRequest
from kvclient.wire.values import NO_VERSION, VERSION_BYTES, Version

SEEN_KEYS_MAX: Final = 1024
TOKEN_KEYS_MAX: Final = 32
_HASH_BYTES: Final = 8
_COMPLETE, _PARTIAL = b"\0", b"\1"


class SessionVersions:
    """The greatest version told of each of the last `SEEN_KEYS_MAX` keys.

    An eventual write of the client carries it, so that it never loses to a value that its client had seen, whatever the
    clocks say (R50); a read of a session, so that it never goes back (R49).
    """

    def __init__(self, token: str | None = None, client: SessionVersions | None = None) -> None:
        """`token`: go on from there.  `client`: hears of everything that nodes tell, but not of what a token claims."""
        self._client = client
        known, self._is_partial = _parse(token) if token else ({}, False)
        self._versions = OrderedDict(known)  # a dict finds its first key in O(n)

    def note(self, name: bytes, version: Version) -> None:
        """Remember that `version` was seen; the key that was not seen for the longest time makes room."""
        if self._client is not None:
            self._client.note(name, version)
        key, versions = xxh3_64_digest(name), self._versions
        held = versions.get(key)
        if held is None and len(versions) >= SEEN_KEYS_MAX:
            versions.popitem(last=False)
            self._is_partial = True
        if held is None or held < version:
            versions[key] = version
        versions.move_to_end(key)

    def version(self, name: bytes) -> Version:
        """Return the greatest version seen of `name`, or nothing."""
        return self._versions.get(xxh3_64_digest(name), NO_VERSION)

    def is_forgotten(self, name: bytes) -> bool:
        """Return whether a version of `name` may have been seen that is not known any more."""
        return self._is_partial and xxh3_64_digest(name) not in self._versions

    @property
    def token(self) -> str:
        """The versions of the keys seen last, as text."""
        latest = islice(reversed(self._versions.items()), TOKEN_KEYS_MAX)
        is_all = len(self._versions) <= TOKEN_KEYS_MAX and not self._is_partial
        told = (_COMPLETE if is_all else _PARTIAL) + b"".join(key + version for key, version in reversed([*latest]))
        return urlsafe_b64encode(xxh3_64_digest(told) + told).rstrip(b"=").decode("ascii")


def _parse(token: str) -> tuple[dict[bytes, Version], bool]:
    """Return what a token knows, and whether more was known: of a text that is none, everything may have been."""
    if not isinstance(token, str):
        raise InvalidRequest(f"the token of a session must be str, not {token!r:.80}")
    try:
        raw = urlsafe_b64decode(token.encode("ascii") + b"==")
    except ValueError:
        raw = b""
    told, size = raw[_HASH_BYTES:], _HASH_BYTES + VERSION_BYTES
    if xxh3_64_digest(told) != raw[:_HASH_BYTES] or len(told) > 1 + size * TOKEN_KEYS_MAX:
        return {}, True
    entries = [told[at : at + size] for at in range(1, len(told), size)]
    return {each[:_HASH_BYTES]: Version(each[_HASH_BYTES:]) for each in entries}, told[:1] != _COMPLETE
