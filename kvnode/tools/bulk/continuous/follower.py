"""`kvnode backup --follow`: take a snapshot at each interval, and store it as a point (R116).

A failed attempt writes nothing. The follower says why and tries again, for as long as it runs, if the nodes are down,
the ring is changing or the disk is full. It stops only for what an operator must correct: another cluster, a damaged
file, wrong credentials or a missing permission. Until it has first connected, it also stops for a wrong CA or address.
Later, those same failures may be part of an outage, as when a stopped container's name vanishes.

The file is written on the event loop. A commit therefore never overlaps a snapshot's pause, which it would prolong.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager, ExitStack, closing
from math import inf
from typing import NamedTuple, NoReturn

import msgspec

from kvclient import AccessDenied, ConfigError, Kv, KvError, NotConnected
from kvclient.internal import Partitions, TlsError, UnknownHost
from kvnode.tools.admin import output
from kvnode.tools.admin.advice import warn_if_unknown_store
from kvnode.tools.bulk.backup import snapshot
from kvnode.tools.bulk.backup.declare import current_settings
from kvnode.tools.bulk.backup.snapshot import NoSnapshot
from kvnode.tools.bulk.continuous.copies import CopyCounts
from kvnode.tools.bulk.continuous.draft import Draft
from kvnode.tools.bulk.continuous.identity import Identity
from kvnode.tools.bulk.continuous.increments import Increments
from kvnode.tools.bulk.continuous.lasting_warning import LastingWarning
from kvnode.tools.bulk.continuous.layout import CannotWrite
from kvnode.tools.bulk.continuous.point import Point, Scope
from kvnode.tools.bulk.continuous.schedule import Cost, Schedule
from kvnode.tools.bulk.continuous.upkeep import Upkeep
from kvnode.tools.bulk.continuous.writer import Writer

KEEP_S = 7 * 86_400.0
LAST_POINT_S = 3.0
"""How long a follower that is being stopped tries to store a last point. SIGTERM leaves it five seconds."""
_OPTIONS = "options"

Connect = Callable[[Sequence[str]], AbstractAsyncContextManager[Kv]]
"""Connects once to the user's addresses and the given ones, whatever the cluster's name. Raises NotConnected."""

_log = logging.getLogger("kvnode.follower")


class Options(msgspec.Struct, frozen=True):
    """The options that the file remembers."""

    keep_s: float = KEEP_S
    stores: tuple[str, ...] = ()
    """The stores to follow, in order. None at all means every store."""


class Job(NamedTuple):
    """What the user has asked for. None means what the file remembers."""

    every_s: float
    keep_s: float | None = None
    stores: Sequence[str] | None = None
    """As in `Options`."""
    cluster: str = ""
    """The name that the cluster must have, if it is known."""


class Follower:
    """Keeps one continuous backup up to date."""

    def __init__(self, file: Writer, job: Job, source: Increments) -> None:
        """Raises `Damaged` if the file cannot be continued."""
        file.check()
        saved = file.recall(_OPTIONS, Options) or Options()
        stores = saved.stores if job.stores is None else tuple(sorted(set(job.stores)))
        self._options = Options(job.keep_s or saved.keep_s, stores)
        self._file = file
        self._every_s = job.every_s
        self._source = source
        self._identity = Identity(file, job.cluster)
        self._schedule = Schedule(job.every_s)
        self._copies = CopyCounts()
        self._upkeep = Upkeep(file, self._options.keep_s)
        self._outage = LastingWarning()
        self._slowness = LastingWarning()
        self._has_last_point = False
        self._obstacle = "it is not connected"
        """Why a follower that is being stopped has no last point."""
        self._has_stored = False

    async def run(self, connect: Connect) -> NoReturn:
        """Follow the cluster until cancelled, and then try a last point, unless cancelled again.

        Raises AccessDenied, ConfigError (also OtherCluster) and `Damaged`.
        """
        stores = ", ".join(map(repr, self._options.stores))
        _log.info(
            "following %s into %s: a point every %s, kept for %s", f"the stores {stores}" if stores else "all stores",
            self._file.path, output.duration(self._every_s), output.duration(self._options.keep_s),
        )  # fmt: skip
        try:
            await self._connect_and_follow(connect)
        except asyncio.CancelledError:
            newest = self._file.newest
            if newest is not None and self._has_last_point:
                _log.info("stored the last point at %s", newest.describe())
            else:
                lacks = f"the writes since {newest.describe()}" if newest else "any point"
                _log.warning(
                    "could not store a last point, so %s lacks %s (%s)", self._file.path, lacks, self._obstacle
                )
            raise

    async def _connect_and_follow(self, connect: Connect) -> NoReturn:
        members: list[str] = []  # the user's addresses may all have left the ring
        has_connected = False
        while True:
            try:
                async with connect(members) as kv:
                    has_connected = True
                    with closing(self._source):
                        try:
                            await self._follow(kv)
                        except asyncio.CancelledError:
                            await self._store_last_point(kv)
                            raise
                    members = list(map(str, Partitions(kv).table.addresses))
            except NotConnected as error:
                _raise_if_denied(error)
                if not has_connected:
                    _raise_if_misconfigured(error)
                self._note_failure(error)
                await asyncio.sleep(self._schedule.retry_s)

    async def _follow(self, kv: Kv) -> None:
        """Store points until no node is usable. Only a new client would see a cluster with another name."""
        loop = asyncio.get_running_loop()
        while True:
            began_s = loop.time()
            previous = self._file.newest
            is_own_cluster = bool(self._identity.check(kv))
            try:
                await self._store_point(kv)
                wait_s = self._schedule.interval_s
            except (NoSnapshot, CannotWrite) as error:
                self._note_failure(error)
                wait_s = self._schedule.retry_s
                if isinstance(error, CannotWrite):  # the cluster has borne a whole attempt, and will again
                    wait_s = self._schedule.interval_s
            if self._schedule.warning:
                self._slowness.say(self._schedule.warning)
            elif self._file.newest is not previous:
                self._slowness.end(f"taking a point every {output.duration(self._every_s)} again")
            if is_own_cluster:
                # A follower that is always late gets some time too, or it would fall behind with erasing.
                await self._upkeep.run(until_s=max(began_s + wait_s, loop.time() + self._every_s / 2))
            await asyncio.sleep(began_s + wait_s - loop.time())
            if not any(link.is_usable for link in Partitions(kv).connections.values()):
                return

    async def _store_last_point(self, kv: Kv) -> None:
        """Take a new snapshot, because one that was being read may precede the writes before the signal."""
        previous = self._file.newest
        self._obstacle = "it was interrupted again"
        try:
            # A task of its own does not inherit the pending cancellation.
            await asyncio.wait_for(asyncio.create_task(self._store_point(kv)), LAST_POINT_S)
        except TimeoutError:
            self._obstacle = f"it took more than {output.duration(LAST_POINT_S)}"
        except (NoSnapshot, KvError) as error:
            self._obstacle = str(error)
        finally:
            self._has_last_point = self._file.newest is not previous

    async def _store_point(self, kv: Kv) -> None:
        loop = asyncio.get_running_loop()
        pauses_s: list[float] = []
        round_trip_s = _round_trip_s(kv)
        opened_s = inf
        stores = self._options.stores or None
        with ExitStack() as drafts:
            try:
                async with self._source.taken(kv, round_trip_s, pauses_s.append, stores) as taken:
                    opened_s = loop.time()
                    node_ids = self._identity.check(kv)
                    if not node_ids or taken.table.era != Partitions(kv).table.era:
                        raise NoSnapshot("the nodes have changed meanwhile", is_refused=False)
                    scope = Scope(taken.table.cluster, current_settings(kv), stores)

                    def begin(*, is_whole: bool) -> Draft:
                        drafts.close()
                        return drafts.enter_context(self._file.drafting(scope, is_whole=is_whole))

                    reading = await self._source.read(kv, taken, begin)
            except NoSnapshot, CannotWrite:
                await self._note_cost(kv, sum(pauses_s), round_trip_s, opened_s)
                raise
            read_s = await self._note_cost(kv, sum(pauses_s), round_trip_s, opened_s)
            draft = reading.draft
            while draft.index_some():  # noqa: ASYNC110
                await asyncio.sleep(0)  # the client must answer heartbeats
            previous = self._file.newest
            self._identity.record(node_ids)
            self._file.remember(_OPTIONS, self._options)
            point = draft.commit(taken.time_ms, round(1000 * max(self._schedule.interval_s, read_s)))
        self._source.note_stored(reading, point)
        snapshot.report_point(kv, point.time_ms)
        await self._report(kv, previous, point, draft.changed)

    async def _note_cost(self, kv: Kv, paused_s: float, round_trip_s: float, opened_s: float) -> float:
        """Tell the schedule what an attempt has cost, and return how long its snapshot was open."""
        open_s = max(0.0, asyncio.get_running_loop().time() - opened_s)
        await asyncio.sleep(0)  # sends the requests that close the snapshot, before a commit blocks the loop
        self._schedule.note(Cost(paused_s, round_trip_s, open_s, await self._copies.copiers(kv, open_s)))
        return open_s

    async def _report(self, kv: Kv, previous: Point | None, point: Point, changed: int) -> None:
        text = f"stored the point at {point.describe()}: {output.counted(point.keys, 'key')}, {changed:,} changed"
        _log.log(logging.DEBUG if self._has_stored else logging.INFO, "%s", text)
        self._outage.end(f"points continue at {point.describe()}")
        if previous is not None and point.time_ms < previous.time_ms:
            _log.warning(
                "the cluster's clock has gone back from %s to %s; check the nodes' clocks",
                previous.describe(), point.describe(),
            )  # fmt: skip
        if not self._has_stored:
            self._has_stored = True
            for store in self._options.stores:
                await warn_if_unknown_store(kv, store)

    def _note_failure(self, error: Exception) -> None:
        newest = self._file.newest
        since = f"since {newest.describe()}" if newest else "yet"
        self._outage.say(f"no point {since}; waiting, and trying again ({error})")


def _raise_if_denied(error: NotConnected) -> None:
    if isinstance(error.__cause__, AccessDenied):
        raise ConfigError(
            f"the cluster does not admit the follower ({error.__cause__}); correct its credentials, such as"
            " KVNODE_TOKEN_FILE, and start it again"
        ) from error


def _raise_if_misconfigured(error: NotConnected) -> None:
    if isinstance(error.__cause__, TlsError):
        wrong = "its CA and its certificate, such as KVNODE_CA"
    elif isinstance(error.__cause__, UnknownHost | NotConnected):
        wrong = "the addresses"
    else:
        return
    raise ConfigError(f"the follower cannot connect ({error}); correct {wrong}, and start it again") from error


def _round_trip_s(kv: Kv) -> float:
    """Return the round trip to the median node, which any quorum must wait for."""
    times_s = sorted(link.clock.rtt_s for link in Partitions(kv).connections.values())
    return times_s[len(times_s) // 2] if times_s else 0.0
