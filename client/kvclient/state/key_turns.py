"""Lets one client's updates of a key take turns if they cannot share a write, also under overload (R209).

The calls are served in order of arrival. If more arrive than the key can take, that order would give each turn to a
call whose time is nearly up, and none would finish. So while the oldest waiter has used half of its timeout, the newest
goes first. This is known as adaptive LIFO. The waiters that are passed over leave at their deadlines.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict


class KeyTurns:
    """A semaphore for one key, whose waiters have deadlines. Use it only on the event loop's thread."""

    def __init__(self, at_once: int = 1) -> None:
        self._free = at_once
        self.commit_s = 0.0
        """Seconds that the latest commit during a turn took."""
        self._waiting: OrderedDict[asyncio.Future[bool], float] = OrderedDict()
        """Maps each waiter, oldest first, to the loop time at which half of its timeout has passed."""

    def commit_needs_s(self, timeout_s: float) -> float:
        """Return the time that a call must have left to send a commit, which could otherwise end as unknown."""
        # Without the limit, one slow commit would keep all later ones from being sent, and from correcting the figure.
        return min(2 * self.commit_s, timeout_s / 4)

    async def take(self, deadline_s: float, timeout_s: float) -> bool:
        """Wait for a turn, and return True, or False at `deadline_s`. After True, the caller must call `give_back`."""
        if self._free:
            self._free -= 1
            return True
        loop = asyncio.get_running_loop()
        turn: asyncio.Future[bool] = loop.create_future()
        self._waiting[turn] = deadline_s - timeout_s / 2
        timer = loop.call_at(deadline_s, _refuse, turn)
        try:
            return await turn
        except asyncio.CancelledError:
            if turn.done() and not turn.cancelled() and turn.result():
                self.give_back()
            raise
        finally:
            timer.cancel()
            self._waiting.pop(turn, None)

    def give_back(self) -> None:
        """End a turn, and give the next one to a waiter, if there is one."""
        while self._waiting:
            oldest, half_time_s = next(iter(self._waiting.items()))
            is_overloaded = not oldest.done() and oldest.get_loop().time() >= half_time_s
            turn, _ = self._waiting.popitem(last=is_overloaded)
            if not turn.done():
                turn.set_result(True)
                return
        self._free += 1


def _refuse(turn: asyncio.Future[bool]) -> None:
    if not turn.done():
        turn.set_result(False)
