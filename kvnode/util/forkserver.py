"""Passes the current values of environment variables to the processes that `multiprocessing` starts.

By default, `multiprocessing` forks its processes from a server, which keeps the environment in which it was started.
The workers of a second test would thus get the cluster and the recording of the first.

Each `Process` copies the private `_config` of its parent, and is pickled when it starts. An object in there can
therefore carry the values. They arrive after the child has imported the main module, and before it runs its target.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from typing import Any


class _Variables(set[str]):
    """The names of environment variables. Unpickling sets those variables to their values at the time of pickling."""

    def __reduce__(self) -> tuple[Callable[..., _Variables], tuple[dict[str, str | None]]]:
        return _restore, ({name: os.environ.get(name) for name in self},)


def pass_on(*names: str) -> None:
    """Give each later process the values that the variables `names` have when it starts, as a subprocess gets them."""
    import multiprocessing

    process: Any = multiprocessing.current_process()
    process._config.setdefault(__name__, _Variables()).update(names)


def _restore(values: Mapping[str, str | None]) -> _Variables:
    for name, value in values.items():
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value
    return _Variables(values)
