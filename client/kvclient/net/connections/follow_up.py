"""Completes the second request of an eventual write with the reply to its first (R25).

A connection sends that request as soon as the reply arrives, because waking the caller would cost each put another
iteration of the event loop. Every other step of the write is in `ops.requests.eventual_write`.
"""

from __future__ import annotations

from kvclient.wire.client_messages import TimestampReply, Write
from kvclient.wire.write_flags import asks_for_strong_write, stamp_replaceable


def prepare_follow_up(write: Write, reply: TimestampReply, left_s: float) -> bool:
    """Give `write` its version and its remaining time. Return False if the node has refused to issue a version."""
    stamp = reply.stamp
    if asks_for_strong_write(stamp):
        return False
    write.stamp = stamp_replaceable(stamp)
    write.timeout_ms = max(1, int(left_s * 1000))
    return True
