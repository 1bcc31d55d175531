"""Who asks: operation ids, and what this client still holds open on each key (R22-R24).

Decides: how an operation is named, and which *first open sequence* a strong mutation carries.  A node drops what it
remembers of a series' operations below that and refuses them from then on, so one rule is absolute here:
**it never passes an operation whose outcome somebody may still ask for.**

- An operation is *open* on its name from the moment it gets its sequence until its outcome is definite.  What it
  carries is the least open sequence of its series on its name, which is never above its own.
- An operation that ends without a definite outcome (OutcomeUnknown, or a cancelled call that may have been sent) stays
  open for ever, and its series is *retired*: later operations belong to a new series, so that one lost answer does
  not make a busy key's window grow.  A retired series lives as long as its operations in flight, which keep it
  honest.
- An operation id that the caller names carries 0 there, "no news": the caller may name older ones later.

And which attempt a call may claim to be.  A *first* attempt's refusals need no record and are believed (R17, R23), so
"first" may be said only if nobody ever sent this id.  That is known of an id which this client issued and did not send
(`IssuedIds`), as long as its caller keeps to `new_operation_id`'s rule; every other id is taken to have been sent.

Memory: one entry for each key with an operation in flight, which the links bound, and what `IssuedIds` bounds.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from hashlib import blake2b
from typing import NamedTuple

from kvclient import runtime
from kvclient.errors import InvalidRequest

SERIES_BYTES = 8
ISSUED_MAX = 1024
SENT_MAX = 4096
REFUSED_MAX = 4096
_NUMBER_MAX = (1 << 63) - 1
_TIME_MS_MAX = 1 << 47


class OperationId(NamedTuple):
    """The name of one strong mutation, self-contained: any client, in any process, can ask for its outcome with it.

    `series` (8 bytes) and `sequence` (1 to 2**63 - 1) say which operation; the times are server time in milliseconds,
    part of the name, and decide until when it may run.  `part` is above 0 only in an id of `update`: which call it was
    of those that shared the write.  `str(id)` is `"<series hex>/<sequence>/<issued>/<deadline>[/<part>]"`, and every
    `operation_id=` takes either form.

    One id names one operation with one set of arguments.  Deterministic ids, for work that resumes: keep
    `kv.new_operation_id(timeout=3600)` with the work, and name its n-th write `id.with_sequence(n)`.
    """

    series: bytes
    sequence: int
    issued_at_ms: int
    deadline_ms: int
    part: int = 0

    def __str__(self) -> str:
        text = f"{self.series.hex()}/{self.sequence}/{self.issued_at_ms}/{self.deadline_ms}"
        return f"{text}/{self.part}" if self.part else text

    @property
    def times(self) -> tuple[int, int]:
        """Issue time and deadline."""
        return self.issued_at_ms, self.deadline_ms

    def next(self) -> OperationId:
        """Return the id under which an update goes on once this one was refused: everybody computes the same."""
        return self._replace(series=blake2b(str(self).encode(), digest_size=SERIES_BYTES).digest(), sequence=1)

    def with_sequence(self, sequence: int) -> OperationId:
        """Return the id of another operation of the same series and times.  Raises InvalidRequest if out of range."""
        return operation_id_check(self._replace(sequence=sequence))


def operation_id_of(given: str | OperationId) -> OperationId:
    """Return the operation id that a caller gave in either form.  Raises InvalidRequest if it is none."""
    if isinstance(given, OperationId):
        return operation_id_check(given)
    try:
        series, *numbers = given.split("/")
        return operation_id_check(OperationId(bytes.fromhex(series), *map(int, numbers)))
    except (AttributeError, TypeError, ValueError) as error:
        raise InvalidRequest(
            f"{given!r:.100} is not an operation id: take it from new_operation_id() or an error"
        ) from error


def operation_id_check(operation: OperationId) -> OperationId:
    """Return `operation` if each of its parts is within bounds.  Raises InvalidRequest otherwise."""
    series, *numbers = operation
    if type(series) is not bytes or len(series) != SERIES_BYTES:
        raise InvalidRequest(f"the series {series!r:.80} of an operation id must be {SERIES_BYTES} bytes")
    if any(type(number) is not int for number in numbers):
        raise InvalidRequest(f"sequence and times of an operation id must be int, not {numbers!r:.80}")
    if not 0 <= operation.part <= _NUMBER_MAX:
        raise InvalidRequest(f"the part {operation.part} of an operation id must be 0 to {_NUMBER_MAX}")
    if not 1 <= operation.sequence <= _NUMBER_MAX:
        raise InvalidRequest(f"the sequence {operation.sequence} of an operation id must be 1 to {_NUMBER_MAX}")
    if not 0 < operation.issued_at_ms < operation.deadline_ms < _TIME_MS_MAX:
        raise InvalidRequest(
            f"the times of the operation id {operation} must be milliseconds since 1970, deadline last"
        )
    return operation


class Series:
    """A series of operations of one client, and what is open of it on each name."""

    def __init__(self) -> None:
        self.id = runtime.random_bytes(SERIES_BYTES)
        self._sequence = 0
        # name -> its only open sequence, or several in rising order.  OrderedDict: its first key is found in O(1)
        # however many were removed in front of it, which is not so for dict.
        self._open: dict[bytes, int | OrderedDict[int, None]] = {}

    def begin(self, *names: bytes) -> int:
        """Open the next operation, on each of these names, and return its sequence."""
        self._sequence = sequence = self._sequence + 1
        for name in names:
            held = self._open.setdefault(name, sequence)
            if held is not sequence:  # identity: setdefault gave back what it was given, or what stood there
                if isinstance(held, int):
                    self._open[name] = held = OrderedDict({held: None})
                held[sequence] = None
        return sequence

    def first_incomplete(self, name: bytes) -> int:
        """Return the least open sequence on `name`; 0 if none is."""
        held = self._open.get(name, 0)
        return held if isinstance(held, int) else next(iter(held))

    def end(self, sequence: int, *names: bytes) -> None:
        """Close an operation whose outcome is definite, on each of its names."""
        for name in names:
            held = self._open[name]
            if not isinstance(held, int):
                del held[sequence]
                if held:
                    continue
            del self._open[name]


class _Sent:
    """What was sent of one issued id and those that `with_sequence` derives from it."""

    __slots__ = ("refused", "sent", "sent_up_to", "times")

    def __init__(self, times: tuple[int, int]) -> None:
        self.times = times
        self.sent_up_to = 0
        """Each sequence up to this one counts as sent."""
        self.sent: set[int] = set()
        self.refused: dict[int, int] = {}  # sequence -> its next attempt, if every one so far was refused for certain

    def begin(self, sequence: int) -> int:
        attempt = self.refused.pop(sequence, 0)
        if not attempt and sequence > self.sent_up_to and sequence not in self.sent:
            attempt = 1
        self.note_sent(sequence)
        return attempt

    def note_sent(self, sequence: int) -> None:
        sent = self.sent
        if sequence > self.sent_up_to:
            sent.add(sequence)
        if len(sent) > SENT_MAX:  # forget which: what is not known to be unsent counts as sent
            self.sent_up_to = sorted(sent)[SENT_MAX // 2]
            self.sent = sent = {one for one in sent if one > self.sent_up_to}
        while self.sent_up_to + 1 in sent:
            self.sent_up_to += 1
            sent.remove(self.sent_up_to)


class IssuedIds:
    """The operation ids that this client issued, and what it sent of them.

    A call begins with attempt 1 if nobody sent its id, and goes on counting if every attempt so far was refused for
    certain; anything else is 0, "others may have sent it".  Forgetting is safe: what is not known counts as sent.
    """

    def __init__(self) -> None:
        self._series: dict[bytes, _Sent] = {}
        self._in_flight: dict[tuple[bytes, int], asyncio.Future[None]] = {}

    def note_issued(self, operation: OperationId) -> None:
        """Remember a fresh id; the one that was not used for the longest time makes room."""
        if len(self._series) >= ISSUED_MAX:
            del self._series[next(iter(self._series))]
        self._series[operation.series] = _Sent(operation.times)

    def in_flight(self, operation: OperationId) -> asyncio.Future[None] | None:
        """Return what ends with the call that is the only one to have sent this id, if one is under way.

        Wait for it: a second attempt beside it would make its refusals untrue.
        """
        return self._in_flight.get(operation[:2])

    def claim(self, operation: OperationId) -> bool:
        """Return whether it is certain that nobody sent this id, if it never was a text.  It counts as sent now."""
        series = self._series.get(operation.series)
        return series is not None and series.times == operation.times and series.begin(operation.sequence) == 1

    def begin(self, operation: OperationId, *, is_text: bool) -> int:
        """Return the attempt that a call starts with, or 0 if others may have sent this id.  It counts as sent now.

        `is_text`: the id went through a text, which others may have read as well.
        """
        series = self._series.pop(operation.series, None)
        if series is None:
            return 0
        self._series[operation.series] = series  # now the last one to make room
        if is_text or series.times != operation.times:
            series.refused.pop(operation.sequence, None)
            series.note_sent(operation.sequence)
            return 0
        attempt = series.begin(operation.sequence)
        if attempt:
            self._in_flight[operation[:2]] = asyncio.get_running_loop().create_future()
        return attempt

    def end(self, operation: OperationId, next_attempt: int) -> None:
        """End a call that began with an attempt; `next_attempt` if all were refused for certain, else 0."""
        self._in_flight.pop(operation[:2]).set_result(None)
        series = self._series.get(operation.series)
        if next_attempt and series is not None:
            if len(series.refused) >= REFUSED_MAX:
                del series.refused[next(iter(series.refused))]
            series.refused[operation.sequence] = next_attempt
