"""Records the calls of the workloads that mix levels. It must also run with the client of the previous release."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final, Literal, NamedTuple, TextIO

from kvclient import EtagMismatch, Item, KvError, OperationRefused
from kvnode.testing.checker.history import Recorder
from kvnode.testing.checker.operation import Function, Mode, Operation, Value
from scripts.harness.majority_writes import in_majority_store

Level = Literal["default", "eventual", "once", "any", "two", "all", "quorum", "session", "strong"]
"""The level of a call. "once" means without retries; "any", "two" and "all" give W or R.

In a store with `w = "majority"`, "once" also passes `w=1`, so that eventual writes meet the default ones. Such
a store must have the default `r` too.
"""
_MODES: Final[dict[Level, Mode]] = {"quorum": "quorum", "strong": "strong"}


class Failure(NamedTuple):
    """A call that raised an error other than a failed condition."""

    operation: Operation
    level: str
    ended_s: float
    error: KvError

    def __str__(self) -> str:
        return f"{self.operation} ({self.error})"


class CallLog(Recorder):
    """A recorder that knows the levels, and turns errors into outcomes."""

    def __init__(
        self, clock_s: Callable[[], float], replicas: int, out: TextIO | None = None, *, w_is_majority: bool = False
    ) -> None:
        super().__init__(lambda: round(clock_s() * 1e9), out)
        self.replicas, self.w_is_majority = replicas, w_is_majority
        self.failures: list[Failure] = []
        self.options: dict[Level, dict[str, Any]] = {
            "default": {},
            "eventual": {"consistency": "eventual"},
            "once": {"exactly_once": False, "w": 1} if w_is_majority else {"exactly_once": False},
            "any": {"w": "any"},
            "two": {"r": 2, "w": 2},
            "all": {"r": replicas, "w": replicas},
            "quorum": {"consistency": "quorum"},
            "session": {"consistency": "session"},
            "strong": {"consistency": "strong"},
        }
        """The arguments of a call at each level."""

    def __len__(self) -> int:
        return len(self._operations)

    def __getitem__(self, index: int) -> Operation:
        return self._operations[index]

    @contextmanager
    def calling(
        self, client: str, f: Function, values: Mapping[str, Value], level: Level, **fields: Any
    ) -> Iterator[list[int]]:
        """Record a call on the keys of `values`, and yield their indexes. The block records a success itself.

        `fields` go to `invoke`. Among them, `copies` replaces the level's W or R, and `mode` what the level promises.
        """
        mode, w = _MODES.get(level, "eventual"), self.options[level].get("w")
        if level == "session":
            mode, fields["session"] = "eventual" if f == "read" else "strong", client
        copies = fields.pop("copies", 0 if w == "any" else w)
        if self.w_is_majority and f in ("write", "delete") and "mode" not in fields:
            mode, copies = in_majority_store(mode, copies, self.replicas)
        if self.w_is_majority and f in ("read", "exists") and level == "default":
            mode = "strong"  # R265
        fields = {"mode": mode, "copies": copies} | fields
        indexes = [self.invoke(client, f, key, value, **fields) for key, value in values.items()]
        try:
            yield indexes
        except (EtagMismatch, OperationRefused) as refusal:
            self.returned(indexes[0], refusal.current, result=False)
        except KvError as error:
            complete = self.fail if error.outcome == "not applied" or f == "read" else self.info
            ended_s = self._clock_ns() / 1e9
            self.failures += [Failure(complete(index, str(error)), level, ended_s, error) for index in indexes]

    def returned(self, index: int, item: Item | None, **more: Any) -> None:
        """Record the item that a call read or wrote."""
        self.ok(index, None if item is None else item.value, (item and item.etag) or None, **more)
