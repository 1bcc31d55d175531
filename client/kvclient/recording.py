"""The hook through which `kvnode.History` and `kvnode chaos` record the clients of any process.

`KVNODE_RECORDING` lists the directories of the recordings in progress. It never names code: the recorder is always the
one in the package `kvnode`. A process without that package leaves a note, so that the history knows of its gap.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Sequence
from contextlib import suppress
from contextvars import Context
from importlib import import_module
from pathlib import Path
from typing import Final
from zlib import crc32

VARIABLE: Final = "KVNODE_RECORDING"
UNRECORDED: Final = "unrecorded-"
"""The beginning of the name of a note. The note lists the addresses of the client's cluster."""

copy_context: Callable[[], Context] | None = None
"""Set by the recorder. It returns the context for a call that moves to another thread, with the program's line."""

_log = logging.getLogger(__name__)


def join(client: object, addresses: Sequence[object]) -> None:
    """Add a client that has just connected to the recordings in progress."""
    for name in filter(None, os.environ.get(VARIABLE, "").split(os.pathsep)):
        directory = Path(name)
        try:
            found = directory.lstat()
        except OSError:  # the recording has ended
            continue
        if found.st_uid != os.geteuid() or found.st_mode & 0o077:
            _log.warning("this client is not recorded: %s must name a private directory of this user", VARIABLE)
            continue
        try:
            import_module("kvnode.testing.history.connections").join(client, directory)
        except Exception as error:  # the program must run on, whatever is wrong with its copy of kvnode
            _log.warning("this client is not recorded: %s; install the same kvnode as for the test", error)
            leave_note(directory, addresses)


def leave_note(directory: Path, addresses: Sequence[object]) -> None:
    """Tell a recording that it lacks calls to the cluster with these addresses."""
    text = ",".join(map(str, addresses)).encode()
    with suppress(OSError):
        (directory / f"{UNRECORDED}{crc32(text):08x}").write_bytes(text)
