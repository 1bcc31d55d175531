"""Formatting and sanitizing of command output."""

from __future__ import annotations

import io
import os
import sys
import time

import pytest

from kvnode.tools.admin import output, progress_line


class Screen(io.StringIO):
    """A text buffer that reports itself as a terminal."""

    def isatty(self) -> bool:
        return True


def test_plain_columns_are_aligned_and_numbers_are_right_aligned() -> None:
    """Addresses do not count as numbers."""
    rows = [("n1", "127.0.0.1:7401", 5), ("node-2", "127.0.0.1:7402", 12345)]
    assert output.plain_table(("node", "address", "keys"), rows).splitlines() == [
        "node    address          keys",
        "n1      127.0.0.1:7401      5",
        "node-2  127.0.0.1:7402  12345",
    ]


@pytest.mark.parametrize(
    ("count", "text"), [(0, "0 B"), (1023, "1023 B"), (1024, "1.0 KiB"), (1 << 20, "1.0 MiB"), (3 << 29, "1.5 GiB")]
)
def test_sizes_are_shown_in_binary_units(count: int, text: str) -> None:
    assert output.size(count) == text


@pytest.mark.parametrize(("seconds", "text"), [(0.4, "0 s"), (99, "99 s"), (120, "2 min"), (7200, "2.0 h")])
def test_durations_are_shown_in_the_unit_that_fits(seconds: float, text: str) -> None:
    assert output.duration(seconds) == text


def test_progress_without_a_total_shows_the_count_and_the_status_text(monkeypatch: pytest.MonkeyPatch) -> None:
    screen = Screen()
    monkeypatch.setattr(sys, "stderr", screen)
    monkeypatch.setenv("NO_COLOR", "1")
    with output.progress("repair", None) as advance:
        advance(1768, "of 2,000 ranges")
    assert "1,768 of 2,000 ranges" in screen.getvalue()


def visible(written: str) -> list[str]:
    """Return the lines that a terminal shows after `written`, in which a carriage return overwrites its line."""
    lines = []
    for raw in written.split("\n"):
        line = ""
        for part in raw.split("\r"):
            line = part + line[len(part) :]
        lines.append(line.rstrip())
    return lines


def wait_for(text: str, screen: Screen) -> None:
    deadline_s = time.monotonic() + 60
    while text not in screen.getvalue():
        assert time.monotonic() < deadline_s, screen.getvalue()
        time.sleep(0.001)


@pytest.fixture
def quick_redraws(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("REDRAW_S", "QUIET_S", "LOG_S"):
        monkeypatch.setattr(progress_line, name, 0.001)


@pytest.mark.usefixtures("quick_redraws")
def test_a_step_redraws_its_line_and_leaves_only_the_results(monkeypatch: pytest.MonkeyPatch) -> None:
    screen = Screen()
    monkeypatch.setattr(sys, "stderr", screen)
    monkeypatch.setattr(sys, "stdout", screen)
    with output.step("deleting", total=5000) as step:
        step.done = 2048
        wait_for("deleting: 2,048 of 5,000 keys (", screen)
        output.echo("a")
        output.notice("b")
        step.done = 6000
        wait_for("deleting: 6,000 keys (", screen)
    assert visible(screen.getvalue()) == ["a", "kvnode: b", ""]


def test_a_step_is_erased_before_a_result_enters_a_pipe_and_after_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    screen = Screen()
    monkeypatch.setattr(sys, "stderr", screen)
    monkeypatch.setattr(progress_line, "REDRAW_S", 3600)
    reading, writing = os.pipe()
    with open(reading) as reader, open(writing, "w") as pipe:
        monkeypatch.setattr(sys, "stdout", pipe)
        with output.step("listing"):
            assert visible(screen.getvalue())[0].startswith("listing (")
            output.echo("key")
            assert (visible(screen.getvalue()), reader.readline()) == ([""], "key\n")
    with pytest.raises(KeyboardInterrupt), output.step("listing"):
        raise KeyboardInterrupt
    assert visible(screen.getvalue()) == [""]


def test_a_step_stays_on_one_line_and_is_silent_without_a_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    screen, log = Screen(), io.StringIO()
    for stream in (screen, log):
        monkeypatch.setattr(sys, "stderr", stream)
        with output.step("waiting: n\x1b[2J\n" + "x" * 200):
            pass
    assert max(map(len, screen.getvalue().split("\r"))) == 79
    assert (set("\x1b\n") & set(screen.getvalue()), log.getvalue()) == (set(), "")


@pytest.mark.usefixtures("quick_redraws")
def test_a_server_logs_its_step_instead_of_waiting_for_the_terminal(monkeypatch: pytest.MonkeyPatch, caplog) -> None:
    screen, log = Screen(), Screen()
    monkeypatch.setattr(sys, "stderr", screen)
    monkeypatch.setattr(output.logs, "writer", object)
    monkeypatch.setattr(caplog.handler, "stream", log)
    with caplog.at_level("INFO", "kvnode"), output.step("reading") as step:
        step.done = 7
        wait_for("reading: 7 keys (", log)
    assert screen.getvalue() == ""


def test_a_notice_during_a_progress_bar_starts_its_own_line(monkeypatch: pytest.MonkeyPatch) -> None:
    written = io.BytesIO()
    screen = io.TextIOWrapper(written, "utf-8", write_through=True)
    screen.isatty = lambda: True
    monkeypatch.setattr(sys, "stderr", screen)
    monkeypatch.setenv("TERM", "xterm")
    with output.progress("import", 2):
        output.notice("a [b]")
    assert b"\x1b[2Kkvnode: a [b]\n" in written.getvalue()


@pytest.mark.parametrize("is_error", [False, True])
def test_escape_sequences_in_untrusted_text_never_reach_a_terminal(
    monkeypatch: pytest.MonkeyPatch, is_error: bool
) -> None:
    screen = Screen()
    monkeypatch.setattr(sys, "stderr" if is_error else "stdout", screen)
    monkeypatch.setenv("NO_COLOR", "1")
    output.echo("k\x1b[2J", err=is_error)
    output.echo(output.paragraphs([output.SafeText("\x1b[1mours"), "theirs\x1b[2J"]), err=is_error)
    output.echo(output.table(["node\x1b[2J"], [["n1\x1b[2J\nn2"]]), err=is_error)
    assert "\x1b[2J" not in screen.getvalue()
    assert "\x1b[1mours" in screen.getvalue()


def test_piped_output_is_not_escaped(capsys: pytest.CaptureFixture[str]) -> None:
    output.echo("k\x1b[2J")
    assert capsys.readouterr().out == "k\x1b[2J\n"


def test_a_narrow_terminal_splits_no_word_command_or_address(monkeypatch: pytest.MonkeyPatch) -> None:
    screen, text = Screen(), "n1 is down: start it with `kvnode restart n1`"
    screen.fileno = lambda: 1
    monkeypatch.setattr(os, "get_terminal_size", lambda *_: os.terminal_size((34, 24)))
    assert output.wrapped(text, screen) == "n1 is down: start it with\n  `kvnode restart n1`"
    assert output.wrapped(text, io.StringIO()) == text
    monkeypatch.setattr(sys, "stdout", screen)
    monkeypatch.setenv("COLUMNS", "34")
    assert "127.0.0.1:7401" in output.table(("node", "address", "data"), [("n1", "127.0.0.1:7401", "289.9 KiB")])
