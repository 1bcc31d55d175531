"""Follow the cluster file on disk, and report which of its edits need a reload or a restart (R123).

Users and limits are not shared through the cluster, so each node takes them from its own file. Each node reports them,
so that `kvnode status` can name a node whose file differs.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import fields
from typing import Final

from kvclient.errors import ConfigError
from kvclient.wire.status import SettingsStatus
from kvnode.config import Config, Limits
from kvnode.config.security import users_digest

_CHECK_S: Final = 1.0
_log: Final = logging.getLogger("kvnode")


class FileWatch:
    """The latest valid content of this node's cluster file."""

    def __init__(
        self, started: Config, node_id: str, read: Callable[[], Config] | None, on_change: Callable[[], None]
    ) -> None:
        """Start watching the cluster file. `started` is the configuration with which the node `node_id` started.

        The callback `read` parses the file, or raises ConfigError. It must return the same object while the file is
        unchanged. `on_change` is called after each change.
        """
        self.config = started
        self._read = read
        self._on_change = on_change
        self._started = started
        self._node_id = node_id
        self._users = users_digest(started.users)
        self._error = ""
        self._next_s = 0.0
        self._reload: Callable[[], None] | None = None
        self._content_at_reload: Config | str = started
        """The content of the file, or its error, at the last call of `_reload`."""

    def follow(self, reload: Callable[[], None] | None) -> None:
        """Call `reload` once for each new content of the file, or stop doing so if it is None.

        Kubernetes, for example, updates the file but sends no signal. Invalid content counts too, so that the reload
        logs its error.
        """
        self._reload = reload

    def on_reload(self, config: Config) -> None:
        """Record that the users of `config` are now in effect, and log its edits that a reload cannot apply."""
        self._users = users_digest(config.users)
        if keys := self._started.restart_keys(config, self._node_id):
            _log.warning("the reload does not apply the edits of %s; restart the node to apply them", ", ".join(keys))

    def tick(self, now_s: float) -> None:
        """Check the file once a second."""
        if now_s >= self._next_s:
            self._next_s = now_s + _CHECK_S
            self.check()
            # Not in `check`, which also runs in the middle of a change of the ring.
            content = self._error or self.config
            if self._reload is not None and content != self._content_at_reload:
                self._content_at_reload = content
                self._reload()

    def check(self) -> None:
        """Read the file, and call `on_change` if it has changed."""
        if self._read is None:
            return
        try:
            config = self._read()
            self._error = ""
        except ConfigError as error:
            self._error = str(error)  # the last valid content stays in use, and `kvnode status` shows the error
            return
        if config is not self.config:
            self.config = config
            self._on_change()

    def stats(self) -> SettingsStatus:
        """Return the STATUS fields about this node's cluster file.

        They hold a digest of the users, the limits that differ from the defaults, and whether edits of the file need a
        reload or a restart.
        """
        limits = self._started.limits
        defaults = Limits()
        restart_keys = self._started.restart_keys(self.config, self._node_id)
        names = [field.name for field in fields(Limits)]
        return {
            "users": self._users,
            "limits": {
                name: getattr(limits, name) for name in names if getattr(limits, name) != getattr(defaults, name)
            },
            "needs_reload": users_digest(self.config.users) != self._users,
            "needs_restart": bool(restart_keys),
            "restart_keys": restart_keys,
            "file_error": self._error,
        }
