"""Log which rare branches the node has run, at debug level.

A mark only counts (`core/marks.py`). Once a second, one line lists the counts that have risen, so the number of lines
does not depend on the load.

The process does this, and not `Node`, because the counts belong to the process. The nodes of a simulated cluster share
them, and each would report the branches of the others as its own.
"""

from __future__ import annotations

import logging
from collections import Counter
from typing import Final

from kvnode.core.marks import mark_counts
from kvnode.server.runtime import Timers

PERIOD_S: Final = 1.0

_log = logging.getLogger("kvnode")
_logged: Final[Counter[str]] = Counter()


def log_periodically(timers: Timers) -> None:
    """Log the new marks now and after every period. Above debug level, set no timer."""
    if _log.isEnabledFor(logging.DEBUG):
        log_new_marks()
        timers.call_later(PERIOD_S, lambda: log_periodically(timers))


def log_new_marks() -> None:
    """Log how often each mark was reached since the previous line, unless none was."""
    if new := mark_counts() - _logged:
        _logged.update(new)
        _log.debug("marks: %s", " ".join(f"{name}={count}" for name, count in sorted(new.items())))
