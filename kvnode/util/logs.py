"""The log of a process, on stderr: one line for each thing that happened, with its time, its level and whose it is.

Decides: how a line looks, as text or as JSON, which the audit log always is; and from which level on foreign libraries
are heard.  Leaves to others: what is said; everything speaks through the standard `logging`.

What a process starts logs the same way: it finds the choices in its environment.
"""

from __future__ import annotations

import json
import logging
import os
import re
import sys
from contextlib import suppress
from datetime import UTC, datetime

from kvnode import __version__, is_compiled
from kvnode.util.sanitize import sanitize, sanitize_line

LEVELS = ("debug", "info", "warning", "error")
LEVEL_VARIABLE = "KVNODE_LOG_LEVEL"
JSON_VARIABLE = "KVNODE_LOG_JSON"
_CHATTY = ("asyncio", "grpc", "uvicorn")
"""What these say at info is what we say ourselves."""
_HEAD = re.compile(r"\S+Z [A-Z]+ +\S+ ")


class _Text(logging.Formatter):
    """`2026-12-17T17:11:01.123Z WARNING n1 node n2 is down: ...`; a traceback follows, indented."""

    def __init__(self, name: str, *, is_kept: bool) -> None:
        super().__init__()
        self.name, self.is_kept = name, is_kept

    def format(self, record: logging.LogRecord) -> str:
        if hasattr(record, "audit"):
            return json.dumps({"time": _time(record), "node": self.name, **record.audit})
        line = f"{_time(record)} {record.levelname:<7} {self.name} {sanitize_line(record.getMessage())}"
        trace = _trace(self, record)
        return line + "".join(f"\n  {part}" for part in sanitize(trace).splitlines())


class _Json(_Text):
    """One object a line."""

    def format(self, record: logging.LogRecord) -> str:
        if hasattr(record, "audit"):
            return super().format(record)
        stats = {
            "time": _time(record),
            "level": record.levelname.lower(),
            "node": self.name,
            "logger": record.name,
            "message": record.getMessage(),
        }
        trace = _trace(self, record)
        return json.dumps(stats | ({"traceback": trace} if trace else {}))


def _time(record: logging.LogRecord) -> str:
    return datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def _trace(formatter: logging.Formatter, record: logging.LogRecord) -> str:
    return formatter.formatException(record.exc_info) if record.exc_info and record.exc_info[0] else ""


def configure(name: str, level: str, *, as_json: bool, is_kept: bool) -> None:
    """Log from now on, as `name`: a node's, or what else the process is.  `is_kept`: somebody will read it later."""
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter((_Json if as_json else _Text)(name, is_kept=is_kept))
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(level.upper())
    logging.getLogger("kvnode.audit").setLevel(logging.INFO)  # [security] audit says what is noted, not the level
    logging.captureWarnings(True)
    # The C part of gRPC writes past `logging`, lines of its own; what fails a call is raised, and logged, all the same.
    os.environ.setdefault("GRPC_VERBOSITY", "INFO" if level == "debug" else "NONE")
    for library in _CHATTY:
        logging.getLogger(library).setLevel(logging.NOTSET if level == "debug" else logging.WARNING)


def is_kept() -> bool:
    """Return whether even the reason why this process ends belongs into its log."""
    return any(isinstance(one.formatter, _Text) and one.formatter.is_kept for one in logging.getLogger().handlers)


def parse_message(line: str) -> str:
    """Return what a line of a log says, without time, level and name; a line of another kind is returned as it is."""
    if line.startswith('{"time"'):
        with suppress(ValueError, KeyError, TypeError):
            return str(json.loads(line)["message"])
    return _HEAD.sub("", line, count=1) if _HEAD.match(line) else line


def log_version(what: str) -> None:
    """Begin with what runs here, and on what."""
    version = f"{__version__}{' (compiled)' if is_compiled() else ''}"
    logging.getLogger("kvnode").info("kvnode %s: %s", version, what)


def announce(sentence: str) -> None:
    """Say that this process serves, or waits to be let in: on stdout, for whoever has started it and waits for this
    line, and in the log."""
    logging.getLogger("kvnode").info("%s", sentence)
    with suppress(OSError):  # whoever waited may have gone
        os.write(1, f"{sentence}\n".encode())
