"""The request that a task of the gateway serves. A history names it in place of a line of the program."""

from contextvars import ContextVar
from dataclasses import dataclass
from typing import Final


@dataclass(eq=False)
class Request:
    """One request, which may make many calls to the cluster."""

    name: str
    """Such as "POST /v1.0/state" or "gRPC SaveState"."""


served: Final[ContextVar[Request | None]] = ContextVar("the gateway's request", default=None)


def begin(name: str) -> None:
    """Note that this task serves a new request. Each request has its own task, so nothing needs to end it."""
    served.set(Request(name))
