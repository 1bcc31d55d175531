"""How the commands print an item."""

from __future__ import annotations

import pytest

from kvclient.item import item_from_body
from kvclient.wire.crdt import TAG_SIBLINGS
from kvnode.core.model.crdt import restored_body
from kvnode.tools.cli.item_output import item_line, print_value


@pytest.mark.parametrize(("raw", "printed"), [(False, '"milk"\n'), (True, "milk")])
def test_get_prints_the_latest_of_several_siblings_with_a_notice(capfd, raw: bool, printed: str) -> None:
    item = item_from_body("cart", restored_body(TAG_SIBLINGS, [b'\1"tea"', b'\1"milk"'], 1 << 20, (0, 1)))
    print_value(item, raw)
    assert capfd.readouterr() == (printed, "this is the latest of 2 siblings; --json prints them all\n")
    assert '"siblings":[{"value":"tea"},{"value":"milk"}]' in item_line(item, values=True, as_json=True)
