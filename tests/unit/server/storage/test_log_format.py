"""R93: the byte layout of the write-ahead log."""

import struct

import pytest
from crc32c import crc32c

from kvnode.server.storage.log.records import encode_header


@pytest.mark.parametrize("salt", [0, 2**62, 2**64 - 1])
@pytest.mark.parametrize("payload", [b"", b"123456789"])
def test_a_header_has_the_documented_layout(salt, payload):
    fields = struct.pack(">4sQQQQII", b"kvwl", 1, salt, 3, 2, len(payload), crc32c(payload))
    assert encode_header(1, salt, 3, 2, payload) == fields + struct.pack(">I", crc32c(fields))
