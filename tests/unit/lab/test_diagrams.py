"""Sequence diagrams match the message trace, and a false claim fails the experiment."""

from pathlib import Path
from xml.etree import ElementTree

import pytest

from kvclient.wire import messages as m
from kvclient.wire.frames import HEADER_BYTES, encode
from kvnode.cli.lab import _Terminal
from kvnode.lab import diagrams
from kvnode.lab.message_flow import DEFAULT_KINDS, Arrow, parse_trace
from kvnode.lab.narrator import ClaimError, Narrator
from kvnode.server import message_trace


def test_message_is_drawn_once_and_crossed_out_unless_it_arrived(tmp_path: Path) -> None:
    trace, nodes = tmp_path / "trace", ["n1", "n2", "n3"]
    read, digest = m.Read(7, 1, b"k", m.READ_DIGEST), m.Digest(7, b"")
    trace.touch()
    for source, target, has_arrived, messages in (
        ("n3", "n2", True, [read]),  # sent before the recording started
        ("n2", "n3", False, [digest]),
        ("n1", "n2", False, [m.Ping(0), read]),
        ("n1", "n3", False, [read]),
        ("n1", "n2", True, [m.Ping(0), read]),
        ("n2", "n1", False, [digest]),
        ("n2", "n1", True, [digest]),
    ):
        message_trace.append(
            trace, message_trace.TraceRecord(source, target, has_arrived, encode(messages, 1024)[HEADER_BYTES:])
        )
    assert diagrams.text(nodes, parse_trace(trace.read_bytes(), nodes, DEFAULT_KINDS)) == [
        "  n1           n2          n3",
        "   |--------- read --------x|",
        "   |--- read -->|           |",
        "   |<.. digest .|           |",
    ]


def test_labels_wrap_without_losing_words_on_a_narrow_terminal() -> None:
    label = "put balance = 110 if unchanged"
    _, drawn = diagrams.text(["Ada", "n1"], [Arrow("Ada", "n1", label)], 30)
    assert max(map(len, drawn.splitlines())) <= 30
    assert " ".join(line.strip(" |->") for line in drawn.splitlines()) == label


def test_nothing_is_recorded_without_a_trace_file(tmp_path: Path) -> None:
    message_trace.append(tmp_path / "trace", message_trace.TraceRecord("n1", "n2", True, b"secret"))
    assert list(tmp_path.iterdir()) == []


def test_svg_labels_are_escaped() -> None:
    picture = diagrams.svg(["<a>", "n1"], [Arrow("<a>", "n1", "<b>&"), Arrow("", "", "<c>")], "<d>")
    assert {"<a>", "<b>&", "<c>", "<d>"} <= set(ElementTree.fromstring(picture).itertext())


def test_false_claim_ends_the_experiment_and_appears_in_the_report() -> None:
    narrator = Narrator(_Terminal(interactive=False))
    with pytest.raises(ClaimError, match="Bob read 10"):
        narrator.claim(False, "Bob read 10.")
    assert "NOT observed: Bob read 10." in narrator.html[-1]
