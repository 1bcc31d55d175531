"""The kinds of fault that a program's call can meet, and the words for them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final, Literal, NamedTuple

from kvnode.faults.sites import Site, shown

LAST_MAX: Final = 3
"""The number of faults that `last_faults` names, besides a lost reply and a lost lock."""

Kind = Literal[
    "delay", "refusal", "lost request", "lost reply", "lost lock", "crash", "stale read", "slow write", "expiry"
]
_TEXTS: Final[dict[Kind | None, str]] = {
    "delay": "{call} was delayed",
    "refusal": "{call} was refused with {error}",
    "lost request": "the request of {call} was lost",
    "lost reply": "the reply to {call} was lost",
    "lost lock": "the lock was lost before {call}",
    None: "{call} failed with {error}",
}
KINDS: Final[tuple[Kind, ...]] = tuple(filter(None, _TEXTS))
"""The kinds of random fault. Only a sweep injects the others."""
Untested = Mapping[Site, Kind | Literal["error"]]
"""Sites with a fault that they have not met. It is "error" if they have met no error at all."""


class Injection(NamedTuple):
    """A fault that one call has met."""

    at_ns: int
    kind: Kind | None
    """None if the error has come from the nodes."""
    method: str
    site: str
    error: str
    """The class of the error that the program got, if any."""

    @property
    def line(self) -> str:
        """The program's line, relative to the working directory."""
        return shown(self.site or "an unknown line")

    def __str__(self) -> str:
        return _TEXTS[self.kind].format(call=f"`{self.method}` at {self.line}", error=self.error)


def last_faults(injections: Iterable[Injection]) -> str:
    """Return a message with the last different faults, or nothing. It names delays only if there is nothing else."""
    latest_first = sorted(injections, key=lambda each: each.at_ns)[::-1]
    harmful = [each for each in latest_first if each.kind != "delay"] or latest_first
    texts: dict[object, str] = {}
    # These change data behind the program's back, so later refusals must not crowd them out.
    must_name: set[Kind | None] = {"lost reply", "lost lock"}
    for each in harmful:
        if len(texts) < LAST_MAX or each.kind in must_name:
            texts.setdefault((each.kind, each.method, each.site), str(each))
            must_name.discard(each.kind)
    return f"The last faults of its calls, latest first: {'; '.join(texts.values())}." if texts else ""
