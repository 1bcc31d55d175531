"""Convert a Django cache in Redis to the format of kvnode's Django cache backend, without unpickling anything.

Django's Redis backend and django-redis both store an integer as its digits, and any other value as the output of their
serializer. kvnode's backend (`kvclient.integrations.django`) reads pickles and JSON by default, and accepts Django's
`serializer` option. It lacks the options of django-redis, such as compression, so this module recognizes their effects
in the data and undoes them.

The serializer cannot be recognized with certainty: the byte "7" is the integer 7 in JSON, but 55 in msgpack. The user
must therefore name it, unless it is pickle, the default of both backends. A value is stored as follows:

    Serializer    From Django's backend    From django-redis
    pickle        unchanged                unchanged
    json          as JSON                  as JSON
    msgpack       unchanged                as a pickle
    custom        unchanged                unchanged
    custom-int    unchanged, but digits become a JSON integer, as django-redis's always do

The columns differ because a site that used Django's backend gives kvnode's cache the same `serializer` option, which
then reads the old bytes. The serializers that come with django-redis need no such option, so their output is converted
to a format that kvnode's cache reads by default.
"""

from __future__ import annotations

import json
import pickle
import pickletools
import re
from collections.abc import Callable
from contextlib import suppress
from importlib import import_module

import msgpack  # type: ignore[import-untyped]

from kvclient import InvalidRequest, RawJson
from kvclient.content import checked_json
from kvclient.integrations._common import DJANGO_NAMESPACE, fit_key

_DECOMPRESSORS: dict[bytes, tuple[str, str, tuple[int, ...]]] = {
    rb"\x78[\x01\x5e\x9c\xda]": ("zlib", "decompressobj", ()),
    rb"\x1f\x8b": ("zlib", "decompressobj", (31,)),  # gzip
    rb"\xfd7zXZ\x00": ("lzma", "LZMADecompressor", ()),
    rb"\x04\x22\x4d\x18": ("lz4.frame", "LZ4FrameDecompressor", ()),
    rb"\x28\xb5\x2f\xfd": ("compression.zstd", "ZstdDecompressor", ()),
}
"""Maps a pattern for the first bytes of a compressed django-redis value to its decompressor.

A decompressor is given as a tuple of its module name, its class name and its constructor's arguments.
"""
_PICKLE_HEADER = re.compile(rb"\x80[\x02-\x05]")
_HERD_MARKER = re.compile(
    rb"(\x80[\x04\x05]\x95.{8}\x8c\x18django_redis\.client\.herd\x94\x8c\x06Marker\x94)\x93\x94\)\x81\x94", re.DOTALL
)
_INTEGER = re.compile(rb"0|-?[1-9]\d*")
_SERIALIZERS = {
    "django.core.cache.backends.redis.RedisSerializer": "pickle",
    "django_redis.serializers.pickle.PickleSerializer": "pickle",
    "django_redis.serializers.json.JSONSerializer": "json",
    "django_redis.serializers.msgpack.MSGPackSerializer": "msgpack",
    **{name: name for name in ("pickle", "json", "msgpack", "custom", "custom-int")},
}


def serializer_format(name: str) -> str:
    """Return the format of the serializer `name`: "pickle", "json", "msgpack", "custom" or "custom-int".

    `name` must be one of these words or the dotted path of a class. Raises ValueError otherwise.
    """
    if name not in _SERIALIZERS and not re.fullmatch(r"\w+(\.\w+)+", name):
        raise ValueError(f"{name!r:.80} is not pickle, json, msgpack, custom, custom-int or the dotted path of a class")
    return _SERIALIZERS.get(name, "custom")


def convert(
    key: str, data: bytes, backend: str, bytes_max: int, note: Callable[[str], None], serializer: str | None = None
) -> tuple[str, bytes | RawJson]:
    """Convert a Django cache entry from Redis to a key and value for kvnode. Raises InvalidRequest.

    `backend` names the cache backend that wrote the entry: "django" or "django-redis". `serializer` is a result of
    `serializer_format`, and None means "pickle".
    """
    serializer = serializer or "pickle"
    key = fit_key(DJANGO_NAMESPACE + key)
    # django-redis never passes an integer to its serializer. As JSON, the nodes can increment it.
    if _INTEGER.fullmatch(data) and (backend == "django-redis" or serializer in ("pickle", "json", "custom-int")):
        return key, RawJson(data.decode())
    if backend == "django-redis":
        data = _without_herd_marker(_decompressed(data, bytes_max))
    if serializer in ("custom", "custom-int") or (backend, serializer) == ("django", "msgpack"):
        note("the values keep their serializer's bytes; give kvnode's cache the same serializer option")
        return key, data
    if serializer == "pickle":
        if _is_pickle(data):
            return key, data
    elif serializer == "json":
        if text := checked_json(data):
            return key, text
        # Python's `json` also writes NaN, which is not valid JSON. The bytes can stay as they are only if
        # kvnode's cache gets the old serializer.
        if pickled := _repickled(data, json.loads):
            return key, (data if backend == "django" else pickled)
    elif pickled := _repickled(data, msgpack.loads):
        return key, pickled
    raise InvalidRequest(
        f"the value is not in the format {serializer}; name the old cache's serializer with --serializer, and check"
        " --convert"
    )


def _is_pickle(data: bytes) -> bool:
    """Return whether `data` has the form of a pickle, without loading it.

    Every pickle ends with a period, but so does a sentence in msgpack. Protocols 0 and 1 have no header to tell them
    apart, so their opcodes are read.
    """
    if _PICKLE_HEADER.match(data):
        return data.endswith(pickle.STOP)
    with suppress(ValueError):
        *earlier, (_, _, stop_at) = pickletools.genops(data)
        return bool(earlier) and stop_at == len(data) - 1
    return False


def _repickled(data: bytes, loads: Callable[[bytes], object]) -> bytes | None:
    """Decode `data` with `loads` and return the result as a pickle, or None if it cannot be decoded.

    The result is a pickle and not JSON, because the value may contain NaN or Infinity. Python's `json` module writes
    these numbers, but they are not valid JSON.
    """
    with suppress(ValueError, RecursionError):
        return pickle.dumps(loads(data), 4)
    return None


def _decompressed(data: bytes, bytes_max: int) -> bytes:
    """Decompress a django-redis value. An uncompressed value, such as a short one, is returned unchanged."""
    found = next((how for start, how in _DECOMPRESSORS.items() if re.match(start, data)), None)
    if found is None:
        return data
    module, name, arguments = found
    try:
        decompressor = getattr(import_module(module), name)(*arguments)
        plain: bytes = decompressor.decompress(data, bytes_max + 1)
    except ImportError as error:
        if module == "compression.zstd":
            raise InvalidRequest("the value is compressed with Zstandard; use a Python that supports it") from error
        package = module.partition(".")[0]
        raise InvalidRequest(f"the value is compressed with {package}; install that Python package") from error
    except Exception as error:  # each library has its own exceptions
        raise InvalidRequest(f"the compressed value is damaged: {error}") from error
    if len(plain) > bytes_max:
        raise InvalidRequest(f"the decompressed value exceeds the limit of {bytes_max:,} bytes; raise value_bytes_max")
    if not decompressor.eof:
        raise InvalidRequest("the compressed value is truncated")
    return plain


def _without_herd_marker(data: bytes) -> bytes:
    """Remove the wrapper that django-redis's HerdClient puts around a value, without unpickling `data`.

    The pickle of `(Marker(), value, timeout)` becomes a pickle of `value` by replacing opcodes. The replacements keep
    the length and the number of memo entries, so the pickle's frames and back-references remain valid.
    """
    marker = _HERD_MARKER.match(data)
    if marker and data.endswith(pickle.TUPLE3 + pickle.MEMOIZE + pickle.STOP):
        no_marker = pickle.POP + pickle.MEMOIZE + pickle.POP + pickle.NONE + pickle.MEMOIZE
        return marker[1] + no_marker + data[marker.end() : -3] + pickle.POP + pickle.MEMOIZE + pickle.STOP
    if pickle.GLOBAL + b"django_redis.client.herd\nMarker\n" in data[:80]:
        raise InvalidRequest("an entry of HerdClient can be converted only if its PICKLE_VERSION is 4 or higher")
    return data
