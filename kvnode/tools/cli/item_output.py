"""Print keys and values for the commands in `reads` and `writes`."""

from __future__ import annotations

import asyncio
import sys
from typing import TYPE_CHECKING

from kvnode.tools.admin import output
from kvnode.tools.admin.output import JsonText

if TYPE_CHECKING:
    from kvclient import Item


def print_value(item: Item, raw: bool) -> None:
    """Print a value: JSON on one line, or bytes unchanged. With `raw`, strings are printed without quotes.

    A terminal receives unescaped bytes only with `raw`, because they may contain control sequences. Of several
    siblings, it prints the latest, with a notice.
    """
    from kvnode.tools.bulk import jsonl

    *older, item = item.apart()
    if older:
        output.echo(f"this is the latest of {len(older) + 1} siblings; --json prints them all", err=True)
    if not item.is_json and not raw and output.is_terminal(sys.stdout):
        _print_bytes(item.raw)
    elif not item.is_json or (raw and isinstance(item.value, str)):
        sys.stdout.buffer.write(item.value.encode() if item.is_json else item.raw)
        if output.is_terminal(sys.stdout):
            output.echo()
    else:
        output.echo(JsonText(jsonl.value_text(item)))


def _print_bytes(value: bytes) -> None:
    """Print bytes to a terminal as text, or print a notice if they are not valid UTF-8."""
    try:
        output.echo(value.decode().removesuffix("\n"))
    except UnicodeDecodeError:
        output.echo(f"{output.size(len(value))} of binary data; print it with --raw or save it with `> FILE`", err=True)


def print_updated(item: Item, as_json: bool) -> None:
    """Print the value that an operation produced."""
    if as_json:
        output.echo(output.as_json({"key": item.key, "value": item.value, "etag": item.etag}))
    else:
        output.echo(JsonText(item.text or ""))


def etag_text(etag: str) -> str:
    """Format an ETag. Scripts capture the bare ETag, so it has a label only on a terminal."""
    return f"ETag: {etag}" if output.is_terminal(sys.stdout) else etag


def key_text(key: str) -> str:
    """Format a key for one line of a listing. A key with unprintable characters is shown as a JSON string."""
    return key if key.isprintable() else output.encodable_json(output.as_json(key), sys.stdout)


def item_line(item: Item, values: bool, as_json: bool) -> str:
    """Format an item as one line of a listing.

    The line is the key, followed by a tab and the value if `values` is set. With `as_json`, it is a JSON object
    instead.
    """
    from kvnode.tools.bulk import jsonl

    if as_json:
        return JsonText(jsonl.item_json(item))
    key = key_text(item.key)
    return f"{key}\t{output.encodable_json(jsonl.dump_value(item), sys.stdout)}" if values else key


class ListingPrinter:
    """Prints the lines of a listing together, whenever the event loop gets its turn. Use it as a context manager.

    Printing each line by itself would take longer than fetching its key. No line waits for the next page.
    """

    def __init__(self) -> None:
        self._lines: list[str] = []
        self._error: Exception | None = None
        """Why printing has failed. The loop would only log it, so the next call raises it."""

    def __enter__(self) -> ListingPrinter:
        return self

    def __exit__(self, *_: object) -> None:
        self._print()
        self._check()

    def add(self, line: str) -> None:
        """Print `line` soon, as `output.echo` would. Either all lines are `JsonText`, or none is."""
        self._check()
        if not self._lines:
            asyncio.get_running_loop().call_soon(self._print)
        self._lines.append(line)

    def _print(self) -> None:
        lines, self._lines = self._lines, []
        if not lines:
            return
        text = "\n".join(lines)
        try:
            output.echo(JsonText(text) if isinstance(lines[0], JsonText) else text)
        except Exception as error:
            self._error = error

    def _check(self) -> None:
        if self._error is not None:
            raise self._error


def print_change(key: str, item: Item | None, as_json: bool) -> None:
    """Print one event of `kvnode watch --prefix`: a key's new value, or its deletion if `item` is None.

    An empty `key` means that all existing keys have been listed, and only changes follow.
    """
    if item is not None:
        output.echo(item_line(item, True, as_json))
    elif as_json:
        output.echo(output.as_json({"key": key, "deleted": True} if key else {"synced": True}))
    elif key:
        output.echo(f"{key_text(key)}\t")
    else:
        output.notice("watching for changes; press Ctrl-C to stop")
