"""Tracks the key versions that a client or a session has observed, and encodes them as a token (R49-R52).

Each session has a table of versions, and so does the client as a whole. The client's table also records each key's
*holder*, which is the node that acknowledged the client's latest eventual write of the key. The holder is kept until a
strong read or write shows that a quorum has that write (R111).

A token has at most 2,236 characters. It is the base64 encoding of a checksum, a flag byte and a list of entries. The
flag says whether keys were left out. Each entry holds the hash and the version of a recently used key. A forged or
outdated token affects only the session that uses it. At worst, that session's reads become strong, or the session loses
its guarantees.
"""

from __future__ import annotations

from _thread import RLock
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections import OrderedDict
from collections.abc import Callable
from contextlib import nullcontext
from itertools import islice
from typing import Final

from xxhash import xxh3_64_digest

from kvclient.errors import InvalidRequest
from kvclient.wire.values import NO_VERSION, VERSION_BYTES, Version, name_hash, version_timestamp_ms

SEEN_KEYS_MAX: Final = 1024
"""Maximum number of keys whose observed versions a session remembers."""
CLIENT_KEYS_MAX: Final = 16_384
"""Maximum number of keys whose observed versions a client remembers.

Only a hash of each key is stored, so a full table takes about 4 MiB however long the keys are.
"""
TOKEN_KEYS_MAX: Final = 32
UNKNOWN_TOKEN: Final = "unknown"
"""Stands for a session that may have observed anything. Like every invalid token, it makes each first read strong."""
_UNKNOWN_HOLDER: Final = "?"
"""Stored in place of a node's name if different nodes have acknowledged this client's eventual writes of a key."""
_NO_WRITES: Final = 1 << 16
"""A number above every W."""
_HASH_BYTES: Final = 8
_COMPLETE = b"\0"
_PARTIAL = b"\1"


class _Key:
    """A record of one key: its highest observed version and its `holder`.

    `holder` names the node that acknowledged this client's last eventual write of the key. It is "" if there is no such
    write, or if a quorum is known to have the write.
    """

    __slots__ = ("holder", "version")

    def __init__(self, version: Version, holder: str) -> None:
        self.version = version
        self.holder = holder


class SessionVersions:
    """A table of the highest version that a client or session has observed for each recently used key.

    The observed version of a key has three uses:

    - An eventual write carries it, so that clock skew cannot order the write before an observed value (R50).
    - A session read sends it as the minimum version to return (R49).
    - The reply to any other read is checked against it, so that reads stay monotonic (R112).

    The table holds at most `keys_max` keys. It is thread-safe once `allow_threads` has been called.
    """

    def __init__(
        self, token: object = None, client: SessionVersions | None = None, keys_max: int = SEEN_KEYS_MAX
    ) -> None:
        """Create a table of observed key versions, and fill it from the session token `token` if one is given.

        `client` is the table of the whole client. Every version that this table records later is also recorded there.
        The versions from the token are not.
        """
        self._client = client
        self._keys_max = keys_max
        self.lowest_w = _NO_WRITES
        """In the client's table, the lowest W with which any of its eventual writes was acknowledged."""
        self._lock: RLock | None = None if client is None or client._lock is None else RLock()
        known, self._is_partial = _parse(token) if token else ({}, False)
        self._keys = OrderedDict({key: _Key(version, "") for key, version in known.items()})
        """Maps the hash of each key to its observed version, least recently used first.

        This is an `OrderedDict` because a plain dict can take O(n) time to find its first key.
        """
        self._move_to_end: Callable[[int], None] = self._keys.move_to_end

    def allow_threads(self) -> None:
        """Make this table thread-safe, and likewise the tables of the sessions that are created from it later."""
        self._lock = RLock()

    def note(self, name: bytes, version: Version) -> None:
        """Record an observed version."""
        self.record(name_hash(name), version, is_strong=False, holder="")

    def record(self, key: int, version: Version, is_strong: bool, holder: str) -> None:
        """Record that `version` was observed for the key whose hash is `key`. A full table evicts its oldest key.

        `is_strong` means that a strong operation returned the version, so a quorum has it.

        `holder` is empty unless the version comes from an eventual write, which a quorum may still lack. In that case,
        `holder` names the node that acknowledged the write (R111).
        """
        if self._client is not None:
            self._client.record(key, version, is_strong, holder)
            holder = ""
        if self._lock is None:
            self._record(key, version, is_strong, holder)
        else:
            with self._lock:
                self._record(key, version, is_strong, holder)

    def _record(self, key: int, version: Version, is_strong: bool, holder: str) -> None:
        keys = self._keys
        known = keys.get(key)
        if known is None:
            keys[key] = _Key(version, holder)
            if len(keys) > self._keys_max:
                self._is_partial = True
                keys.popitem(False)
            return
        self._move_to_end(key)
        if known.version <= version:
            known.version = version
            if holder or is_strong:
                known.holder = holder
        elif holder:  # another node may have acknowledged a newer write of this client first
            known.holder = holder if known.holder in ("", holder) else _UNKNOWN_HOLDER

    def version(self, name: bytes) -> Version:
        """Return the highest version of `name` that this table or its client's has recorded, or NO_VERSION."""
        key = name_hash(name)
        version = self.version_by_hash(key)
        return version if self._client is None else max(version, self._client.version_by_hash(key))

    def version_by_hash(self, key: int) -> Version:
        """Return the highest observed version of the key whose hash is `key`, or NO_VERSION."""
        known = self._keys.get(key)
        return NO_VERSION if known is None else known.version

    def forget(self, name: bytes, version: Version) -> None:
        """Forget that `version` of the key `name` was observed, because the cluster no longer has it (R112).

        Do nothing if a higher version has been observed meanwhile.
        """
        key = name_hash(name)
        with self._lock or nullcontext():
            if (known := self._keys.get(key)) is not None and known.version == version:
                del self._keys[key]

    def clear(self) -> None:
        """Forget everything that has been recorded about all keys."""
        with self._lock or nullcontext():
            self._keys.clear()

    def holder(self, name: bytes) -> str:
        """Return the node that acknowledged this client's last eventual write of the key `name`.

        Return "" if there is no such write, or if a quorum is known to have it.
        """
        known = self._keys.get(name_hash(name))
        return known.holder if known is not None and known.holder and version_timestamp_ms(known.version) else ""

    def on_strong_result(self, name: bytes, version: Version) -> None:
        """Record that a strong operation returned `version` for the key `name`.

        This proves that a quorum has this client's writes of the key up to that version.
        """
        if self._client is not None:
            self._client.on_strong_result(name, version)
            return
        with self._lock or nullcontext():
            if (known := self._keys.get(name_hash(name))) is not None and known.version <= version:
                known.holder = ""

    def is_forgotten(self, name: bytes) -> bool:
        """Return whether a version of `name` may have been observed and then evicted, or omitted from a token."""
        return self._is_partial and name_hash(name) not in self._keys

    @property
    def token(self) -> str:
        """The versions of the most recently used keys, encoded as a session token."""
        with self._lock or nullcontext():
            latest = list(islice(reversed(self._keys.items()), TOKEN_KEYS_MAX))
            is_all = len(self._keys) <= TOKEN_KEYS_MAX and not self._is_partial
        entries = [key.to_bytes(_HASH_BYTES, "big") + known.version for key, known in reversed(latest)]
        payload = (_COMPLETE if is_all else _PARTIAL) + b"".join(entries)
        return urlsafe_b64encode(xxh3_64_digest(payload) + payload).rstrip(b"=").decode("ascii")


def _parse(token: object) -> tuple[dict[int, Version], bool]:
    """Decode a session token, and return a tuple of a dictionary and a flag.

    The dictionary maps key hashes to versions. The flag is true if the token omits some keys that its session observed.
    An invalid token gives an empty dictionary and True.
    """
    if not isinstance(token, str):
        raise InvalidRequest(f"a session token must be str, not {token!r:.80}")
    try:
        raw = urlsafe_b64decode(token.encode("ascii") + b"==")
    except ValueError:
        raw = b""
    payload = raw[_HASH_BYTES:]
    size = _HASH_BYTES + VERSION_BYTES
    if xxh3_64_digest(payload) != raw[:_HASH_BYTES] or len(payload) > 1 + size * TOKEN_KEYS_MAX:
        return {}, True
    entries = [payload[at : at + size] for at in range(1, len(payload), size)]
    versions = {int.from_bytes(each[:_HASH_BYTES], "big"): Version(each[_HASH_BYTES:]) for each in entries}
    return versions, payload[:1] != _COMPLETE
