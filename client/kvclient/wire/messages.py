"""The catalogue of messages: every kind, and its fields with their types.

On the wire a message is an array: the number of its kind, then its fields in the order in which they stand here.  Shape
and types are checked while a frame is decoded (`reader`), and so are the lengths of lists.  Each kind has exactly one
shape: an absent field is its type's empty value, never nil.

Conventions: `number` is the sender's for the exchange, and the reply repeats it (never positional).  `name` is
`store + 0x00 + key` in UTF-8; `key` is a row key: the partition in 2 bytes, then the name.  Times are milliseconds;
deadlines and issue times are server time (learnt from WELCOME).  What is 0 or 1 is a truth value.  Ballots, versions,
bodies and entries: see `values`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Annotated, Any, Final, Literal, Union, cast

from msgspec import Meta, Struct, msgpack

from kvclient.wire.values import Ballot, Version

PROTOCOL_VERSION: Final = 1
VERSION: Final = 5
"""What a node understands beyond the first messages of its protocol, told in WELCOME (absent: 1), and what a client
does, in HELLO.  2: ADD, WATCH, MERGE and SESSION_GET.  3: changes of the ring; a client takes another WELCOME.
4: ATOMIC.  5: SCAN_UNDECIDED."""

MIN_VERSION_MEMBERSHIP: Final = 3
"""The version from which on nodes and clients can hear of another ring."""
MIN_VERSION_ATOMIC: Final = 4
"""That from which on nodes take part in transactions over several keys: all must (R58)."""
MIN_VERSION_UNDECIDED: Final = 5
"""That from which on a node takes SCAN_UNDECIDED."""

BATCH_MESSAGES_MAX: Final = 8192
"""Messages of one frame."""
HINTS_MAX: Final = 256
READ_MANY_MAX: Final = 256
COMMITS_MAX: Final = 32_768
RECORDS_MAX: Final = 64
RECORD_FIELDS: Final = 5
"""Of a record that one replica sends to another: key, committed ballot, body, window, overlay entry; all but the key
may be empty."""


class Message(Struct, array_like=True, forbid_unknown_fields=True, gc=False):
    """One message, of any kind."""


# -- every link


class Hello(Message, tag=0):
    """First message of the side that dialled: see HELLO_FIELDS.  Fields that nobody knows are let through: a later
    version may send them."""

    fields: dict[str, Any]


class Welcome(Message, tag=1):
    """The answer: see WELCOME_FIELDS."""

    fields: dict[str, Any]


class Goodbye(Message, tag=2):
    """The link closes after it."""

    code: str
    reason: str


class Ping(Message, tag=3):
    """Asks for a sign of life, with the sender's monotonic time."""

    sent_ns: int


class Pong(Message, tag=4):
    """That time back, and the answerer's wall clock."""

    sent_ns: int
    time_ms: int


class HeartbeatReply(Message, tag=5):
    """The answer to a node's PING: as PONG, and how the answerer is."""

    sent_ns: int
    time_ms: int
    epoch: int
    in_flight: int
    """Requests that it works on."""
    loop_us: int
    """By how much its event loop is late."""
    commit_us: int
    """How long its disk takes."""
    majority_time_ms: int
    """The latest time that a majority of the nodes is known to have shown (R4)."""


IDLE: Final = "idle"
"""Code of a GOODBYE to a client that has asked nothing for a while.  Everything that came before it is answered, and
nothing that comes after it will be done."""
DRAINED: Final = "drained"
"""The same from a node that stops (R21); the client dials again without waiting until it has something to ask."""

DENIED: Final = "denied"
"""Code of a GOODBYE, or of FAILED, to somebody who may not do this (S4, S6)."""

HELLO_FIELDS: Final = {"protocol": int, "cluster": str, "role": str}
"""role "client" (cluster may be "": any; it may add `token`, a str) or "node"; a node adds NODE_FIELDS."""
_IDENTITY_FIELDS: Final = {"name": str, "node_id": int, "incarnation": int, "process": int, "epoch": int}
NODE_FIELDS: Final = {**_IDENTITY_FIELDS, "found": int, "age": int}
"""`found` and `age`: how old its data directory was when the process began, and is now (R1)."""
WELCOME_FIELDS: Final = {"protocol": int, "cluster": str, "time_ms": int, **_IDENTITY_FIELDS}
"""To a client also: nodes [[name, host, port]], preference [[node index]] (of each partition the owners, best first,
and some fallbacks), stores {name: {field: value}}, limits {field: value}, serving (bool), and perhaps version (int):
see VERSION."""

# -- requests of a client (or of a node that forwards one)

PUT, DELETE, TRANSACT, ADD, REMOVE, ATOMIC, KEEP = 0, 1, 2, 3, 4, 5, 6
CHECK_NONE, CHECK_ETAG, CHECK_ABSENT = 0, 1, 2
SCAN_VALUES, SCAN_COMPLETE, SCAN_STEPS = 1, 2, 4
"""With values; fail where nobody can say what a restarted node holds, instead of going by what it knows (R65); the page
may end before it has found anything, and then says how far it has come (MORE_BEHIND)."""
SCAN_UNDECIDED: Final = 8
"""A key that may hold more than the replica shows is listed, with an empty body, and so is its store (R71)."""


class Get(Message, tag=10):
    """Read a key -> ITEM."""

    number: int
    name: bytes
    strong: int
    r: int
    """Replicas to ask; a strong read raises it."""
    timeout_ms: int
    explain: int


class Mutate(Message, tag=11):
    """A strong write -> APPLIED or CONFLICT; an ATOMIC one -> COMMITTED or CONFLICT_AT."""

    number: int
    name: bytes
    series: bytes
    """8 bytes; with `sequence` the operation's id."""
    sequence: int
    attempt: int
    """From 1."""
    first_incomplete: int
    """The series' first operation without an outcome."""
    issued_at_ms: int
    deadline_ms: int
    action: int
    """PUT, DELETE, TRANSACT, ADD, REMOVE or ATOMIC; KEEP, which only checks, is one of a step."""
    check: int
    """CHECK_*"""
    etag: str
    content: bytes
    """Of an ADD its operand (`sums`), unless the value merges: see MERGE.  Of a TRANSACT its steps as msgpack:
    `[[action, check, etag, content, ttl_ms], ...]`.  Of an ATOMIC `[since_ms, [[name, first_open, steps], ...]]`: when
    its caller began to try (0: with this operation), and for each key, that of `name` first, the series' first open
    operation there and what a TRANSACT has for content."""
    ttl_ms: int
    """0: it never expires."""
    w: int
    """Raised to Q2 (R27)."""


class Write(Message, tag=12):
    """An eventual write -> APPLIED."""

    number: int
    name: bytes
    w: int
    """0: any durable copy, also a hint."""
    timeout_ms: int
    content: bytes
    """Empty: delete."""
    ttl_ms: int
    token: Version
    """The latest version that the writer has seen, or empty."""
    stamp: bytes
    """As STAMPED has it, or empty."""


class GetTimestamp(Message, tag=13):
    """Ask for the stamp of a write that follows -> STAMPED (R25)."""

    number: int
    name: bytes
    timeout_ms: int
    token: Version


class Scan(Message, tag=14):
    """List keys of a store -> PAGE.  Of the store "", which cannot be, the keys are the names of the stores that hold a
    key."""

    number: int
    store: str
    prefix: str
    partitions: list[int]
    after: str
    """A key, exclusive; "" begins at the start."""
    limit: int
    options: int
    """SCAN_* added up."""


class Status(Message, tag=15):
    """Ask how the node is -> RESULT."""

    number: int


class Explain(Message, tag=16):
    """Ask what each replica of a key holds -> RESULT."""

    number: int
    name: bytes


class AntiEntropyRequest(Message, tag=17):
    """Ask how far the comparison of replicas is, of one store or all ("") -> RESULT."""

    number: int
    begin: int
    """Begin one."""
    store: str


class Merge(Message, tag=18):
    """An eventual operation on a value that merges -> ITEM or CONFLICT; it is never sent again."""

    number: int
    name: bytes
    w: int
    timeout_ms: int
    action: int
    """PUT, DELETE, ADD or REMOVE."""
    content: bytes
    """Of a plain value: an amount, a list of elements, a sibling."""
    ttl_ms: int
    """0: it never expires."""
    read: bytes
    """Content with what its client has read, and no more: a put replaces exactly that.  Empty: all that is there."""


class SessionGet(Message, tag=19):
    """Read a key for a session -> ITEM: what the node itself holds, if that contains what the session has seen; else as
    a strong GET (R49)."""

    number: int
    name: bytes
    seen: Version
    """The greatest version of the key that the session was told of, or empty."""
    timeout_ms: int
    explain: int


class ChangeMembership(Message, tag=9):
    """Change the set of nodes, or ask what that would come to -> RESULT (R39)."""

    number: int
    what: str
    """"" asks how things are; "join", "leave", "replace", "apply" or "abort"."""
    node: str
    by: str
    """Who replaces the node."""
    options: int
    """CHANGE_* added up."""
    ring: bytes
    """Of "apply": the nodes and copies that there are to be."""


CHANGE_DRY_RUN, CHANGE_DEAD, CHANGE_ACCEPT_LOSS = 1, 2, 4
"""Change nothing, and say what would be done; the node is gone for good; go on although writes may be lost with it."""


class Watch(Message, tag=29):
    """Read a key from this replica's own copy, once it shows something later than `seen`, or when the time is up ->
    ITEM."""

    number: int
    name: bytes
    seen: Version
    """Empty: no such key."""
    timeout_ms: int


# -- answers to them

NO_MORE, MORE, MORE_AFTER_CURSOR = 0, 1, 2
"""That was all; go on after the last key; the last row is no key of the page, it says after what to go on."""


class ItemReply(Message, tag=20):
    """What a key holds."""

    number: int
    body: bytes
    """Without content: absent."""
    explanation: dict[str, Any]
    """Empty unless asked for."""


class Applied(Message, tag=21):
    """The write has taken effect."""

    number: int
    version: Version
    """Empty: nothing changed.  An ADD, also as the last step of a TRANSACT, has its sum in it (`sums`).  To
    what adds to a value that merges, or removes from it, it is the whole body."""
    superseded: int


class Conflict(Message, tag=22):
    """The check failed; nothing was changed."""

    number: int
    body: bytes
    """What is there; without content: absent."""


class Failed(Message, tag=23):
    """The request failed."""

    number: int
    code: str
    """See `errors`."""
    outcome: Literal["applied", "not applied", "unknown"]
    is_final: int
    """The outcome holds for every attempt of this operation."""
    text: str


class Result(Message, tag=24):
    """Facts that were asked for."""

    number: int
    stats: dict[str, Any]


class TimestampReply(Message, tag=25):
    """The stamp of a write, to be sent unchanged in WRITE."""

    number: int
    stamp: bytes
    """Entry flags (1) and version (44)."""


class Committed(Message, tag=27):
    """An ATOMIC write has taken effect."""

    number: int
    versions: list[Version]
    """Of each key, in the order of the request: what was made, or deleted; empty if it was only checked, or if nobody
    knows any more."""


class ConflictAt(Message, tag=28):
    """A check of an ATOMIC write failed; nothing was changed."""

    number: int
    position: int
    """Of the key, in the order of the request."""
    body: bytes
    """What is there; without content: absent."""


class Page(Message, tag=26):
    """Some keys of a store, in their order."""

    number: int
    rows: list[tuple[str, bytes]]
    """Key and body; the body is empty unless asked for."""
    more: int
    """NO_MORE, MORE or MORE_BEHIND."""


# -- between replicas; every request carries the epoch of the ring (R40)

READ_DIGEST, READ_STATE, READ_RECOVERED = 0, 1, 2
"""Of a key: its digest; the whole state; the whole state, once what it holds of an earlier life is decided (R65)."""


class Prepare(Message, tag=30):
    """Phase 1 of a round -> PROMISE or NACK."""

    number: int
    epoch: int
    key: bytes
    ballot: Ballot


class Promise(Message, tag=31):
    """All that a replica shows of a key, and what it had promised before."""

    number: int
    accepted_ballot: Ballot
    accepted_body: bytes
    accepted_window: bytes
    committed_ballot: Ballot
    committed_body: bytes
    committed_window: bytes
    overlay: bytes
    settled: int
    floor: Ballot
    promised: Ballot


class Accept(Message, tag=32):
    """Phase 2 of a round -> ACCEPTED, NACK or UNSEEN."""

    number: int
    epoch: int
    key: bytes
    ballot: Ballot
    body: bytes
    window: bytes
    base: Version
    """The version that the record builds on; empty after a prepare."""
    next_ballot: Ballot
    """Promised with it."""
    commit: Ballot
    """A ballot to commit first, or empty."""


class Accepted(Message, tag=33):
    """It is durable."""

    number: int
    overlay: bytes
    """An entry later than the record, or empty."""


class Nack(Message, tag=34):
    """Refused for a promise (R9)."""

    number: int
    promised: Ballot


class UnseenOverlay(Message, tag=35):
    """The accept would have passed over an overlay entry (R10)."""

    number: int
    overlay: bytes
    """Always empty: it may not be durable yet, and the next prepare shows it."""


class Commit(Message, tag=36):
    """A ballot is chosen (R12).  No answer if that was news that could be used."""

    epoch: int
    key: bytes
    ballot: Ballot
    body: bytes
    """Empty: the receiver should have the record."""
    window: bytes


class UnknownBallot(Message, tag=37):
    """Commit it again, with its record (R12)."""

    key: bytes
    ballot: Ballot


class BelowFloor(Message, tag=38):
    """A commit was refused (R12)."""

    key: bytes
    floor: Ballot


STALE_EPOCH: Final = "stale-epoch"
"""Code of a REFUSED by a node that goes by another ring."""


class Refused(Message, tag=39):
    """Nothing was changed: stale epoch, clock skew, full disk."""

    number: int
    code: str
    text: str


class Read(Message, tag=40):
    """Show a key -> DIGEST or PROMISE."""

    number: int
    epoch: int
    key: bytes
    what: int
    """READ_*"""


class Digest(Message, tag=41):
    """See `kvnode.core.register`."""

    number: int
    digest: bytes


class Entry(Message, tag=42):
    """An eventual write -> WRITTEN."""

    number: int
    """0: do not answer."""
    epoch: int
    key: bytes
    entry: bytes


class Repair(Message, tag=64):
    """Like ENTRY, out of an owner's own state: no age is too great (R37)."""

    number: int
    epoch: int
    key: bytes
    entry: bytes


class Written(Message, tag=43):
    """It is as durable as its store asks for."""

    number: int
    superseded: int


class Forward(Message, tag=44):
    """A client's request that another node should answer -> FORWARDED."""

    number: int
    request: Get | Mutate | Write | GetTimestamp | Explain | Merge


class Fenced(Message, tag=54):
    """Runs of a transaction up to this one have no effect, and never will (R55)."""

    number: int
    run: int


class ForwardReply(Message, tag=45):
    """The answer to it, or to a part of a transaction."""

    number: int
    answer: ItemReply | Applied | Conflict | Failed | Result | TimestampReply | Page | Committed | ConflictAt | Fenced


class Commits(Message, tag=46):
    """Many ballots are chosen, whose records the receiver should have: key, ballot, key, ballot, ..."""

    epoch: int
    commits: Annotated[list[bytes], Meta(max_length=2 * COMMITS_MAX)]


class GenerationUpdate(Message, tag=47):
    """The sender's process, and the age that its data directory has now (R1): no answer."""

    process: int
    generation: int


class ReadMany(Message, tag=48):
    """Show many keys -> DIGESTS."""

    number: int
    epoch: int
    keys: Annotated[list[bytes], Meta(max_length=READ_MANY_MAX)]


class Digests(Message, tag=49):
    """The digest of each, as DIGEST has it."""

    number: int
    digests: Annotated[list[bytes], Meta(max_length=READ_MANY_MAX)]


class PendingHints(Message, tag=50):
    """How many hints the sender still has for the receiver (R32, R65): no answer."""

    hints: int


# -- parts of a transaction over several keys, for an owner of one of them (R53-R58) -> FORWARDED


class TxnRequest(Message):
    """What one transaction wants of one key."""

    number: int
    epoch: int
    key: bytes
    series: bytes
    sequence: int
    run: int
    """Which try of which attempt it is, or up to which one it is about."""
    issued_at_ms: int
    deadline_ms: int


class Prewrite(TxnRequest, tag=51):
    """Check, and keep what the key is to become -> APPLIED, CONFLICT, FENCED or FAILED."""

    first_incomplete: int
    since_ms: int
    """The older transaction goes first."""
    digest: bytes
    """8 bytes, of all that the transaction does."""
    txn_primary: bytes
    """The key where it is decided."""
    steps: bytes
    """As the content of a TRANSACT."""


class CheckTxnStatus(TxnRequest, tag=52):
    """Ask the decider what became of a transaction -> APPLIED, FENCED, or FAILED if it is being worked on.  Unless it
    is, that makes sure that no run up to this one will take effect."""

    is_older: int
    """An older transaction waits for it."""


class ResolveIntent(TxnRequest, tag=53):
    """End the intent of a transaction -> APPLIED."""

    is_applied: int
    """It becomes the value; else it goes, if its run is not a later one."""


# -- purge of a tombstone (R35); the ballot is that of the identity round that all N accepted

PURGE_DONE, PURGE_OTHER, PURGE_SOON, PURGE_GONE = 0, 1, 2, 3
"""Done (also before); the key is not that tombstone any more; too soon; the tombstone was removed before."""


class PurgeStep(Message):
    """One step of a purge -> PURGED."""

    number: int
    epoch: int
    key: bytes
    ballot: Ballot


class Anchor(PurgeStep, tag=60):
    """Step 1: note since when it is committed."""


class Settle(PurgeStep, tag=61):
    """Step 2."""


class Remove(PurgeStep, tag=62):
    """Step 3."""


class PurgeReply(Message, tag=63):
    """What became of a step."""

    number: int
    outcome: int
    """PURGE_*"""
    age_ms: int
    """Since it was anchored there."""


# -- what a replica may have missed

HINT_TAKEN, HINT_STALE, HINT_LATER = 0, 1, 2
"""Taken, or not needed; refused for its age, for ever (R37); refused for now."""


class Hints(Message, tag=70):
    """Records of keys of which the receiver may have missed something, by R12 and R29 -> HINTED, once all that was
    taken is durable."""

    number: int
    epoch: int
    fields: Annotated[list[bytes], Meta(max_length=HINTS_MAX * RECORD_FIELDS)]


class HintsReply(Message, tag=71):
    """What became of each."""

    number: int
    wait_ms: int
    """Before the next HINTS."""
    outcomes: bytes
    """One HINT_* for each key."""


# -- between replicas: anti-entropy (R32); see kvnode.repair.packing for what is packed how


class TreeRoots(Message, tag=80):
    """Ranges with their roots -> TREE_DIFFER."""

    number: int
    epoch: int
    roots: bytes


class TreeDiff(Message, tag=81):
    """Numbers of those that differ."""

    number: int
    bits: int
    """Of the answerer's trees; 0: not built yet."""
    numbers: bytes


class TreeNodes(Message, tag=82):
    """Nodes of a tree, shortened, below those of a level -> TREE_DIFFER."""

    number: int
    epoch: int
    copies: int
    partition: int
    level: int
    below: int
    salt: int
    numbers: bytes
    shortened: bytes


class TreeKeys(Message, tag=83):
    """Keys below some leaves -> TREE_LACKS."""

    number: int
    epoch: int
    copies: int
    partition: int
    level: int
    salt: int
    sends: int
    """Send all that differs."""
    store: str
    numbers: bytes
    keys: bytes


class TreeKeysReply(Message, tag=84):
    """What came of it."""

    number: int
    sent: int
    changed: int
    lacking: bytes
    """Positions of the keys that the answerer lacks."""


class Records(Message, tag=85):
    """Records that differ: R12 and R29 apply to each -> RECORDED."""

    number: int
    epoch: int
    fields: Annotated[list[bytes], Meta(max_length=RECORDS_MAX * RECORD_FIELDS)]


class RecordsReply(Message, tag=86):
    """How many have changed something."""

    number: int
    changed: int


class CheckCommits(Message, tag=87):
    """COMMITS with an answer -> CHECKED."""

    number: int
    epoch: int
    commits: Annotated[list[bytes], Meta(max_length=2 * RECORDS_MAX)]


class CheckCommitsReply(Message, tag=88):
    """How many have changed something, and which need their records."""

    number: int
    changed: int
    lacking: bytes


# -- between nodes: the ring changes (R39-R43)


class Ring(Message, tag=90):
    """A later ring than the receiver has, as `kvnode.core.membership` packs it: no answer."""

    ring: bytes


class PartitionStreamed(Message, tag=91):
    """Of this partition the receiver has all that the sender had -> RECORDED, once all of it is durable."""

    number: int
    epoch: int
    partition: int
    promised: Ballot
    """No ballot above it was ever promised by the sender, of any key there, in an earlier ring."""


class Progress(Message, tag=92):
    """How far is the change? -> REPORT."""

    number: int


class ProgressReply(Message, tag=93):
    """What a node says of it; see `kvnode.repair.handover`."""

    number: int
    stats: dict[str, Any]


Kinds = tuple[type[Message], ...]

HANDSHAKES: Final[Kinds] = (Hello, Welcome, Goodbye)
HEARTBEATS: Final[Kinds] = (Ping, Pong, HeartbeatReply)
CLIENT_REQUESTS: Final[Kinds] = (
    Get, Mutate, Write, GetTimestamp, Scan, Status, Explain, AntiEntropyRequest, SessionGet, Watch, Merge, ChangeMembership,
)  # fmt: skip
CLIENT_REPLIES: Final[Kinds] = (
    ItemReply,
    Applied,
    Conflict,
    Failed,
    Result,
    TimestampReply,
    Page,
    Committed,
    ConflictAt,
)
BETWEEN_NODES: Final[Kinds] = (
    Prepare, Promise, Accept, Accepted, Nack, UnseenOverlay, Commit, UnknownBallot, BelowFloor, Refused, Read, Digest, Entry,
    Repair, Written, Forward, ForwardReply, Commits, GenerationUpdate, ReadMany, Digests, PendingHints, Anchor, Settle, Remove, PurgeReply, Hints,
    HintsReply, TreeRoots, TreeDiff, TreeNodes, TreeKeys, TreeKeysReply, Records, RecordsReply, CheckCommits, CheckCommitsReply,
    Ring, PartitionStreamed, Progress, ProgressReply, Prewrite, CheckTxnStatus, ResolveIntent,
)  # fmt: skip
"""A client's requests and their answers travel inside FORWARD and FORWARDED only."""

Reader = Callable[[bytes], list[Any]]


def reader(*groups: Kinds) -> Reader:
    """Return the function that reads a frame's payload of messages of these kinds.  It raises `msgspec.DecodeError`, or
    RecursionError, and holds no more than it has checked."""
    kinds = tuple(kind for group in groups for kind in group)
    batch = Annotated[list[Union[kinds]], Meta(min_length=1, max_length=BATCH_MESSAGES_MAX)]  # type: ignore[valid-type]  # noqa: UP007
    return cast(Reader, msgpack.Decoder(batch).decode)


class MessageError(Exception):
    """A message whose content cannot be; the link must be closed with this reason."""


def check_fields(kind: str, fields: dict[str, Any], expected: Mapping[str, type]) -> None:
    """Raise MessageError unless `fields` has every expected field with its type; others are let through."""
    for name, expected_type in expected.items():
        if name not in fields:
            raise MessageError(f"{kind} lacks the field {name!r}")
        if type(fields[name]) is not expected_type:
            raise MessageError(f"{kind} has {name} = {short_repr(fields[name])}, expected {expected_type.__name__}")


def short_repr(value: Any) -> str:
    """Return a short text of what a stranger sent; its cost does not depend on the size of `value`."""
    if isinstance(value, bytes | str):
        return f"{value[:60]!r}{'...' if len(value) > 60 else ''}"
    if isinstance(value, list | tuple | dict):
        return f"{type(value).__name__} of {len(value)} elements"
    return f"{value!r:.60}"
