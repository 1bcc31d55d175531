"""Reword the client's errors for the command line, for example by replacing `create=True` with `--create`."""

from __future__ import annotations

from kvclient import InvalidRequest, KvError, OutcomeUnknown

_OPTIONS = {"create": "--create", "etag": "--etag", "r": "-r", "w": "-w", "ttl": "--ttl", "timeout": "--timeout"}
"""The command-line option for each keyword argument of the client."""


def format_error(error: KvError) -> str:
    """Return an error's message for the command line. A client argument in it is replaced by the matching option."""
    if isinstance(error, InvalidRequest) and error.argument in _OPTIONS:
        return f"{_OPTIONS[error.argument]} {error.detail}"
    if isinstance(error, OutcomeUnknown) and error.reason:  # commands cannot retry with an operation id
        return (
            f"{error.reason}. It can still take effect after a `kvnode get` that does not show it: wait for the"
            " timeout, read the key, and repeat the change with `kvnode put --etag` or `--create`"
        )
    return str(error)
