"""`kvnode.HistoryReport`: the verdict on a history, as attributes, as text and as a page."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from textwrap import fill
from typing import Final, Literal

from kvnode.testing.checker import timeline
from kvnode.testing.checker.report import CheckerResult, Finding
from kvnode.testing.checker.timeline import escape
from kvnode.testing.history.log import Call
from kvnode.testing.history.wording import NAMED_MAX, Wording, counted
from kvnode.util.sanitize import sanitize

PRINTED_MAX: Final = 5
DRAWN_MAX: Final = 50
"""The number of findings of each kind on the page."""
_HEADLINES: Final = {
    "passed": "kvnode kept the promise of each call's level",
    "violated": "kvnode broke a promise, unless a client that is not recorded has changed these keys",
    "unknown": "no violation was found, but the check ran out of budget",
    "incomplete": "no violation was found, but not everything could be checked",
}


@dataclass(frozen=True)
class Results:
    """What a check has found."""

    calls: Mapping[str, Sequence[Call]]
    """The calls of each key that could be checked."""
    checkers: Sequence[CheckerResult]
    violations: Sequence[Finding]
    stale_reads: Sequence[Finding]
    lost_updates: Sequence[Finding]
    unknown: Mapping[str, str]
    """The keys that exhausted a budget, each with the remedy."""
    unchecked: list[str]


class HistoryReport:
    """The result of `History.check`. Print it, or call `assert_passed`. It is true only if the verdict is "passed".

    Its lists hold one description for each finding. Their wording may change between releases.
    """

    def __init__(self, results: Results, wording: Wording) -> None:
        self._results, self._wording = results, wording
        self.violations: list[str] = list(map(_sentence, results.violations))
        """The broken promises. Each is a bug in kvnode, provided that every writer of its key was recorded."""
        self.stale_reads: list[str] = list(map(_sentence, results.stale_reads))
        """The reads that returned an outdated value, as their level allows."""
        self.lost_updates: list[str] = list(map(_sentence, results.lost_updates))
        """The acknowledged writes that were lost to a call that had not seen them, as their level allows."""
        self.unknown: list[str] = [f"Key {key}: {why}." for key, why in results.unknown.items()]
        """The keys whose check ran out of budget."""
        self.unchecked: list[str] = results.unchecked
        """The calls and keys that could not be checked, grouped by the reason."""

    @property
    def verdict(self) -> Literal["violated", "unknown", "incomplete", "passed"]:
        """The first that applies. "incomplete" means that something is `unchecked`. Anomalies do not affect it."""
        if self.violations:
            return "violated"
        if self.unknown:
            return "unknown"
        return "incomplete" if self.unchecked else "passed"

    def assert_passed(self, *, allow_anomalies: bool = True, allow_unchecked: bool = False) -> None:
        """Fail a test or a script unless the verdict is "passed".

        Args:
            allow_anomalies: False also fails if there is a stale read or a lost update.
            allow_unchecked: True also accepts the verdict "incomplete".

        Raises:
            AssertionError: The history does not meet these requirements. The message contains the report.
        """
        __tracebackhide__ = True
        if not (self or (allow_unchecked and self.verdict == "incomplete")):
            raise AssertionError(str(self))
        if not allow_anomalies and (self.stale_reads or self.lost_updates):
            raise AssertionError(f"the history has {self._anomalies()}\n{self}")

    def write_html(self, path: str | os.PathLike[str]) -> None:
        """Write a self-contained page with a timeline for each of the first 50 findings of each kind.

        Args:
            path: The file to create or replace.

        Raises:
            OSError: The file cannot be written.
        """
        Path(path).write_text(timeline.document("kvnode history", self._html()), encoding="utf-8")

    def __bool__(self) -> bool:
        return self.verdict == "passed"

    def __repr__(self) -> str:
        return f"<HistoryReport: {self.verdict}, with {self._anomalies()}>"

    def __str__(self) -> str:
        lines = list(self._summary())
        sections = {
            "Violations": self.violations,
            "Stale reads": self.stale_reads,
            "Lost updates": self.lost_updates,
            "Unknown": self.unknown,
            "Unchecked": self.unchecked,
        }
        for title, texts in sections.items():
            shown = texts if texts is self.unchecked else texts[:PRINTED_MAX]  # there are only a few reasons
            if shown:
                lines += ["", f"{title}:", *map(_bullet, shown)]
            if len(shown) < len(texts):
                lines.append(f"- and {len(texts) - len(shown):,} more")
        return "\n".join(lines)

    def _anomalies(self) -> str:
        return f"{counted(len(self.stale_reads), 'stale read')} and {counted(len(self.lost_updates), 'lost update')}"

    def _summary(self) -> tuple[str, str, str]:
        keys = [calls for key, calls in self._results.calls.items() if key not in self._results.unknown]
        outcomes = [call.operation.is_ok for calls in keys for call in calls if call.method]
        errors = f"; {outcomes.count(False):,} failed or had no answer" if not all(outcomes) else ""
        return (
            f"{self.verdict.capitalize()}: {_HEADLINES[self.verdict]}.",
            f"Checked {counted(len(outcomes), 'call')} on {counted(len(keys), 'key')}{errors}.",
            f"The chosen levels let through {self._anomalies()}.",
        )

    def _html(self) -> Iterator[str]:
        results, (headline, *summary) = self._results, self._summary()
        style = {"passed": "holds", "violated": "violated"}.get(self.verdict, "unknown")
        yield f'<p class="{style}">{escape(headline)}</p><p>{escape(" ".join(summary))}</p>'
        for title, texts in (("Unknown", self.unknown), ("Unchecked", self.unchecked)):
            if texts:
                yield f"<h2>{title}</h2><ul>{''.join(f'<li>{escape(text)}' for text in texts)}</ul>"
        groups = results.violations, results.stale_reads, results.lost_updates
        for findings in groups:
            for number, finding in enumerate(findings[:DRAWN_MAX], 1):
                yield f"<h2>{finding.checker} {number} of {len(findings):,}: key {escape(finding.key)}</h2>"
                yield f"<p>{escape(finding.message)}</p>"
                others = (call.operation for call in results.calls[finding.key] if call.method)
                faults = self._wording.faults_during(finding.evidence)[-NAMED_MAX:]
                yield timeline.figures(finding, others, faults, self._wording.zero_ns)
        if any(groups):
            yield timeline.LEGEND
        yield "<h2>Promises</h2>"
        # The rules share one search, so none of them is known to hold on a key that ran out of budget.
        yield timeline.verdicts(replace(each, unknown=list(results.unknown)) for each in results.checkers if each.keys)


def _sentence(finding: Finding) -> str:
    return sanitize(f"Key {finding.key}: {finding.message}")


def _bullet(text: str) -> str:
    return fill(text, 100, initial_indent="- ", subsequent_indent="  ", break_on_hyphens=False)
