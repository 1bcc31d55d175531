"""How the commands print an item."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from unittest.mock import Mock

import pytest

from kvclient.item import item_from_body
from kvclient.wire.crdt import TAG_SIBLINGS
from kvnode.core.model.crdt import restored_body
from kvnode.tools.cli.item_output import ListingPrinter, item_line, print_value


@pytest.mark.parametrize(("raw", "printed"), [(False, '"milk"\n'), (True, "milk")])
def test_get_prints_the_latest_of_several_siblings_with_a_notice(capfd, raw: bool, printed: str) -> None:
    item = item_from_body("cart", restored_body(TAG_SIBLINGS, [b'\1"tea"', b'\1"milk"'], 1 << 20, (0, 1)))
    print_value(item, raw)
    assert capfd.readouterr() == (printed, "this is the latest of 2 siblings; --json prints them all\n")
    assert '"siblings":[{"value":"tea"},{"value":"milk"}]' in item_line(item, values=True, as_json=True)


async def test_a_listing_prints_its_lines_while_it_waits_for_the_next_page_and_when_it_fails(capfd) -> None:
    with suppress(TimeoutError), ListingPrinter() as printer:
        printer.add("a")
        printer.add("b")
        await asyncio.sleep(0)
        first_page = capfd.readouterr().out
        printer.add("c")
        raise TimeoutError
    assert (first_page, capfd.readouterr().out) == ("a\nb\n", "c\n")


async def test_a_listing_ends_at_its_next_line_once_its_pipe_is_closed(monkeypatch) -> None:
    monkeypatch.setattr("click.echo", Mock(side_effect=BrokenPipeError))
    printer = ListingPrinter()
    printer.add("a")
    await asyncio.sleep(0)
    with pytest.raises(BrokenPipeError):
        printer.add("b")
    with pytest.raises(BrokenPipeError), printer:
        pass
