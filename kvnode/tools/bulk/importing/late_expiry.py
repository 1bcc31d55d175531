"""Search a file of JSON records for an unexplained expiry field, before the import writes its first key.

A table names its columns in the header, but a field such as DynamoDB's `ttl` may first appear in the last record. A
pipe cannot be read twice, so its import stops only at that record.
"""

from __future__ import annotations

import re
from typing import IO

from kvclient import InvalidRequest
from kvclient.wire.sizes import VALUE_BYTES_CEILING
from kvnode.tools.bulk import pipes
from kvnode.tools.bulk.importing import expiry, formats, streams
from kvnode.tools.bulk.importing.expiry import UnexplainedExpiry
from kvnode.tools.bulk.importing.formats import ReadOptions

_NAME = re.compile(r'"([^"]{3,256})"\s*:')
_OVERLAP_CHARS = 512
"""How much of a chunk is searched again with the next one, so that a name on their border is found."""


def check(file: IO[bytes], name: str, options: ReadOptions) -> None:
    """Raise `UnexplainedExpiry` if a record of `file` has such a field. The file's position stays as it is."""
    columns = options.columns
    if columns.expiry is not None or not (columns.keys or columns.values) or pipes.can_pause(file):
        return
    start = file.tell()
    try:
        # Parsing takes much longer than this search, which cannot tell a record's own fields from nested ones.
        if _has_suspect_name(file, options):
            file.seek(start)
            _parse_all(formats.read(file, name, options, VALUE_BYTES_CEILING, note=lambda _: None))
    except UnexplainedExpiry:
        raise
    except InvalidRequest:  # the import reports it, after the entries that precede it
        pass
    file.seek(start)


def _has_suspect_name(file: IO[bytes], options: ReadOptions) -> bool:
    stream = streams.open_text(file, options.encoding).stream
    explained = (*options.columns.keys, *options.columns.data)
    text = ""
    while chunk := stream.read(streams.CHUNK_BYTES):
        text = text[-_OVERLAP_CHARS:] + chunk
        if expiry.unexplained(set(_NAME.findall(text)), explained):
            return True
    return False


def _parse_all(source: formats.Input) -> None:
    if source.format in ("csv", "tsv"):
        return
    for entry in source.entries:
        try:
            entry.parse()
        except UnexplainedExpiry as error:
            raise UnexplainedExpiry(f"line {entry.line}: {error}") from error
        except InvalidRequest:  # --keep-going would skip this record
            continue
