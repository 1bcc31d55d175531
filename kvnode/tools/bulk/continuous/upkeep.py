"""What the follower does between two points: erase, shrink the file, and warn of what would fill its disk."""

from __future__ import annotations

import asyncio
from math import inf

from kvnode.tools.admin import output
from kvnode.tools.bulk.continuous import layout
from kvnode.tools.bulk.continuous.lasting_warning import LastingWarning
from kvnode.tools.bulk.continuous.layout import CannotWrite
from kvnode.tools.bulk.continuous.writer import Writer

HELD_S = 20.0
"""How long readers may keep the follower from emptying the log before it warns."""


class Upkeep:
    """Keeps `file` near the size of the points that cover `keep_s`."""

    def __init__(self, file: Writer, keep_s: float) -> None:
        self._file = file
        self._keep_s = keep_s
        self._held_since_s = inf
        self._held = LastingWarning()
        self._failure = LastingWarning()
        self._low_disk = LastingWarning()

    async def run(self, until_s: float) -> None:
        """Work until the loop's time `until_s` at most, and leave the rest to later calls. Raises `Damaged`."""
        try:
            await self._free_space(until_s)
            self._failure.end("old points are being erased again")
            self._check_disk()
        except CannotWrite as error:
            self._failure.say(f"old points are not being erased: {error}")

    async def _free_space(self, until_s: float) -> None:
        file = self._file
        has_work = True
        # On a full disk, emptying the log frees the space of a discarded draft, and then that of each step.
        while self._empty_log() and has_work:
            has_work = file.prune(round(1000 * self._keep_s)) or file.shrink()
            await asyncio.sleep(0)
            has_work = has_work and asyncio.get_running_loop().time() < until_s
        with layout.writing(file.path):
            file.space.refill()

    def _empty_log(self) -> bool:
        """Return False if a reader needs the log. Erasing would then only make the log longer."""
        path = self._file.path
        if self._file.empty_log():
            self._held_since_s = inf
            self._held.end(f"no program holds {path} any more")
            return True
        now_s = asyncio.get_running_loop().time()
        self._held_since_s = min(self._held_since_s, now_s)
        if (held_s := now_s - self._held_since_s) >= HELD_S:
            self._held.say(
                f"another program has been reading {path} for {output.duration(held_s)}, so nothing is erased and"
                f" {path}-wal grows; if that program hangs, end it (`fuser {path}` finds it)"
            )
        return False

    def _check_disk(self) -> None:
        path = self._file.path
        space = self._file.space
        with layout.writing(path):
            if space.is_low:
                self._low_disk.say(
                    f"the disk of {path} has only {output.size(space.free_bytes)} left, and the backup takes"
                    f" {output.size(space.used_bytes)}; points stop when it is full, so make room, or start the"
                    f" follower with a --keep below {output.duration(self._keep_s)}"
                )
            else:
                self._low_disk.end(f"the disk of {path} has enough room again")
