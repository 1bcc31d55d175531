"""Untrusted text cannot send control sequences to a terminal."""

from __future__ import annotations

import json

import pytest

from kvnode.util.sanitize import sanitize, sanitize_line


@pytest.mark.parametrize(
    "sequence",
    [
        "\x1b]0;title\x07",  # sets the title
        "\x1b[2J",  # clears the screen
        "\x9b2J",  # the same with a one-character introducer
        "\rgone",  # overwrites the line
        "\x08\x7f",
        "\u202etxt.exe",  # reverses the text direction
        "\u2066\u200f",
        "\ud800",  # a lone surrogate, which cannot be encoded
    ],
)
def test_control_sequences_are_escaped(sequence: str) -> None:
    escaped = sanitize(sequence)
    assert "\\u" in escaped
    assert all(character.isprintable() for character in escaped)


def test_sanitized_json_decodes_to_the_same_value() -> None:
    value = {"a": "\x7f\x9b\u202e", "b": "é\U0001f600"}
    text = json.dumps(value, ensure_ascii=False)
    assert text != sanitize(text)
    assert json.loads(sanitize(text)) == value


def test_printable_text_and_line_feeds_are_preserved() -> None:
    text = "é שלום \U0001f469\u200d\U0001f680\n\ttext"
    assert sanitize(text) == text
    assert sanitize_line("a\nb") == "a\\nb"
