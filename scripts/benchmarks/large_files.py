"""Generate the input files of `bench.py large`, much faster than a cluster could write them.

Each value is a JSON string of random base64 text, which gzip shrinks by a quarter and RocksDB not at all.
"""

from __future__ import annotations

import gzip
import hashlib
import random
from array import array
from base64 import b64encode
from collections import deque
from collections.abc import Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from datetime import UTC, datetime
from itertools import chain, islice
from pathlib import Path

import msgspec
from xxhash import xxh3_64_intdigest

from kvclient.wire.values import name_hash
from kvnode.tools.bulk import jsonl
from kvnode.tools.bulk.backup import archive

_BLOCK_BYTES = 4 << 20
_THREADS = 2


def random_text(rng: random.Random, size: int) -> bytes:
    """Return `size` random characters of base64."""
    return b64encode(rng.randbytes(size * 3 // 4 + 3))[:size]


def _blocks(numbers: Iterable[int], value_bytes: int) -> Iterator[list[bytes]]:
    """Yield the export lines of the numbered keys, without their line breaks."""
    rng, left = random.Random(0), iter(numbers)
    while some := list(islice(left, 1 + _BLOCK_BYTES // (value_bytes + 100))):
        text = random_text(rng, len(some) * value_bytes)
        yield [
            b'{"store":"default","key":"key%08d","value":"%b","expires_at":null}'
            % (number, text[at * value_bytes : (at + 1) * value_bytes])
            for at, number in enumerate(some)
        ]


def write_export(path: Path, keys: int, value_bytes: int) -> None:
    """Write a file for `kvnode import`."""
    with path.open("wb") as file:
        for lines in _blocks(range(keys), value_bytes):
            file.write(b"\n".join(lines) + b"\n")


def write_backup(path: Path, keys: int, value_bytes: int, partitions: int) -> None:
    """Write a backup. As in a real one, the keys are ordered by partition, and the compression level is 1."""
    by_partition = [array("I") for _ in range(partitions)]
    for number in range(keys):
        by_partition[name_hash(b"default\0key%08d" % number) % partitions].append(number)
    now, checksum, digest = datetime.now(UTC), hashlib.sha256(), 0
    tail = b',"created_at":%b}\n' % msgspec.json.encode(now)
    with path.open("wb") as file, ThreadPoolExecutor(_THREADS) as threads:
        members: deque[Future[bytes]] = deque()

        def add(content: bytes, *, is_last: bool = False) -> None:
            checksum.update(content)
            members.append(threads.submit(gzip.compress, content, 1))
            while len(members) > (0 if is_last else _THREADS):
                file.write(members.popleft().result())

        add(msgspec.json.encode({jsonl.BEGIN: archive.FORMAT}) + b"\n")
        for lines in _blocks(chain(*by_partition), value_bytes):
            digest += sum(map(xxh3_64_intdigest, lines))
            add(tail.join([line[:-1] for line in lines]) + tail)
        tally = archive.Tally("value", keys, digest=f"{digest % 2**64:016x}")
        summary = archive.Summary(now, now, {"default": tally}, checksum.hexdigest())
        add(msgspec.json.encode({jsonl.END: summary}) + b"\n", is_last=True)
