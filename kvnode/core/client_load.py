"""What each client has asked of a node during a period, in bounded memory (R264).

*Load* puts different calls on one scale, as DynamoDB's capacity units do. A call counts 1, and each KiB that the client
sends or receives counts 1 more. A put of 5 MiB every ten seconds thus has the load of about 500 small calls a second.
A page of a scan counts `PAGE_LOAD` more, and each of its keys `KEY_LOAD`.

A `Tally` has one client's exact counts, its slowest and largest calls, and a sample of its calls that is weighted by
load. A `Period` has the tallies of the busiest clients. It sums the other clients in groups, so that no call is
dropped, and 10,000 short-lived processes of one program appear as one busy group.
"""

from __future__ import annotations

from typing import Final, NamedTuple
from zlib import crc32

from kvclient.wire.top import MEMBERS_MAX

BYTES_PER_LOAD: Final = 1024
PAGE_LOAD: Final = 10.0
KEY_LOAD: Final = 0.25
CALLS_MAX: Final = 3
"""How many of its slowest calls, and of its largest, a tally keeps."""
SAMPLES_MAX: Final = 48
"""A tally with more samples is thinned to a third of this number."""
CLIENTS_MAX: Final = 256
"""A period with more tallies is shrunk to half this number of clients, and their groups."""
GROUPS_MAX: Final = 8
"""How many groups a shrunk period keeps at each of the levels `HOST` and `PROGRAM`."""

PROCESS: Final = 0
HOST: Final = 1
"""The level of a group with the processes of one user and one program, at one address."""
PROGRAM: Final = 2
"""The level of a group with the processes of one user and one program, at any address."""
USER: Final = 3
"""The level of the group with all other clients of one user."""
GOLDEN: Final = 0.6180339887498949
"""The fractional parts of its multiples are spread evenly, and never repeat."""


class Client(NamedTuple):
    """One process, or above the level `PROCESS` a group of them. An unknown field is empty or 0."""

    user: str
    address: str
    program: str
    pid: int
    instance: str
    """A random id of the process, which tells apart containers with the same address and process id."""
    level: int


def group_of(client: Client) -> Client:
    """Return the group at the next level. A group has only one user, because users may not see each other (S18)."""
    level = client.level + 1
    address = client.address if level == HOST else ""
    return Client(client.user, address, client.program if level < USER else "", 0, "", level)


class Sample:
    """A call that stands for `load` of its client's load. `name` is a store, a zero byte, and a key or a prefix."""

    __slots__ = ("is_prefix", "kind", "load", "name")

    def __init__(self, kind: str, name: bytes, is_prefix: bool, load: float) -> None:
        self.kind = kind
        self.name = name
        self.is_prefix = is_prefix
        self.load = load


class Call:
    """A slow or large call, which began at `time_ms`."""

    __slots__ = ("sample", "size_bytes", "time_ms", "took_s")

    def __init__(self, sample: Sample, time_ms: int, size_bytes: int, took_s: float) -> None:
        self.sample = sample
        self.time_ms = time_ms
        self.size_bytes = size_bytes
        self.took_s = took_s


class Tally:
    """The calls of one client."""

    __slots__ = (
        "age_s",
        "calls",
        "conflicts",
        "errors",
        "largest",
        "members",
        "received_bytes",
        "samples",
        "scan_load",
        "sent_bytes",
        "slowest",
    )

    def __init__(self) -> None:
        self.calls = 0
        self.errors = 0
        self.conflicts = 0
        self.age_s = 0.0
        """The longest time for which one of the client's connections had been in use."""
        self.members: list[int] = []
        """The smallest hashes of the processes, in order, from which a group's size is estimated.

        The list is replaced, and never changed.
        """
        self.received_bytes = 0
        """The bytes that the node has received from the client."""
        self.sent_bytes = 0
        self.scan_load = 0.0
        """The load of scans, beyond their calls and bytes."""
        self.samples: list[Sample] = []
        self.slowest: list[Call] = []
        """The slowest calls, worst first."""
        self.largest: list[Call] = []

    @property
    def load(self) -> float:
        """The load of all calls."""
        return self.calls + (self.received_bytes + self.sent_bytes) / BYTES_PER_LOAD + self.scan_load

    def add(self, other: Tally) -> None:
        """Add the calls of `other`, which stays unchanged."""
        self.calls += other.calls
        self.errors += other.errors
        self.conflicts += other.conflicts
        self.age_s = max(self.age_s, other.age_s)
        if other.members and other.members != self.members:
            self.members = sorted(set(self.members + other.members))[:MEMBERS_MAX]
        self.received_bytes += other.received_bytes
        self.sent_bytes += other.sent_bytes
        self.scan_load += other.scan_load
        self.samples.extend(other.samples)
        self.limit_samples()
        for call in other.slowest:
            self.add_slow(call)
        for call in other.largest:
            self.add_large(call)

    def limit_samples(self) -> None:
        """Thin the samples if there are more than `SAMPLES_MAX`."""
        if len(self.samples) > SAMPLES_MAX:
            self.samples = thin(self.samples, SAMPLES_MAX // 3)

    def add_slow(self, call: Call) -> None:
        """Keep `call` if it is among the slowest."""
        at = len([kept for kept in self.slowest if kept.took_s >= call.took_s])
        self.slowest = _inserted(self.slowest, at, call)

    def add_large(self, call: Call) -> None:
        """Keep `call` if it is among the largest."""
        at = len([kept for kept in self.largest if kept.size_bytes >= call.size_bytes])
        self.largest = _inserted(self.largest, at, call)


def _inserted(calls: list[Call], at: int, call: Call) -> list[Call]:
    return calls if at == CALLS_MAX else [*calls[:at], call, *calls[at : CALLS_MAX - 1]]


def thin(samples: list[Sample], count: int) -> list[Sample]:
    """Return at most `count` samples with the same total load, by systematic resampling.

    The samples are laid end to end, each as long as its load, and `count` evenly spaced points select among them. A
    sample with more than one `count`-th of the load is therefore always kept.
    """
    if len(samples) <= count:
        return samples
    total = 0.0
    for sample in samples:
        total += sample.load
    step = total / count
    point = step * (total * GOLDEN % 1.0)  # with a fixed first point, the same positions would survive each time
    end = 0.0
    kept: list[Sample] = []
    for sample in samples:
        end += sample.load
        points = 0
        while point < end and count:
            point += step
            points += 1
            count -= 1
        if points:
            kept.append(Sample(sample.kind, sample.name, sample.is_prefix, points * step))
    return kept


class Period:
    """The tallies of the time that began at `from_ms`."""

    __slots__ = ("from_ms", "tallies")

    def __init__(self, from_ms: int) -> None:
        self.from_ms = from_ms
        self.tallies: dict[Client, Tally] = {}

    def add(self, client: Client, tally: Tally) -> None:
        """Add calls of `client`, without limiting the number of tallies."""
        own = self.tallies.get(client)
        if own is None:
            own = Tally()
            if client.level == PROCESS:
                own.members = [crc32(f"{client.pid} {client.instance}".encode())]
            self.tallies[client] = own
        own.add(tally)

    def limit(self) -> None:
        """Shrink the period if it has more than `CLIENTS_MAX` tallies."""
        if len(self.tallies) > CLIENTS_MAX:
            self.shrink(CLIENTS_MAX // 2)

    def shrink(self, clients_max: int, peaks: dict[Client, float] | None = None) -> None:
        """Keep the `clients_max` busiest processes, and sum the others in groups.

        `peaks`, if given, ranks the processes in place of their whole load.
        """
        self._keep_busiest(self._loads(PROCESS) if peaks is None else peaks, clients_max)
        self._keep_busiest(self._loads(HOST), GROUPS_MAX)
        self._keep_busiest(self._loads(PROGRAM), GROUPS_MAX)

    def holder_of(self, client: Client) -> Client:
        """Return the client or group whose tally has the calls that were added for `client` before one `shrink`."""
        while client not in self.tallies and client.level < USER:
            client = group_of(client)
        return client

    def _loads(self, level: int) -> dict[Client, float]:
        return {client: tally.load for client, tally in self.tallies.items() if client.level == level}

    def _keep_busiest(self, loads: dict[Client, float], count: int) -> None:
        for lesser in sorted(loads, key=loads.__getitem__, reverse=True)[count:]:
            self.add(group_of(lesser), self.tallies.pop(lesser))
