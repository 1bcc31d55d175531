"""What a node tells systemd, by the protocol of sd_notify(3).

A node is READY once it listens, and its STATUS says whether it serves.  To serve it needs the others, so
`systemctl start` on the first host would otherwise wait for hosts that nobody has got to yet.
"""

from __future__ import annotations

import logging
import os
import socket

_TIMEOUT_S = 1.0
"""For a manager whose queue is full.  The loop waits meanwhile, but a lost READY would get the node killed."""

_log = logging.getLogger("kvnode")


def notify(**fields: object) -> None:
    """Tell the service manager, if one has started this process: `notify(READY=1)`.  A failure is only logged."""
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
        _log.warning("cannot tell systemd at NOTIFY_SOCKET=%s how this node is: %s", address, error)
