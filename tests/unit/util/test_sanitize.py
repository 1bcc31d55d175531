"""What others wrote gives no orders to a terminal."""

from __future__ import annotations

import json

import pytest

from kvnode.util.sanitize import sanitize, sanitize_line


@pytest.mark.parametrize(
    "order",
    [
        "\x1b]0;title\x07",  # sets the title
        "\x1b[2J",  # clears the screen
        "\x9b2J",  # the same in one character
        "\rgone",  # writes over the line
        "\x08\x7f",
        "\u202etxt.exe",  # turns the direction of writing
        "\u2066\u200f",
        "\ud800",  # cannot be printed at all
    ],
)
def test_orders_to_a_terminal_are_escaped(order: str) -> None:
    shown = sanitize(order)
    assert "\\u" in shown
    assert all(character.isprintable() for character in shown)


def test_json_stays_the_same_json() -> None:
    value = {"a": "\x7f\x9b\u202e", "b": "é\U0001f600"}
    text = json.dumps(value, ensure_ascii=False)
    assert text != sanitize(text)
    assert json.loads(sanitize(text)) == value


def test_text_of_any_language_and_its_lines_stay() -> None:
    text = "é שלום \U0001f469\u200d\U0001f680\n\ttext"
    assert sanitize(text) == text
    assert sanitize_line("a\nb") == "a\\nb"
