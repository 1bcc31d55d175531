"""`kvnode export`: whole stores out.

Decides: what an export is made of, how an interrupted one is told from a whole one, and when it goes on.  Leaves to
others: the text of a line (`lines`), the scan (`kvclient`).

Lines are UTF-8, whatever the terminal's encoding is.  With a file, that appears when it is complete, and not before; a
stream gets a last line that no import takes.
"""

from __future__ import annotations

import fcntl
import os
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path
from typing import IO, NamedTuple

import xxhash

from kvclient import Kv
from kvclient.errors import ConfigError
from kvnode.admin import output
from kvnode.bulk import jsonl
from kvnode.util import files

FORMAT = 2
RESUME_S = 600.0
"""An interrupted export goes on if its last line is no older: else one file would hold the values of two days."""
STORES_NAMED_MAX = 10

Write = Callable[[str], object]


class ExportJob(NamedTuple):
    """What the options of `kvnode export` say."""

    store: str
    """Empty: all of them."""
    prefix: str
    output: Path | None
    cluster: str
    is_complete: bool = True
    """False: take what single replicas have, without a quorum."""


@dataclass(slots=True)
class Exported:
    """What became of an export."""

    before: int = 0
    """Lines of an interrupted run, on which this one went on."""
    stores: dict[str, int] = field(default_factory=dict)
    """The lines that were written of each store."""
    invalid_json: int = 0
    """Values that were marked as JSON and are none, so that they went out as bytes."""

    @property
    def lines(self) -> int:
        """All lines that there are."""
        return self.before + sum(self.stores.values())

    def describe(self, path: Path | None) -> str:
        """Say it to people."""
        text = f"{output.counted(self.lines, 'key')} exported" + (f" to {path}" if path else "")
        if len(self.stores) > 1:
            text += f" ({format_store_counts(self.stores)})"
        if self.invalid_json:
            text += f"; {output.counted(self.invalid_json, 'value')} with invalid JSON exported as bytes"
        return text


def format_store_counts(counts: Mapping[str, int]) -> str:
    """Return how many of something each store has, for people."""
    named = [f"{name!r} {count:,}" for name, count in islice(counts.items(), STORES_NAMED_MAX)]
    more = len(counts) - len(named)
    return ", ".join(named) + (f" and {output.counted(more, 'more store')}" if more else "")


async def export(kv: Kv, job: ExportJob) -> Exported:
    """Write every key of one store or all that begins with the prefix, by store and key, and return how many.

    Raises ConfigError if the file cannot be written.
    """
    if job.output is None:
        return await _to_stdout(kv, job)
    with atomic_output(job.output, partial_path(job), "export") as file:
        last, count = _truncate_to_last_line(file)
        if last is not None:
            output.notice(f"resuming an interrupted export after {output.counted(count, 'line')}")
        return await _write(kv, job, lambda line: file.write(line.encode() + b"\n"), last, count)


@contextmanager
def atomic_output(path: Path, draft: Path, command: str) -> Iterator[IO[bytes]]:
    """Open and lock `draft`, which becomes `output`, durably, if the block ends well.  Raises ConfigError."""
    try:
        if path.exists() and not path.is_file():  # a device would be replaced, not written to
            raise ConfigError(f"{path} is not a regular file; choose another path")
        with files.open_own(draft) as file:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if not os.path.samestat(os.fstat(file.fileno()), draft.stat()):  # it has just become another's output
                raise BlockingIOError
            yield file
            file.flush()
            os.fsync(file.fileno())
            draft.replace(path)
        files.sync_folder(path.parent)
    except BlockingIOError as error:
        raise ConfigError(f"another {command} is writing {path}; wait for it or choose another file") from error
    except OSError as error:
        raise ConfigError(f"cannot write {path}: {error.strerror or error}; choose another file") from error


async def _to_stdout(kv: Kv, job: ExportJob) -> Exported:
    if output.is_terminal(sys.stdout):
        return await _write(kv, job, output.echo, None, 0)
    stream = sys.stdout.buffer
    try:
        return await _write(kv, job, lambda line: stream.write(line.encode() + b"\n"), None, 0)
    except BrokenPipeError:
        raise
    except BaseException as error:  # whoever keeps these lines must not take them for all
        with suppress(OSError):
            stream.write(output.as_json({jsonl.INCOMPLETE: str(error) or "interrupted"}).encode() + b"\n")
        raise


def partial_path(job: ExportJob) -> Path:
    """Return where an export's lines stand until it is complete; an export of something else has another name."""
    assert job.output is not None
    identity = output.as_json([FORMAT, job.cluster, job.store, job.prefix, job.is_complete])
    return job.output.with_name(f"{job.output.name}.{xxhash.xxh3_64_hexdigest(identity.encode())}.partial")


def _truncate_to_last_line(file: IO[bytes]) -> tuple[jsonl.Line | None, int]:
    """Cut off half a line at the end, or everything if it is old; return the last line and the number of lines."""
    last, count, end = b"", 0, 0
    file.seek(0)
    if time.time() - os.fstat(file.fileno()).st_mtime < RESUME_S:
        for raw in file:
            if raw.endswith(b"\n"):
                last, count, end = raw, count + 1, end + len(raw)
    file.truncate(end)
    file.seek(end)
    return jsonl.parse(last), count


async def _write(kv: Kv, job: ExportJob, write: Write, last: jsonl.Line | None, count: int) -> Exported:
    """Write the lines behind `last`, of which `count` are there already: stores and keys come in order."""
    exported = Exported(before=count)
    stores = await kv.stores(complete=job.is_complete)
    names = [job.store] if job.store else list(stores)  # `has_keys` may miss a store with quorums of its own
    if last is not None:
        names = [name for name in names if name.encode() >= last.store.encode()]
    with output.progress("export", None, count) as advance:
        for name in names:
            after = last.key if last is not None and last.store in ("", name) else ""
            explicit_expiry = not job.store or stores.get(name, stores["default"])["ttl_s"] > 0
            written = 0
            async for item in kv.store(name).scan(job.prefix, after=after, complete=job.is_complete):
                text = jsonl.json_text(item)
                exported.invalid_json += item.is_json and text is None
                write(jsonl.dump(item, text, store="" if job.store else name, explicit_expiry=explicit_expiry))
                written += 1
                advance(exported.lines + written, "keys")
            if written:
                exported.stores[name] = written
    return exported
