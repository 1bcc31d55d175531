"""`kvnode import`: whole files in.

Decides: the order and number of writes in flight, what stops an import, and what is reported.
Leaves to others: the progress that is kept (`journal`), the text of a line (`lines`), each write (`kvclient`).

A line that names a store goes there, the others to the store that the import is for.  What was to expire expires at the
same moment (of siblings and other eventual writes: within milliseconds); what has expired meanwhile is left out.

Lines are read in the order of the file; `concurrency` of them are in flight.  Two lines with a key
never are: the later waits, so that it also wins.  A write that fails for a reason that may pass (a node died) is tried
again, with the same id, for as long as `timeout` says; a definite "too few replicas" is believed after BELIEVED_S.
Then it counts as refused or unknown, and the import stops, or with `keep_going` goes on; the journal stays where that
line is, so that the next run tries it again.
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from functools import lru_cache, partial
from pathlib import Path
from typing import IO, Any, NamedTuple

import xxhash

import kvclient
from kvclient import Consistency, Kv, OperationId, Store, Ttl
from kvclient.client import CONNECT_TIMEOUT_S
from kvclient.errors import InvalidRequest, KvError, OutcomeUnknown, QuorumUnreachable
from kvnode.admin import error_text, output, probe
from kvnode.admin.advice import warn_if_unknown_store
from kvnode.admin.target import Target
from kvnode.bulk import checkpoint, exporter, jsonl
from kvnode.bulk.checkpoint import Checkpoint, Source

TIMEOUT_S = 30.0
"""How long one line is tried: longer than the restart of a node takes."""
PAUSE_S = 0.2
NO_QUORUM_RETRY_S = 3.0
"""How long a definite "too few replicas" is tried again: links come back within it, and what lasts longer is believed,
because the next run can go on from there."""
LINE_BYTES_MAX = 512 << 20
"""A value of 64 MiB (the most that a cluster can allow) with every byte escaped, and its key."""
PROBLEMS_SHOWN_MAX = 20
STORES_MAX = 1024
"""Stores that are kept at hand: a file may name any number."""
EXPIRED = 0.0
DONE, USAGE, REFUSED, UNKNOWN = 0, 2, 4, 5
STDIN = "-"


class ImportJob(NamedTuple):
    """What the options of `kvnode import` say."""

    file: str
    store: str
    """Where the lines go that name no store."""
    allows_other_stores: bool
    """False: a line that names another store is bad."""
    timeout: float
    consistency: Consistency
    concurrency: int
    keep_going: bool
    progress: Path | None
    again: bool


@dataclass(slots=True)
class Report:
    """What became of an import, line by line: each is counted once."""

    store: str
    stores: dict[str, int] = field(default_factory=dict)
    """The lines that were written of each store."""
    expired: int = 0
    """Lines whose time had passed."""
    before: int = 0
    """Lines that an earlier run had done."""
    bad: int = 0
    refused: int = 0
    unknown: int = 0
    seconds: float = 0.0
    is_complete: bool = False
    remedy: str = ""
    """What to do if it is not complete."""
    problems: list[str] = field(default_factory=list)

    @property
    def written(self) -> int:
        """The lines that were written."""
        return sum(self.stores.values())

    @property
    def exit_code(self) -> int:
        """The worst of what happened: unknown, then refused, then bad lines."""
        if self.unknown:
            return UNKNOWN
        return REFUSED if self.refused else USAGE if self.bad else DONE

    def stats(self) -> dict[str, Any]:
        """Return the counts for machines."""
        names = ("store", "written", "stores", "before", "expired", "bad", "refused", "unknown")
        counts = {name: getattr(self, name) for name in names}
        return {**counts, "seconds": round(self.seconds, 3), "complete": self.is_complete, "problems": self.problems}

    def describe(self) -> str:
        """Return the counts for people."""
        rate = f" ({self.written / self.seconds:,.0f}/s)" if self.seconds > 0.1 and self.written else ""
        where = (
            f"stores ({exporter.format_store_counts(self.stores)})"
            if len(self.stores) > 1
            else f"store {self._only_store!r}"
        )
        text = f"{output.counted(self.written, 'line')} written to {where} in {self.seconds:.1f} s{rate}"
        counts = (
            (self.before, "was imported earlier", "were imported earlier"),
            (self.expired, "had already expired", "had already expired"),
            (self.bad, "is invalid", "are invalid"),
            (self.refused, "was rejected (not applied)", "were rejected (not applied)"),
            (self.unknown, "has an unknown outcome", "have an unknown outcome"),
        )
        text += "".join(f"; {count:,} {one if count == 1 else more}" for count, one, more in counts if count)
        if not self.is_complete:
            text += f"; incomplete: {self.remedy}"
        return text

    @property
    def _only_store(self) -> str:
        return next(iter(self.stores), self.store)


def run_import(job: ImportJob, target: Target) -> Report:
    """Import a file and return what became of it.  Raises InvalidRequest, ConfigError or NotConnected at the start."""
    with opened(job.file) as file:
        return asyncio.run(_import(job, target, file))


@contextmanager
def opened(name: str) -> Iterator[IO[bytes]]:
    """Open a file for reading, or stdin.  Raises InvalidRequest, also if it cannot be read later."""
    if name == STDIN:
        yield sys.stdin.buffer
        return
    try:
        with Path(name).open("rb") as file:
            yield file
    except OSError as error:
        raise InvalidRequest(f"cannot read {name}: {error.strerror or error}") from error


async def _import(job: ImportJob, target: Target, file: IO[bytes]) -> Report:
    with closing(await _open_checkpoint(job, target, file)) as progress:
        where, connect_s = target.address_texts, min(job.timeout, CONNECT_TIMEOUT_S)
        connecting = kvclient.connect(where, cluster=target.cluster, timeout=job.timeout, connect_timeout=connect_s)
        async with connecting.once() as kv:
            if not job.allows_other_stores:
                await warn_if_unknown_store(kv, job.store, writes=True)
            progress.save()
            if progress.done:
                output.notice(f"resuming the interrupted import of {job.file} after line {progress.done:,}")
            report = await Importer(job, kv, progress, file).run("import")
            progress.end(is_complete=report.is_complete)
            return report


async def _open_checkpoint(job: ImportJob, target: Target, file: IO[bytes]) -> Checkpoint:
    """Return the journal of this file's import: the one that an interrupted run left, or a new one."""
    if job.file == STDIN and job.progress is not None:
        raise InvalidRequest("--progress requires a FILE, because an import from stdin cannot be resumed")
    if job.file == STDIN or not file.seekable():
        return Checkpoint(None, Source("", 0, job.store, job.consistency, {}))
    digest, count = await asyncio.to_thread(_digest, file)
    source = Source(digest, count, job.store, job.consistency, await identities(target, job.timeout))
    path = job.progress or Path(job.file + ".kvnode-import")
    old = None if job.again else checkpoint.load(path)
    if old is not None and old.source.is_same(source):
        return old
    if old is not None:
        old.close()
        output.notice(
            f"{path} belongs to another import (file, store or cluster changed): starting from the first line"
        )
    return Checkpoint(path, source)


def _digest(file: IO[bytes]) -> tuple[str, int]:
    """Return a digest of the whole file and its number of lines."""
    digest, count, last = xxhash.xxh3_128(), 0, b"\n"
    while chunk := file.read(1 << 20):
        digest.update(chunk)
        count += chunk.count(b"\n")
        last = chunk[-1:]
    file.seek(0)
    return digest.hexdigest(), count + (last != b"\n")


async def identities(target: Target, timeout_s: float) -> dict[str, int]:
    """Return the node id of each node that answers, by name."""

    async def one(host: str, port: int) -> tuple[str, int] | None:
        try:
            stats = await probe.welcome(host, port, target.cluster, min(timeout_s, probe.TIMEOUT_S))
        except probe.ProbeError:
            return None
        return stats["name"], stats["node_id"]

    replies = await asyncio.gather(*(one(host, port) for host, port in target.addresses))
    return dict(reply for reply in replies if reply is not None)


class Importer:
    """One run of an import: `run` it once."""

    def __init__(self, job: ImportJob, kv: Kv, progress: Checkpoint, file: IO[bytes]) -> None:
        self._job = job
        self._kv = kv
        self._store = lru_cache(STORES_MAX)(partial(kv.store, consistency=job.consistency))
        self._checkpoint = progress
        self._is_strong = job.consistency == "strong"
        self._lines = enumerate(iter(lambda: file.readline(LINE_BYTES_MAX + 1), b""), 1)
        self._finished: set[int] = set()
        self._failed_at = 0
        self._bad_at = 0
        self._last_of_key: dict[tuple[str, str], asyncio.Event] = {}
        self._is_stopping = False
        self.report = Report(job.store, before=progress.done - progress.bad, bad=progress.bad)

    async def run(self, title: str) -> Report:
        """Write every line that is not done; return what became of them."""
        started = time.monotonic()
        total = self._checkpoint.source.lines or None
        try:
            with output.progress(f"{title} {Path(self._job.file).name}", total, self._checkpoint.done) as self._advance:
                async with asyncio.TaskGroup() as group:
                    for _ in range(self._job.concurrency):
                        group.create_task(self._work())
            self._finish_report()
        except asyncio.CancelledError:
            if self._checkpoint.path is not None:
                output.notice(f"stopped after line {self._checkpoint.done:,}; run the same command again to resume")
            raise
        finally:
            self.report.seconds = time.monotonic() - started
            self._checkpoint.save()
        return self.report

    def _finish_report(self) -> None:
        is_read = self._is_stopping or next(self._lines, None) is not None
        self.report.is_complete = not (is_read or self._failed_at)
        if self._bad_at and self._bad_at == self._failed_at:
            self.report.remedy = f"fix line {self._bad_at:,}, or use --keep-going"
        elif self._checkpoint.path is None:
            self.report.remedy = "import the whole input again; lines that were already written will be rewritten"
        else:
            self.report.remedy = "run the same command again to resume"

    async def _work(self) -> None:
        while not self._is_stopping and (found := self._next()) is not None:
            number, raw = found
            try:
                line = self._parse(raw)
                if line is not None:
                    await self._write_in_order(line)
            except KvError as error:
                self._fail(number, error)
            else:
                self._mark_done(number)

    def _next(self) -> tuple[int, bytes] | None:
        return next((found for found in self._lines if found[0] > self._checkpoint.done), None)

    def _parse(self, raw: bytes) -> jsonl.Line | None:
        if len(raw) > LINE_BYTES_MAX:
            self._is_stopping = True  # where its end is, nobody knows
            raise InvalidRequest(f"the line is longer than {LINE_BYTES_MAX} bytes")
        line = jsonl.parse(raw)
        if line is None or line.store in ("", self._job.store):
            return line
        if not self._job.allows_other_stores:
            raise InvalidRequest(f"the line is for store {line.store!r}, not {self._job.store!r}; omit --store")
        return line

    async def _write_in_order(self, line: jsonl.Line) -> None:
        """Write a line once the one before it with the same key is through."""
        name = line.store or self._job.store, line.key
        before, mine = self._last_of_key.get(name), asyncio.Event()
        self._last_of_key[name] = mine
        try:
            if before is not None:
                await before.wait()
            await self._write(line)
        finally:
            mine.set()
            if self._last_of_key[name] is mine:
                del self._last_of_key[name]

    async def _write(self, line: jsonl.Line) -> None:
        store = self._store(line.store or self._job.store)
        if line.older and store.type != "siblings":
            raise InvalidRequest(f"store {store.name!r} does not support siblings; set its type in the cluster file")
        # A sibling that is sent again would stand there twice.  So each try begins anew, and replaces what is there.
        shared_id = None if line.older else self._kv.new_operation_id(timeout=self._job.timeout)
        if await self._retry(partial(self._try, store, line, shared_id)):
            self.report.stores[store.name] = self.report.stores.get(store.name, 0) + 1
        else:
            self.report.expired += 1

    async def _try(self, store: Store, line: jsonl.Line, shared_id: OperationId | None, left_s: float) -> bool:
        """Write the values of a line, under the id of all its tries if it has one; return False if it has expired."""
        for number, value in enumerate((*line.older, line.value)):
            operation_id = shared_id or self._kv.new_operation_id(timeout=left_s)
            ttl = _ttl(line, operation_id.issued_at_ms)
            if ttl == EXPIRED:
                return False
            options: dict[str, Any] = {"ttl": ttl, "timeout": left_s}
            if line.older:
                options["concurrency"] = "last-write"
            if number:
                options |= {"beside": True, "consistency": "quorum" if self._is_strong else self._job.consistency}
            elif self._is_strong:
                options["operation_id"] = operation_id
            await self._put(store, line, value, options)
        return True

    async def _put(self, store: Store, line: jsonl.Line, value: Any, options: dict[str, Any]) -> None:
        await store.put(line.key, value, **options)

    async def _retry(self, operation: Callable[[float], Awaitable[Any]]) -> Any:
        """Try until it is done or the time is up.  Raises OutcomeUnknown if any try may have taken effect."""
        began = time.monotonic()
        give_up = began + self._job.timeout
        unknown: KvError | None = None
        while True:
            try:
                return await operation(max(PAUSE_S, give_up - time.monotonic()))
            except KvError as error:
                unknown = error if error.outcome == "unknown" else unknown
                if unknown is None and isinstance(error, QuorumUnreachable):
                    give_up = min(give_up, began + NO_QUORUM_RETRY_S)
                if not error.retryable or time.monotonic() + PAUSE_S >= give_up:
                    raise (unknown or error) from None
            await asyncio.sleep(PAUSE_S)

    # -- what became of a line

    def _mark_done(self, number: int) -> None:
        """Count a line as done, and move the journal's mark over all that are done without a gap."""
        progress = self._checkpoint
        if not self._failed_at or number < self._failed_at:
            self._finished.add(number)
            done = progress.done
            while done + 1 in self._finished:
                done += 1
                self._finished.remove(done)
            progress.advance(done)
        self._advance(progress.done if self._failed_at == 0 else number, self._progress_text())

    def _fail(self, number: int, error: KvError) -> None:
        if isinstance(error, InvalidRequest) and not isinstance(error, OutcomeUnknown):
            self.report.bad += 1
            self._bad_at = min(self._bad_at or number, number)
            if self._job.keep_going:
                self._checkpoint.bad += 1
                self._mark_done(number)
        elif error.outcome == "unknown":
            self.report.unknown += 1
        else:
            self.report.refused += 1
        if not isinstance(error, InvalidRequest) or not self._job.keep_going:
            self._failed_at = min(self._failed_at or number, number)
        self._is_stopping = self._is_stopping or not self._job.keep_going
        self._report_problem(f"line {number}: {self._error_message(error)}")

    def _error_message(self, error: KvError) -> str:
        if not isinstance(error, OutcomeUnknown) or self._checkpoint.path is None:
            return error_text.format_error(error)
        cause = error.__cause__ or error
        return f"the line may or may not have been written ({cause}); run the same command again to retry"

    def _report_problem(self, problem: str) -> None:
        problems = self.report.problems
        if len(problems) < PROBLEMS_SHOWN_MAX:
            problems.append(problem)
            output.notice(problem)
        elif len(problems) == PROBLEMS_SHOWN_MAX:
            problems.append("further errors are not shown")
            output.notice(problems[-1])

    def _progress_text(self) -> str:
        report = self.report
        trouble = report.bad + report.refused + report.unknown
        return f"{output.counted(trouble, 'line')} failed" if trouble else ""


def _ttl(line: jsonl.Line, now_ms: int) -> Ttl | None:
    """Return what lets a value expire at the line's moment: replicas count from the issue of an operation."""
    if line.expires_ms is None:
        return None
    if line.expires_ms == jsonl.NEVER:
        return "never"
    return (line.expires_ms - now_ms) / 1000 if line.expires_ms > now_ms else EXPIRED
