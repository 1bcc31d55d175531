"""Operation ids for exactly-once writes, as in RIFL (Lee et al., SOSP 2015; R22-R24).

An id consists of a random *series* and a *sequence* number within it. Nodes remember the outcome of each id, so that a
retry is not applied twice.

An operation is *incomplete* until the client knows its definite outcome. Each strong write carries the lowest
incomplete sequence of its series on its key, which tells the nodes what they may forget. Nodes discard the outcomes of
lower sequences, and reject those sequences from then on. The invariant is therefore: **the lowest incomplete sequence
never passes an operation whose outcome may still be queried.**

- An operation is incomplete as soon as it gets its sequence, so it never lets the nodes discard its own outcome.
- An operation that ends without a definite outcome (OutcomeUnknown, or cancelled after it may have been sent) stays
  incomplete permanently. Later operations then use a new series, so that one lost reply does not make the nodes keep
  ever more outcomes of a busy key. Operations still in flight keep using the old, *retired* series.
- An operation with a caller-supplied id carries 0 as the lowest incomplete sequence. The nodes then discard nothing,
  which is necessary because the caller may supply older ids later.

This module also determines a call's attempt number. Nodes do not record the rejection of a *first* attempt (R17, R23),
so a call may claim to be the first only if its id was never sent. The client knows this only for ids that it issued
itself (`IssuedIds`), and assumes that every other id has been sent. It relies on the caller not to use an id's string
form too early; see `new_operation_id`.

Memory use is one entry per key with an operation in flight, which the connections limit, plus the bounded `IssuedIds`.
"""

from __future__ import annotations

import asyncio
from hashlib import blake2b
from typing import NamedTuple

from kvclient.errors import InvalidRequest

SERIES_BYTES = 8
ISSUED_MAX = 1024
SENT_MAX = 4096
REFUSED_MAX = 4096
RESULTS_MAX = 4096
RESULT_BYTES_MAX = 4096
"""Size limit for the result of an update that is kept for its retry."""
_NUMBER_MAX = (1 << 63) - 1
_TIME_MS_MAX = 1 << 47


class OperationId(NamedTuple):
    """The idempotency key of one strong write. Any client, in any process, can use it to query the outcome.

    `str(id)` is `"<series hex>/<sequence>/<issued>/<deadline>[/<part>]"`, and every `operation_id=` argument accepts
    either form. An id must always be used with the same arguments. For resumable work with deterministic ids, save
    `kv.new_operation_id(timeout=3600)` with the work, and use `id.with_sequence(n)` for its n-th write. A `ttl`
    counts from the call that applies the write, however old the id is.

    Attributes:
        series: Eight random bytes, shared by related operations.
        sequence: The operation's number within the series, from 1 to 2**63 - 1.
        issued_at_ms: Server time at which the id was issued, in milliseconds since 1970.
        deadline_ms: Server time after which the operation can no longer be applied.
        part: For an id from `update`, which call it is among those that were batched into one write; otherwise 0.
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
        """The pair `(issued_at_ms, deadline_ms)`."""
        return self.issued_at_ms, self.deadline_ms

    def next(self) -> OperationId:
        """Internal: derive the id with which `update` retries after the write under this id has conflicted.

        Returns:
            The derived id. It depends only on this id, so every client derives the same one.
        """
        return self._replace(series=blake2b(str(self).encode(), digest_size=SERIES_BYTES).digest(), sequence=1)

    def with_sequence(self, sequence: int) -> OperationId:
        """Derive the id of another operation with the same series and times.

        Args:
            sequence: The operation's number, from 1 to 2**63 - 1.

        Returns:
            The derived id.

        Raises:
            InvalidRequest: `sequence` is out of range.
        """
        return check_operation_id(self._replace(sequence=sequence))


class BackdatedId(OperationId):
    """An id whose write counts its TTL from `issued_at_ms`, so that an import can set an exact expiry time (R217)."""

    __slots__ = ()


def parse_operation_id(given: str | OperationId) -> OperationId:
    """Parse and validate an operation id, given as a string or an object. Raises InvalidRequest."""
    if isinstance(given, OperationId):
        return check_operation_id(given)
    try:
        series, *numbers = given.split("/")
        return check_operation_id(OperationId(bytes.fromhex(series), *map(int, numbers)))
    except (AttributeError, TypeError, ValueError) as error:
        raise InvalidRequest(
            f"{given!r:.100} is not an operation id: use one from new_operation_id() or OutcomeUnknown"
        ) from error


def check_operation_id(operation: OperationId) -> OperationId:
    """Return `operation` if all of its fields are valid, otherwise raise InvalidRequest."""
    series, *numbers = operation
    if type(series) is not bytes or len(series) != SERIES_BYTES:
        raise InvalidRequest(f"the series {series!r:.80} of an operation id must be {SERIES_BYTES} bytes")
    if any(type(number) is not int for number in numbers):
        raise InvalidRequest(f"an operation id's sequence, issue time and deadline must be int, not {numbers!r:.80}")
    if not 0 <= operation.part <= _NUMBER_MAX:
        raise InvalidRequest(f"the part {operation.part} of an operation id must be 0 to {_NUMBER_MAX}")
    if not 1 <= operation.sequence <= _NUMBER_MAX:
        raise InvalidRequest(f"the sequence {operation.sequence} of an operation id must be 1 to {_NUMBER_MAX}")
    if not 0 < operation.issued_at_ms < operation.deadline_ms < _TIME_MS_MAX:
        raise InvalidRequest(
            f"the times of operation id {operation} must be milliseconds since 1970, and the deadline must be later"
        )
    return operation


class _Sent:
    """Tracks which sequence numbers have been sent in one series of operation ids.

    The series consists of one issued id and the ids that `with_sequence` derives from it.
    """

    __slots__ = ("refused", "sent", "sent_up_to", "times")

    def __init__(self, times: tuple[int, int]) -> None:
        self.times = times
        self.sent_up_to = 0
        """The sequence number up to which all operation ids of this series count as already sent."""
        self.sent: set[int] = set()
        self.refused: dict[int, int] = {}  # sequence -> next attempt, if all so far were definitely rejected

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
        if len(sent) > SENT_MAX:  # compact the set; treating an unsent sequence as sent is safe
            self.sent_up_to = sorted(sent)[SENT_MAX // 2]
            self.sent = sent = {one for one in sent if one > self.sent_up_to}
        while self.sent_up_to + 1 in sent:
            self.sent_up_to += 1
            sent.remove(self.sent_up_to)


class IssuedIds:
    """Tracks the operation ids that this client has issued, and which of them it has sent.

    A call that uses one of these ids starts with one of the following attempt numbers:

    - 1, if the id was never sent.
    - The number after the last attempt, if all earlier attempts were definitely rejected.
    - 0 otherwise, which means that an earlier attempt may have taken effect.

    Old ids can safely be evicted, because an unknown id gets the number 0.
    """

    def __init__(self) -> None:
        self._series: dict[bytes, _Sent] = {}
        self._in_flight: dict[tuple[bytes, int], asyncio.Future[None]] = {}
        self._results: dict[str, bytes] = {}

    def keep_result(self, operation_id: str, content: bytes) -> None:
        """Keep the result of an `update` whose outcome is unknown, because the key may never show it (R283)."""
        if len(content) <= RESULT_BYTES_MAX:
            self._results[operation_id] = content
            if len(self._results) > RESULTS_MAX:
                del self._results[next(iter(self._results))]

    def kept_result(self, operation_id: str) -> bytes:
        """Return what `keep_result` has kept for this id, or empty bytes."""
        return self._results.get(operation_id, b"")

    def note_issued(self, operation: OperationId) -> None:
        """Record a new id, evicting the least recently used one if the table is full."""
        if len(self._series) >= ISSUED_MAX:
            del self._series[next(iter(self._series))]
        self._series[operation.series] = _Sent(operation.times)

    def in_flight(self, operation: OperationId) -> asyncio.Future[None] | None:
        """Return a future that resolves when the call that is currently sending the id `operation` ends.

        A second call with the same id must wait for this future. Otherwise the attempts of the two calls would overlap,
        and a rejection would no longer prove that the write was not applied.

        Return None if no call is known to be the sole sender of the id.
        """
        return self._in_flight.get(operation[:2])

    def is_unsent(self, operation: OperationId) -> bool:
        """Return whether this client has issued `operation`, and has never sent it."""
        series = self._series.get(operation.series)
        if series is None or series.times != operation.times:
            return False
        return operation.sequence > series.sent_up_to and operation.sequence not in series.sent

    def may_have_been_applied(self, operation: str | OperationId) -> bool:
        """Return whether an earlier call with this id may have taken effect. Any client may have used a string."""
        if isinstance(operation, str):
            return True
        series = self._series.get(operation.series)
        is_refused = series is not None and series.times == operation.times and operation.sequence in series.refused
        return not (is_refused or self.is_unsent(operation))

    def claim(self, operation: OperationId) -> bool:
        """Mark `operation` as sent, and return True if it has certainly never been sent before.

        Do not call this for an id that was parsed from a string.
        """
        series = self._series.get(operation.series)
        return series is not None and series.times == operation.times and series.begin(operation.sequence) == 1

    def begin(self, operation: OperationId, *, is_text: bool) -> int:
        """Record that a new call is sending the id `operation`, and return the number of the call's first attempt.

        The result is 1 for an unused id, and higher if all earlier attempts were definitely rejected. It is 0 if an
        earlier attempt may still take effect or already has. `is_text` means that the id was given as a string. The
        result is then 0, because other clients may have used the same string.
        """
        series = self._series.pop(operation.series, None)
        if series is None:
            return 0
        self._series[operation.series] = series  # move it to the most recently used position
        if is_text or series.times != operation.times:
            series.refused.pop(operation.sequence, None)
            series.note_sent(operation.sequence)
            return 0
        attempt = series.begin(operation.sequence)
        if attempt:
            self._in_flight[operation[:2]] = asyncio.get_running_loop().create_future()
        return attempt

    def end(self, operation: OperationId, next_attempt: int) -> None:
        """Record that the call that was sending the id `operation` has ended, and wake the calls that wait for it.

        Use this only for a call that was known to be the id's sole sender, which `begin` indicates with a nonzero
        result.

        If all attempts were definitely rejected, pass the number of the next attempt as `next_attempt`, so that a later
        call can continue with it. Otherwise pass 0.
        """
        self._in_flight.pop(operation[:2]).set_result(None)
        series = self._series.get(operation.series)
        if next_attempt and series is not None:
            if len(series.refused) >= REFUSED_MAX:
                del series.refused[next(iter(series.refused))]
            series.refused[operation.sequence] = next_attempt
