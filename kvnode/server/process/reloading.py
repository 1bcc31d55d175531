"""Reload a running node's certificates and cluster file (S7).

`process` reloads both on SIGHUP, and the certificates alone once a minute. A reload that fails changes nothing.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from kvclient.errors import ConfigError
from kvnode.config import Config
from kvnode.server.node.node import Node
from kvnode.server.process import systemd
from kvnode.server.security.credentials import Credentials

RELOADED = "reloaded from disk"
"""The start of the log line that reports a successful reload."""

_log = logging.getLogger("kvnode")


def reload_files(node: Node, credentials: Credentials, reread: Callable[[], Config] | None = None) -> None:
    """Reload the certificates and, if `reread` is given, the users and stores. On an error, keep the previous ones.

    The two are reloaded independently, so that a broken certificate cannot prevent the removal of a user.
    """
    reloaded = []
    failures: list[str] = []
    # The libraries raise many types, and `renew` changes nothing if it fails.
    with _keep_previous_on_error(failures, Exception):
        if credentials.renew():
            reloaded.append("certificates")
    if reloaded:
        node.dialer.renew()
    if reread:
        with _keep_previous_on_error(failures, ConfigError, OSError):
            config = reread()
            node.config.check_reload(config)
            node.reload(config)
            reloaded.append("users")
    node.reauthenticate()  # even if nothing changed, because certificates expire
    if reloaded:
        node.audit.note("reloaded", what=reloaded)
        _log.info("%s: %s", RELOADED, " and ".join(reloaded))
    if reread:  # the periodic check of the certificates has not read the file
        systemd.answer_reload(failures)


@contextmanager
def _keep_previous_on_error(failures: list[str], *errors: type[Exception]) -> Iterator[None]:
    try:
        yield
    except errors as error:
        _log.error("reload failed, keeping the previous settings: %s", error)
        failures.append(str(error))
