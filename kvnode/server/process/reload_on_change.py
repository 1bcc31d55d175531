"""Reload a node when its cluster file changes. Kubernetes, for example, updates the file but sends no signal."""

from __future__ import annotations

from collections.abc import Callable

from kvclient.errors import ConfigError
from kvnode.config import Config


class ReloadOnChange:
    """Polls the cluster file, and calls `reload` once each time its content changes.

    `reload` is also called for invalid content, so that it logs the error.
    """

    def __init__(self, started: Config, read: Callable[[], Config], reload: Callable[[], None]) -> None:
        self._seen: Config | str = started
        self._read = read
        self._reload = reload

    def check(self) -> None:
        """Read the cluster file, and call the reload callback if the content has changed since it was last read."""
        try:
            content: Config | str = self._read()
        except ConfigError as error:
            content = str(error)
        if content != self._seen:
            self._seen = content
            self._reload()
