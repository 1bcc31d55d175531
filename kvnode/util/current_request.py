"""The request that a task of the gateway serves. A history names it in place of a line of the program."""

from contextvars import ContextVar
from typing import Final

name: Final[ContextVar[str]] = ContextVar("the gateway's request", default="")
"""Such as "POST /v1.0/state" or "gRPC SaveState". Each request has its own task, so nothing needs to reset this."""
