"""The request that a task of the gateway serves. A history names it in place of a line of the program."""

from contextvars import ContextVar
from dataclasses import dataclass
from typing import Final

Peer = str | tuple[str, int] | None
"""The caller's address in gRPC's form, such as "ipv4:127.0.0.1:50000", or in ASGI's, if it is known."""


@dataclass(eq=False)
class Request:
    """One request, which may make many calls to the cluster."""

    name: str
    """Such as "POST /v1.0/state" or "gRPC SaveState"."""
    peer: Peer


served: Final[ContextVar[Request | None]] = ContextVar("the gateway's request", default=None)


def begin(name: str, peer: Peer = None) -> None:
    """Note that this task serves a new request. Each request has its own task, so nothing needs to end it."""
    served.set(Request(name, peer))
