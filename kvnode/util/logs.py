"""Configure logging to stderr: one line per event, with its time, level and process name.

Lines are text or JSON; audit lines are always JSON. Third-party libraries log only warnings and errors unless the level
is debug. Child processes inherit the settings through environment variables.
"""

from __future__ import annotations

import json
import logging
import os
import re
import sys
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime
from types import TracebackType

from kvnode import __version__, is_compiled
from kvnode.util.log_writer import LogWriter
from kvnode.util.sanitize import sanitize, sanitize_line

LEVELS = ("debug", "info", "warning", "error")
LEVEL_VARIABLE = "KVNODE_LOG_LEVEL"
JSON_VARIABLE = "KVNODE_LOG_JSON"
SERVES, WAITS = "serves", "waits"
"""The states that a process prints to stdout for its supervisor: serving requests, or waiting to join.

The words must not change, because a supervisor of the previous release may start this process.
"""
_LIBRARIES = ("asyncio", "grpc", "uvicorn")
"""Libraries whose info messages duplicate those of kvnode."""
_HEAD = re.compile(r"\S+Z [A-Z]+ +\S+ ")


class _Text(logging.Formatter):
    """Formats a record as `2026-12-17T17:11:01.123Z WARNING n1 node n2 is down: ...`, plus any traceback, indented."""

    def __init__(self, name: str, *, is_kept: bool, wrap: Callable[[str], str] = str) -> None:
        super().__init__()
        self.name = name
        self.is_kept = is_kept
        self._wrap = wrap

    def format(self, record: logging.LogRecord) -> str:
        if hasattr(record, "audit"):
            return json.dumps({"time": _time(record), "node": self.name, **record.audit})
        line = f"{_time(record)} {record.levelname:<7} {self.name} {sanitize_line(record.getMessage())}"
        trace = "".join(f"\n  {part}" for part in sanitize(_trace(self, record)).splitlines())
        return (line if self.is_kept else self._wrap(line)) + trace


class _Json(_Text):
    """Formats each record as one JSON object per line."""

    def format(self, record: logging.LogRecord) -> str:
        if hasattr(record, "audit"):
            return super().format(record)
        fields = {
            "time": _time(record),
            "level": record.levelname.lower(),
            "node": self.name,
            "logger": record.name,
            "message": record.getMessage(),
        }
        trace = _trace(self, record)
        return json.dumps(fields | ({"traceback": trace} if trace else {}))


def _time(record: logging.LogRecord) -> str:
    return datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def _trace(formatter: logging.Formatter, record: logging.LogRecord) -> str:
    return formatter.formatException(record.exc_info) if record.exc_info and record.exc_info[0] else ""


def configure(
    name: str, level: str, *, as_json: bool, is_kept: bool, is_server: bool = False, wrap: Callable[[str], str] = str
) -> None:
    """Configure logging for this process, labelling each line with `name`, such as the node's name.

    `is_kept` is true if stderr is saved as a log for later reading. In that case, a fatal error must also be written as
    a log record. With `is_server`, the process drops lines instead of waiting for the reader of stderr (`LogWriter`).
    `wrap` fits a line of text to the terminal, unless the log is kept.
    """
    handler: logging.Handler = logging.StreamHandler(sys.stderr)
    if is_server and sys.stderr is sys.__stderr__ and sys.stderr is not None:  # a substitute may have no descriptor
        handler = LogWriter(sys.stderr)
        sys.excepthook, sys.unraisablehook = _log_uncaught, _log_unraisable  # Python's own hooks write to stderr
    handler.setFormatter((_Json if as_json else _Text)(name, is_kept=is_kept, wrap=wrap))
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(level.upper())
    logging.getLogger("kvnode.audit").setLevel(logging.INFO)  # [security] audit controls this logger, not the level
    logging.captureWarnings(True)
    # gRPC's C core writes to stderr itself, and blocks if the reader stalls. Failed calls are raised and logged anyway.
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    for library in _LIBRARIES:
        logging.getLogger(library).setLevel(logging.NOTSET if level == "debug" else logging.WARNING)


def _log_uncaught(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
    logging.getLogger("kvnode").critical("unexpected exception: %r", error, exc_info=(kind, error, trace))


def _log_unraisable(event: sys.UnraisableHookArgs) -> None:
    logging.getLogger("kvnode").error("%s", event.err_msg or "exception ignored", exc_info=event.exc_value)


def flush() -> None:
    """Wait for a limited time until the queued lines are written."""
    for handler in logging.getLogger().handlers:
        handler.flush()


def writer() -> LogWriter | None:
    """Return the handler through which this process writes to stderr and stdout, if it is a server."""
    return next((one for one in logging.getLogger().handlers if isinstance(one, LogWriter)), None)


def is_kept() -> bool:
    """Return whether this process's stderr is saved as a log for later reading.

    In that case, a caller that prints a fatal error should log it instead, so that it has a timestamp.
    """
    return any(isinstance(one.formatter, _Text) and one.formatter.is_kept for one in logging.getLogger().handlers)


def parse_message(line: str) -> str:
    """Return the message of a log line without its time, level and name. Any other line is returned unchanged."""
    if line.startswith('{"time"'):
        with suppress(ValueError, KeyError, TypeError):
            return str(json.loads(line)["message"])
    return _HEAD.sub("", line, count=1) if _HEAD.match(line) else line


def log_version(what: str) -> None:
    """Log the startup line: the kvnode version, followed by `what`, a description of this process."""
    version = f"{__version__}{' (compiled)' if is_compiled() else ''}"
    logging.getLogger("kvnode").info("kvnode %s: %s", version, what)


def readiness_line(name: str, state: str, detail: str) -> str:
    """Return the line with which the process `name` reports its state, `SERVES` or `WAITS`, to its parent."""
    return f"kvnode {name} {state} {detail}"


def announce(message: str) -> None:
    """Log that this process is serving or waiting to join, and print the same line to stdout.

    A parent process waits for that line.
    """
    logging.getLogger("kvnode").info("%s", message)
    if queue := writer():
        queue.print(message)
        return
    with suppress(OSError):  # the parent process may have exited
        os.write(1, f"{message}\n".encode())
