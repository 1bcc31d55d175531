"""Log formatting: one line per event, with its time, level and process name."""

from __future__ import annotations

import json
import logging
import re
from collections.abc import Iterator

import pytest

from kvnode.util import logs

log = logging.getLogger("kvnode.test")


@pytest.fixture(autouse=True)
def as_before() -> Iterator[None]:
    root, libraries = logging.getLogger(), [logging.getLogger(name) for name in ("asyncio", "grpc", "uvicorn")]
    before = root.handlers[:], root.level, [library.level for library in libraries]
    yield
    root.handlers[:] = before[0]
    root.setLevel(before[1])
    for library, level in zip(libraries, before[2], strict=True):
        library.setLevel(level)
    logging.captureWarnings(False)


def test_line_has_time_level_and_name(capsys: pytest.CaptureFixture[str]) -> None:
    logs.configure("n1", "info", as_json=False, is_kept=True)
    log.warning("node %s is down", "n2")
    log.debug("not told")
    line = capsys.readouterr().err
    assert re.fullmatch(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z WARNING n1 node n2 is down\n", line)
    assert logs.parse_message(line.rstrip()) == "node n2 is down"


def test_untrusted_text_cannot_forge_a_log_line(capsys: pytest.CaptureFixture[str]) -> None:
    logs.configure("n1", "info", as_json=False, is_kept=True)
    log.warning("turned away: %s", "x\n2026-01-01T00:00:00.000Z CRITICAL n1 this node stops\x1b[2J")
    assert len(capsys.readouterr().err.splitlines()) == 1


@pytest.mark.parametrize("as_json", [False, True])
def test_traceback_is_part_of_its_record(capsys: pytest.CaptureFixture[str], as_json: bool) -> None:
    logs.configure("n1", "info", as_json=as_json, is_kept=True)
    try:
        raise ValueError("no such thing")
    except ValueError:
        log.exception("a request failed")
    first, *rest = capsys.readouterr().err.splitlines()
    assert logs.parse_message(first) == "a request failed"
    if as_json:
        assert rest == []
        stats = json.loads(first)
        assert stats["level"] == "error"
        assert stats["node"] == "n1"
        assert "no such thing" in stats["traceback"]
    else:
        assert rest[-1] == "  ValueError: no such thing"
        assert all(line.startswith("  ") for line in rest)


def test_libraries_log_only_warnings_unless_the_level_is_debug(
    capsys: pytest.CaptureFixture[str],
) -> None:
    for level, logged in (("info", ["late"]), ("debug", ["late", "Started server process"])):
        logs.configure("gateway", level, as_json=False, is_kept=True)
        logging.getLogger("uvicorn.error").warning("late")
        logging.getLogger("uvicorn.error").info("Started server process")
        assert [logs.parse_message(line) for line in capsys.readouterr().err.splitlines()] == logged


def test_parse_message_returns_other_lines_unchanged() -> None:
    for line in ("kvnode: no", '{"time": 1', '{"time": 1}', "", "Traceback (most recent call last):"):
        assert logs.parse_message(line) == line
