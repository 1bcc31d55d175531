"""The result of an import or a restore: its counts, its last line of output, and its exit code."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from kvnode.tools.admin import output
from kvnode.tools.bulk import exporter

DONE = 0
USAGE = 2
REFUSED = 4
UNKNOWN = 5


@dataclass(slots=True)
class Report:
    """The result of an import. Each line is counted in one category, unless it repeats a key."""

    store: str
    stores: dict[str, int] = field(default_factory=dict)
    """Number of lines written, by store."""
    expired: int = 0
    """Number of lines skipped because their expiry time had passed."""
    before: int = 0
    """Number of lines completed by an earlier run."""
    bad: int = 0
    refused: int = 0
    unknown: int = 0
    repeated: int = 0
    """Number of lines known to repeat the key of an earlier line. They are also included in the other counts."""
    bad_but_written: int = 0
    """Number of the `bad` lines whose only fault is a repeated key, and which were not skipped."""
    is_repeated_exact: bool = True
    seconds: float = 0.0
    is_complete: bool = False
    """True if every line was read, and was written or skipped."""
    doubts: list[str] = field(default_factory=list)
    """Warnings that the input might lack keys, or that the store might not match it.

    Nothing is known to be missing, so they do not change the exit code.
    """
    gaps: list[str] = field(default_factory=list)
    """Messages for the user that report signs that the input is only a part of the data."""
    is_cut_off: bool = False
    """True if the rest of the input could not be read."""
    remedy: str = ""
    """What the user should do if the import is incomplete."""
    is_denied: bool = False
    """True if the cluster has denied a request, so that the same user would fail again."""
    problems: list[str] = field(default_factory=list)
    format: str = "jsonl"
    unit: str = "line"

    @property
    def written(self) -> int:
        """The total number of lines written."""
        return sum(self.stores.values())

    @property
    def exit_code(self) -> int:
        """The exit code for the worst result: unknown outcomes, then rejected writes, then invalid input."""
        if self.unknown:
            return UNKNOWN
        return REFUSED if self.refused else USAGE if self.bad or self.is_cut_off or self.gaps else DONE

    @property
    def advice(self) -> str:
        """The `remedy`, after the step that a denied request needs first."""
        return f"use a user who has that permission, and {self.remedy}" if self.is_denied else self.remedy

    def stats(self) -> dict[str, Any]:
        """Return the counts as a dictionary for `--json` output."""
        names = ("store", "written", "stores", "before", "expired", "bad", "refused", "unknown", "format")
        counts = {name: getattr(self, name) for name in names}
        is_complete = self.is_complete and not self.gaps
        return {**counts, "seconds": round(self.seconds, 3), "complete": is_complete, "problems": self.problems}

    def describe(self) -> str:
        """Return the counts as one human-readable line."""
        rate = f" ({self.written / self.seconds:,.0f}/s)" if self.seconds > 0.1 and self.written else ""
        where = (
            f"stores ({exporter.format_store_counts(self.stores)})"
            if len(self.stores) > 1
            else f"store {self._only_store!r}"
        )
        text = f"{output.counted(self.written, self.unit)} written to {where} in {self.seconds:.1f} s{rate}"
        counts = (
            (self.before, "was imported earlier", "were imported earlier"),
            (self.expired, "had already expired", "had already expired"),
            (self.bad, *(("cannot be imported",) * 2 if self.unit == "key" else ("is invalid", "are invalid"))),
            (self.refused, "was rejected (not applied)", "were rejected (not applied)"),
            (self.unknown, "has an unknown outcome", "have an unknown outcome"),
        )
        text += "".join(f"; {count:,} {one if count == 1 else more}" for count, one, more in counts if count)
        if self.repeated:
            count = f"{'' if self.is_repeated_exact else 'at least '}{self.repeated:,}"
            text += f"; {count} repeated an earlier key, whose last value wins"
        if not self.is_complete:
            text += f"; incomplete: {self.advice}"
        return text

    def conclude(self) -> str:
        """Return the last line of `kvnode import`: the counts, and whether the import is complete."""
        if not self.is_complete:
            return self.describe()
        losses = []
        if skipped := self.bad - self.bad_but_written:
            losses.append(f"{output.counted(skipped, self.unit)} skipped")
        if self.bad_but_written:
            losses.append(f"{output.counted(self.bad_but_written, self.unit)} overwritten")
        if self.gaps:
            losses += [*self.gaps, "if the input is meant to be a part, pass --allow-partial"]
        if causes := "; ".join(losses + self.doubts):
            return f"{self.describe()}; {'incomplete' if losses else 'may be incomplete'}: {causes}"
        return f"{self.describe()}; complete"

    @property
    def _only_store(self) -> str:
        return next(iter(self.stores), self.store)
