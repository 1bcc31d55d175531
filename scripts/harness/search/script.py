"""A scenario as a script: a start state and a few steps, one on each line.

    start value
    put a value=100 by=only-n2 level=quorum hold=n2>n1
    get a by=reader-n1 level=strong  # a comment

A line has a name, a subject, and the fields that differ from their defaults.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, Final, Literal, NamedTuple, get_args

from msgspec import Meta, Struct, ValidationError, convert, structs, to_builtins

from kvclient import Consistency
from scripts.harness.majority_writes import majority

State = Literal["absent", "value", "expiring", "deleted", "settling", "purged"]
StoreType = Literal["value", "counter", "set", "siblings"]
STORE_TYPES: Final[tuple[StoreType, ...]] = get_args(StoreType)
Part = Literal["put", "delete", "check", "swap", "take", "add"]


class Start(Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """The cluster in which a scenario begins. Its keys are "a", `other`, which has a value, and the absent "c"."""

    state: State
    """The state of `key`. One that ends in "ing" is the moment before the expiry, or before its batch of the purge."""
    key: Literal["a", "neighbour"] = "a"
    """A neighbour shares the partition of "a", which is then absent."""
    level: Consistency = "strong"
    """The level of the writes that lead to `state`."""
    nodes: int = 3
    spares: int = 0
    n: int = 3
    w: int | Literal["majority"] = 1
    r: int | Literal["majority"] = 1
    q1: int = 0
    q2: int = 0
    """0 stands for a majority."""
    type: StoreType = "value"
    ttl: int | None = None
    """The TTL of the first values."""
    large: bool = False
    """Whether the first values are texts of a kilobyte, which the nodes store and send in other ways."""
    apart: bool = False
    """Whether the keys have different primaries, and different replicas if there are more than N nodes."""
    cached: bool = True
    """Whether the nodes keep idle rows and promises in memory."""
    evicts: bool = False
    """Whether the store is set to evict. It stays below its budget, so it must lose nothing."""
    wide: bool = False
    """Whether the zones are 1 ms apart, the client `far` exists, and `plain` and `zone-` clients hedge after 20 ms."""
    other: Literal["b", "B"] = "b"
    """The least key of a transaction is its primary, so "B" makes "a" a secondary key."""

    @property
    def write_copies(self) -> int:
        """The number of replicas that a default write waits for."""
        return majority(self.n) if self.w == "majority" else self.w

    @property
    def read_copies(self) -> int:
        """The number of replicas that an eventual read waits for."""
        return 1 if self.r == "majority" else self.r

    @property
    def keys(self) -> tuple[str, str]:
        """The keys on which most calls work."""
        return "a", self.other


class Step(Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """A call from `calls.CALLS`, a "retry" of the last call that has an id, or an event from `scenario.EVENTS`."""

    name: str
    on: str = ""
    """The keys of a call or the nodes of a crash, separated by commas; or the node or fault of another event.

    A retry may give the keys in another order.
    """
    value: int = 0
    """The value to write, the amount to add, a clock's offset in milliseconds, or a new N."""
    by: str = ""
    """The client; see `cluster.CLIENT_KINDS`."""
    level: Consistency | None = None
    w: int | Literal["any"] | None = None
    r: int | None = None
    expect: int | None = None
    """Makes a write of the first key conditional on the ETag of this value, or with 0 on the key's absence."""
    parts: tuple[Part, ...] = ()
    """What a transaction does with each key. "swap" is a conditional put, and "take" a conditional delete.

    `atomically` reads its keys and puts the first, or deletes it if this is just "delete".
    """
    ttl: int | Literal["keep"] | None = None
    exactly_once: bool = True
    complete: bool = False
    """Whether a scan or count passes `complete=True`, instead of the default."""
    timeout: float | None = None
    id: Literal["new", "old"] | None = None
    """Passes an operation id: a new one, or one of a series that another client saved before the start."""
    also: tuple[str, ...] = ()
    """Further parameters to pass; see `arguments.EXTRAS`."""
    on_handle: bool = False
    """Whether the level and similar options are defaults of the store's handle, even if the method takes them."""
    token: bool = False
    """Whether a session call continues the one session that moves between clients, instead of its client's own."""
    times: Annotated[int, Meta(ge=1)] = 1
    """How often a get, an incr or an `atomically` runs. Other writes cannot repeat, since values must be unique.

    Each further `atomically` has its own value, and the third raises after its write.
    """
    pause: int | None = None
    """The milliseconds between those calls. By default they run at once, so a session spreads them over replicas."""
    hold: tuple[str, ...] = ()
    """The points at which a link or disk stops until a later step releases it; see `holds`."""
    delay: tuple[str, ...] = ()
    """The links that stop until this step ends."""
    jitter: int = 0
    """The seed of the latencies. With 0, all links are equally fast."""
    ms: int = 150
    """The time until the next step. A call that returns earlier ends its step, and a slower one keeps running."""
    us: int | None = None
    """Replaces `ms` with an exact time in microseconds, so that the next step overlaps this one."""

    def __post_init__(self) -> None:
        if self.times > 1 and self.name not in ("get", "incr", "atomically"):
            raise ValueError("only a get, an incr or an atomically can have `times`")

    @property
    def keys(self) -> list[str]:
        """The keys of a call."""
        return self.on.split(",")


class Script(NamedTuple):
    """One scenario."""

    start: Start
    steps: tuple[Step, ...] = ()


STEP_DEFAULTS: Final = {field.name: field.default for field in structs.fields(Step) if not field.required}


def format_line(line: Start | Step) -> str:
    """Return the text of a start state or a step."""
    words = ["start"] if isinstance(line, Start) else []
    for name, value in to_builtins(line).items():
        text = ",".join(value) if isinstance(value, tuple) else str(value)
        words.append(text if name in ("state", "name", "on") else f"{name}={text}")
    return " ".join(words)


def format_script(script: Script, comments: Mapping[int, str]) -> str:
    """Return the text of a script. `comments` has the index of a step as its key."""
    lines = [format_line(script.start), *map(format_line, script.steps)]
    return "".join(
        f"{line}  # {comments[at]}\n" if at in comments else f"{line}\n" for at, line in enumerate(lines, -1)
    )


def parse(text: str) -> Script:
    """Read a script. Raises ValueError."""
    lines = [words for line in text.splitlines() if (words := line.partition("#")[0].split())]
    if not lines or lines[0][0] != "start":
        raise ValueError('a script must begin with a line such as "start value"')
    return Script(_parse_line(Start, lines[0][1:]), tuple(_parse_line(Step, words) for words in lines[1:]))


def _parse_line[Line: (Start, Step)](kind: type[Line], words: list[str]) -> Line:
    fields: dict[str, Any] = {}
    for position, word in zip(kind.__struct_fields__, words, strict=False):
        name, _, value = word.rpartition("=")
        fields[name or position] = (
            value.split(",") if STEP_DEFAULTS.get(name) == () else int(value) if value.isdecimal() else value
        )
    try:
        return convert(fields, kind, strict=False)
    except ValidationError as error:
        raise ValueError(f"invalid line {' '.join(words)!r}: {error}") from error
