"""Integers that are added to: how they are stored, what an ADD carries, and how its sum comes back (R72).

stored     JSON text; 64 bits with a sign.  An absent key is 0
operand    amount 8 | least 8                      the sum is refused below `least`
answer     the version that the add has made, and where a strong version has its stamp, which is 0, the sum
"""

from __future__ import annotations

import re
import struct
from typing import Final

from kvclient.wire.values import BALLOT_BYTES, TAG_JSON, Version

INTEGER_MIN: Final = -(1 << 63)
INTEGER_MAX: Final = (1 << 63) - 1

_OPERAND: Final = struct.Struct(">qq")
OPERAND_BYTES: Final = _OPERAND.size
_SUM: Final = struct.Struct(">q")
_SUM_END: Final = BALLOT_BYTES + _SUM.size
_integer = re.compile(rb"%c[ \t\n\r]*(-?(?:0|[1-9][0-9]{0,18}))[ \t\n\r]*" % TAG_JSON).fullmatch


def parse_integer(content: bytes) -> int | None:
    """Return the integer that a key holds; None if it holds something else."""
    if not content:
        return 0
    found = _integer(content)
    number = int(found[1]) if found else None
    return number if number is None or INTEGER_MIN <= number <= INTEGER_MAX else None


def integer_content(number: int) -> bytes:
    """Return the content that stores an integer."""
    return b"%c%d" % (TAG_JSON, number)


def operand_pack(amount: int, least: int) -> bytes:
    """Return the content of an ADD; `least` is INTEGER_MIN if any sum will do."""
    return _OPERAND.pack(amount, least)


def operand_unpack(operand: bytes) -> tuple[int, int]:
    """Return amount and least sum, of OPERAND_BYTES bytes."""
    return _OPERAND.unpack(operand)


def with_sum(version: Version, total: int) -> Version:
    """Return what answers an add: the strong version that it has made, with its sum."""
    return Version(version[:BALLOT_BYTES] + _SUM.pack(total) + version[_SUM_END:])


def split_sum(answer: Version) -> tuple[Version, int]:
    """Return the version that an add has made, and its sum."""
    (total,) = _SUM.unpack_from(answer, BALLOT_BYTES)
    return Version(answer[:BALLOT_BYTES] + bytes(_SUM.size) + answer[_SUM_END:]), total
