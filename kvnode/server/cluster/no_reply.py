"""The events that an RPC receives in place of a node's reply."""

from __future__ import annotations

from enum import Enum
from typing import Final


class NoReply(Enum):
    """The reason why a node did not reply. The RPC receives it in place of the reply."""

    UNSENT = "the request could not be sent"
    LOST = "the link was lost before the reply arrived"
    EXPIRED = "the request timed out"
    SLOW = "the replies are still outstanding, and it is time to ask other nodes as well"
    STALLED = "the replies are still outstanding, and it is time to continue without them"


UNSENT: Final = NoReply.UNSENT
LOST: Final = NoReply.LOST
EXPIRED: Final = NoReply.EXPIRED
