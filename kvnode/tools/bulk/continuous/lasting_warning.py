"""A log warning of `kvnode backup --follow` about a condition that lasts, such as an outage or a full disk."""

from __future__ import annotations

import asyncio
import logging
from math import inf

REMINDER_S = 60.0
"""How often the follower repeats a warning whose cause remains."""

_log = logging.getLogger("kvnode.follower")


class LastingWarning:
    """A condition that is logged when it begins, then once in `REMINDER_S`, and when it ends."""

    def __init__(self) -> None:
        self._logged_s = -inf

    def say(self, text: str) -> None:
        """Note that the condition holds."""
        now_s = asyncio.get_running_loop().time()
        if now_s - self._logged_s >= REMINDER_S:
            self._logged_s = now_s
            _log.warning("%s", text)

    def end(self, text: str) -> None:
        """Note that the condition does not hold."""
        if self._logged_s > -inf:
            self._logged_s = -inf
            _log.info("%s", text)
