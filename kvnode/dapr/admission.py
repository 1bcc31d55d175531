"""Admission control: process-wide limits on in-flight requests and on the bytes of their bodies and responses.

The HTTP and gRPC servers share these limits, which are set in `settings.Bounds`. Bytes are counted when they arrive,
not when they are announced, so clients that announce large bodies and send nothing cannot block other clients. A
rejected request has not started, so nothing was applied.
"""

from __future__ import annotations

from dataclasses import dataclass

from kvnode.dapr.errors import RETRY_AFTER_S, Call, Kind, StateError
from kvnode.dapr.settings import Bounds

RESPONSE_BYTES_UNCOUNTED = 64 * 1024
"""Responses up to this size do not count against the byte limit, because a connection's buffers can hold that much
anyway.
"""


@dataclass(slots=True)
class Admission:
    """Tracks the in-flight requests and buffered bytes of the process, together with the limits on both.

    All servers of the process share one instance.
    """

    bounds: Bounds
    calls: int = 0
    bytes_held: int = 0


class Reservation:
    """One request's share of the `Admission` totals, held until `release` is called."""

    __slots__ = ("_admission", "_calls", "_size")

    def __init__(self, admission: Admission) -> None:
        self._admission = admission
        self._calls = 0
        self._size = 0

    def admit(self, size: int, call: Call | None) -> None:
        """Count the request as in flight, and reserve `size` bytes of the process's memory limit for it.

        Raises StateError, as a failure of the API operation `call`, if there are too many requests or bytes.
        """
        calls = self._admission.calls
        if calls >= self._admission.bounds.requests_in_flight_max:
            text = f"overloaded: {calls} requests are in flight, which is the limit; retry later"
            raise StateError(Kind.UNAVAILABLE, text, call=call, retry_after_s=RETRY_AFTER_S)
        self.add(size, call)
        self._admission.calls += 1
        self._calls = 1

    def add(self, size: int, call: Call | None) -> None:
        """Reserve `size` more bytes for the request.

        Raises StateError if the process's limit on buffered bytes would be exceeded. The error is reported as a failure
        of the API operation `call`.
        """
        held = self._admission.bytes_held
        if held + size > self._admission.bounds.bodies_bytes_max:
            text = (
                f"overloaded: in-flight requests hold {held} bytes, and {size} more would exceed the limit; retry"
                " later, or use smaller requests"
            )
            raise StateError(Kind.UNAVAILABLE, text, call=call, retry_after_s=RETRY_AFTER_S)
        self._admission.bytes_held += size
        self._size += size

    def release(self) -> None:
        """Release the in-flight slot and all reserved bytes."""
        self._admission.calls -= self._calls
        self._admission.bytes_held -= self._size
        self._calls = self._size = 0
