"""The client's sentences in the words of the command line: `--create` where Python says `create=True`.

Decides: which words change, and nothing else.  A word that is missing here is shown as the client wrote it.
"""

from __future__ import annotations

from kvclient import InvalidRequest, KvError, OutcomeUnknown

_OPTIONS = {"create": "--create", "etag": "--etag", "r": "-r", "w": "-w", "ttl": "--ttl", "timeout": "--timeout"}
"""The command-line option for each keyword argument of the client."""


def format_error(error: KvError) -> str:
    """Return what an error says, for somebody who typed a command."""
    if isinstance(error, InvalidRequest) and error.argument in _OPTIONS:
        return f"{_OPTIONS[error.argument]} {error.detail}"
    if isinstance(error, OutcomeUnknown) and error.reason:  # commands cannot retry with an operation id
        return f"{error.reason}; read the key with --consistency strong to see its current value"
    return str(error)
