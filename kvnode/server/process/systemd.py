"""Report a node's state to systemd with the sd_notify(3) protocol.

A node reports READY as soon as it listens, and reports in STATUS whether it serves. READY cannot wait until the node
serves, because serving requires peers: `systemctl start` on the first host would wait for the other hosts.
"""

from __future__ import annotations

import logging
import os
import socket
from pathlib import Path

_TIMEOUT_S = 1.0
"""How long a send may block if systemd's queue is full.

Blocking stalls the event loop, but systemd would kill the node if READY were lost.
"""

_log = logging.getLogger("kvnode")


def notify(**fields: object) -> None:
    """Send fields to systemd if it started this process, as in `notify(READY=1)`. Failures are only logged."""
    address = os.environ.get("NOTIFY_SOCKET")
    if not address:
        return
    lines = (f"{name}={value}".replace("\n", " ") for name, value in fields.items())
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
            manager.settimeout(_TIMEOUT_S)
            manager.connect("\0" + address[1:] if address.startswith("@") else address)
            manager.send("\n".join(lines).encode())
    except OSError as error:
        _log.warning("cannot notify systemd at NOTIFY_SOCKET=%s: %s", address, error)


def answer_reload(failures: list[str]) -> None:
    """Give the outcome of a reload to the unit's ExecReload command, if that is waiting for it.

    A signal has no reply. The command therefore creates `reload.pending` before it sends SIGHUP, and waits for
    `reload.done`, which is empty after a success.
    """
    directory = os.environ.get("RUNTIME_DIRECTORY")
    if not directory:
        return
    pending = Path(directory, "reload.pending")
    try:
        if pending.exists():
            pending.write_text("".join(f"reload failed: {each!a}\n" for each in failures))
            pending.replace(pending.with_suffix(".done"))
    except OSError as error:
        _log.warning("cannot report the outcome of the reload in %s: %s", directory, error)
