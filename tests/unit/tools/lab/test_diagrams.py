"""Sequence diagrams match the message trace, and a false claim fails the experiment."""

from pathlib import Path
from xml.etree import ElementTree

import pytest

from kvclient.wire.frames import HEADER_BYTES, encode
from kvnode.server import messages as m
from kvnode.server.process import message_trace
from kvnode.tools.cli.lab import _Terminal
from kvnode.tools.lab import diagrams
from kvnode.tools.lab.message_flow import DEFAULT_KINDS, Arrow, parse_trace
from kvnode.tools.lab.narrator import ClaimError, Narrator


def test_message_is_drawn_once_and_crossed_out_unless_it_arrived(tmp_path: Path) -> None:
    trace, nodes = tmp_path / "trace", ["n1", "n2", "n3"]
    read, digest = m.ReadBatch(-256, 1, [(b"k",)]), m.BatchReply(-256, [b"digest"])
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


async def test_report_hides_the_answer_and_its_evidence_until_opened() -> None:
    narrator = Narrator(_Terminal(interactive=False))
    for price in ("10", "12"):
        await narrator.guess("What does Bob get?", "10", "12", answer=price)
        narrator.draw("A read", ["Bob", "n1"], [Arrow("n1", "Bob", f"price {price}")])
        narrator.claim(True, f"Bob read {price}.")
        narrator.narrate("An explanation.")
    report = ElementTree.fromstring(f"<body>{''.join(narrator.html)}</body>")
    assert [element.tag for element in report] == ["p", "details", "p"] * 2
    for details, price in zip(report.iter("details"), ("10", "12"), strict=True):
        assert "open" not in details.attrib
        hidden = "".join(details.itertext())
        assert all(text in hidden for text in (f"price {price}", f"Bob read {price}.", "The answer is"))


async def test_report_does_not_hide_a_false_claim() -> None:
    narrator = Narrator(_Terminal(interactive=False))
    await narrator.guess("What does Bob get?", "10", "12", answer="10")
    with pytest.raises(ClaimError):
        narrator.claim(False, "Bob read 10.")
    assert "<details" not in "".join(narrator.html)


@pytest.mark.parametrize(
    "error", [m.Refused(1, "overloaded", ""), m.Conflict(1, b""), m.ForwardReply(1, m.Conflict(1, b""))]
)
def test_error_reply_is_drawn_differently_from_a_success(error: m.Message) -> None:
    arrows = [Arrow("n1", "Bob", "success", message=m.Digest(1, b"")), Arrow("n1", "Bob", "error", message=error)]
    picture = ElementTree.fromstring(diagrams.svg(["Bob", "n1"], arrows, "Replies"))
    labels = {element.text: element.attrib for element in picture}
    assert labels["error"]["fill"] != labels["success"]["fill"]
    assert (labels["error"].get("font-weight"), labels["success"].get("font-weight")) == ("bold", None)
