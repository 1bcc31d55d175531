"""Encodes the values, requests and replies of atomic integer addition (R72).

- The stored value is the JSON text of a signed 64-bit integer. A missing key counts as 0.
- A request's operand holds the amount, the minimum sum and optionally the maximum sum, in 8 bytes each. The add is
  rejected if the sum would be outside these bounds.
- The reply is the key's new version. The sum is stored in the version's timestamp field, which a strong write otherwise
  leaves at 0.
"""

from __future__ import annotations

import re
import struct
from typing import Final

from kvclient.wire.values import BALLOT_BYTES, TAG_JSON, Version

INTEGER_MIN: Final = -(1 << 63)
INTEGER_MAX: Final = (1 << 63) - 1

_OPERAND: Final = struct.Struct(">qq")
_BOUNDED_OPERAND: Final = struct.Struct(">qqq")
OPERAND_BYTES: Final = _OPERAND.size
BOUNDED_OPERAND_BYTES: Final = _BOUNDED_OPERAND.size
_SUM: Final = struct.Struct(">q")
_SUM_END: Final = BALLOT_BYTES + _SUM.size
_integer = re.compile(rb"%c[ \t\n\r]*(-?(?:0|[1-9][0-9]{0,18}))[ \t\n\r]*" % TAG_JSON).fullmatch


def parse_integer(content: bytes) -> int | None:
    """Return the 64-bit integer in the encoded value `content`: 0 if it is empty, None if it holds anything else."""
    if not content:
        return 0
    found = _integer(content)
    number = int(found[1]) if found else None
    return number if number is None or INTEGER_MIN <= number <= INTEGER_MAX else None


def integer_content(number: int) -> bytes:
    """Encode an integer as stored content."""
    return b"%c%d" % (TAG_JSON, number)


def operand_pack(amount: int, least: int, most: int = INTEGER_MAX) -> bytes:
    """Encode the operand of an ADD. Pass INTEGER_MIN as `least` for no minimum."""
    return _OPERAND.pack(amount, least) if most == INTEGER_MAX else _BOUNDED_OPERAND.pack(amount, least, most)


def operand_unpack(operand: bytes) -> tuple[int, int]:
    """Decode an operand into the amount and the minimum sum."""
    return _OPERAND.unpack_from(operand)


def operand_most(operand: bytes) -> int:
    """Return the maximum sum that an operand allows."""
    return INTEGER_MAX if len(operand) == OPERAND_BYTES else int(_BOUNDED_OPERAND.unpack(operand)[2])


def with_sum(version: Version, total: int) -> Version:
    """Return `version` with an add's resulting sum stored in its timestamp field, which a strong write leaves at 0.

    The reply to an add carries both in this form.
    """
    return Version(version[:BALLOT_BYTES] + _SUM.pack(total) + version[_SUM_END:])


def split_sum(reply: Version) -> tuple[Version, int]:
    """Return a tuple of the new version and the sum, both decoded from the reply to an integer add.

    This is the inverse of `with_sum`.
    """
    (total,) = _SUM.unpack_from(reply, BALLOT_BYTES)
    return Version(reply[:BALLOT_BYTES] + bytes(_SUM.size) + reply[_SUM_END:]), total
