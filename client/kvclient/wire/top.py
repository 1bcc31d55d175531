"""The fields of the reply to `ListClients`, for `kvnode top` and `kvnode hot` (R264, R296).

As in `admin_replies`, these types are checked statically, and their names are part of the wire protocol.
"""

from typing import Final, NotRequired, TypedDict

MINUTE_MS: Final = 60_000
HISTORY_MINUTES: Final = 60
"""How many finished minutes a node remembers."""
MEMBERS_MAX: Final = 256
MEMBER_LIMIT: Final = 1 << 32
"""A process's hash in `ClientEntry.members` is below this number."""

Subject = tuple[str, str, str, bool]
"""The kind of a call, its store, its key, and whether that is a prefix. The store is "" if it is absent or hidden."""

KeyEntry = tuple[str, str, bool, float]
"""A store, a key, whether only the start of the key is given, and the number of requests for which it stands."""


class CallEntry(TypedDict):
    """A slow or large call."""

    subject: Subject
    time_ms: int
    """When the node admitted the call."""
    size_bytes: int
    took_s: float


class ClientEntry(TypedDict):
    """What one process, or a group of less busy ones, has asked of the node. An unknown field is "" or 0."""

    user: str
    address: str
    program: str
    pid: int
    instance: str
    is_group: bool
    calls: int
    errors: int
    conflicts: int
    """The writes whose condition failed."""
    age_s: float
    """How long the client's oldest connection had been in use at its latest call, or up to five seconds less."""
    members: list[int]
    """The `MEMBERS_MAX` smallest hashes of the processes. Unlike counts, those of several nodes can be joined."""
    received_bytes: int
    """The bytes that the node has received from the client."""
    sent_bytes: int
    load: float
    minutes: list[tuple[int, int]]
    """Pairs of a minute since 1970 and the load in it. A reply for the last seconds has none."""
    samples: list[tuple[Subject, float]]
    """Some of the calls, or of those in the busiest minute, each with the load for which it stands."""
    slowest: list[CallEntry]
    largest: list[CallEntry]


class ClientsReply(TypedDict):
    """The reply to `ListClients`."""

    since_ms: int
    """The beginning of the time that the reply covers. If the node covers none, it is not before `until_ms`."""
    until_ms: int
    first_ms: int
    """The time of the node's oldest record."""
    only_user: str
    """The user whose clients the reply is limited to, or "" if it has all clients."""
    clients: list[ClientEntry]
    keys: NotRequired[list[KeyEntry]]
    """A sample of the keys that the user may read. A reply for the last seconds has none, and 0.13 lacks the field."""
