"""Atomic integer addition: encoding of the operand, and the error for a rejected add (R72)."""

from __future__ import annotations

from typing import Any, Final, cast

from kvclient.errors import InvalidRequest, OperationRefused
from kvclient.item import Item, item_content
from kvclient.wire.integers import INTEGER_MAX, INTEGER_MIN, operand_pack, parse_integer

VERSION: Final = 2
"""Minimum node version (`messages.VERSION`) that supports ADD."""


def make_operand(amount: object, least: int | None) -> bytes:
    """Validate `amount` and `least` and encode them as the operand of an add. Raises InvalidRequest."""
    for name, number in (("amount", amount), ("least", INTEGER_MIN if least is None else least)):
        if type(number) is not int:
            raise InvalidRequest(f"{name} must be int, not {number!r:.80}: anything richer than a sum is update()")
        if not INTEGER_MIN <= number <= INTEGER_MAX:
            raise InvalidRequest(f"{name} must have at most 64 bits, from {INTEGER_MIN} to {INTEGER_MAX}")
    return operand_pack(cast(int, amount), INTEGER_MIN if least is None else least)


def make_error(amount: Any, least: int | None, current: Item | None) -> OperationRefused:
    """Build the error for an add that the cluster rejected; `current` is the key's current item."""
    stands = "nothing" if current is None else (current.text or repr(current.raw))[:80]
    number = parse_integer(item_content(current))
    if number is None:
        why = "which is no integer of 64 bits: put one there, or use another key"
    else:
        is_over = least is None or number + amount > INTEGER_MAX
        why = f"and the sum must {'fit 64 bits' if is_over else f'be at least {least}'}"
    return OperationRefused(f"{amount} was not added: {stands} stands there, {why}", current)
