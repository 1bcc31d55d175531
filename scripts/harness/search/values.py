"""Convert between the numbers of a script, the values of each type of store, and the values of a history."""

from __future__ import annotations

from typing import Any

from kvclient.item import Item, item_from_body
from kvnode.testing.checker.operation import Value
from scripts.harness.search.script import StoreType


def stored(store_type: StoreType, number: int) -> Any:
    """Return the argument that writes or adds `number`."""
    return [str(number)] if store_type == "set" else number


def recorded(item: Item | None) -> Value:
    """Return the item's number, or its elements or siblings in the form "100+200"."""
    if item is None or item.siblings == [None]:  # the retry of a put returns no siblings if they were deleted since
        return None
    found = item.value if isinstance(item.siblings[0], list) else item.siblings
    return int(found[0]) if len(found) == 1 else "+".join(sorted(map(str, found))) or None


def numbers(value: Value) -> list[int]:
    """Return the numbers in a recorded value."""
    return [int(each) for each in str(value).split("+")] if value else []


def value_of(body: bytes) -> Value:
    """Return the recorded value of a stored body, whether or not it has expired."""
    return recorded(item_from_body("", body))
