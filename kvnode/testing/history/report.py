"""`kvnode.HistoryReport`: the verdict on a history, as attributes, as text and as a page."""

from __future__ import annotations

import os
import re
import stat
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from textwrap import fill
from typing import Any, Final, Literal

from kvnode.faults.injections import Untested
from kvnode.testing.checker import timeline
from kvnode.testing.checker.timeline import escape
from kvnode.testing.history.checking import costs
from kvnode.testing.history.checking.check import Results
from kvnode.testing.history.checking.findings import Finding, grouped
from kvnode.testing.history.checking.wording import counted, repeats
from kvnode.testing.history.recording.records import REASON_NAMES
from kvnode.testing.history.reporting import injection_report, page
from kvnode.util.sanitize import sanitize

PRINTED_MAX: Final = 10
"""The number of groups of findings of each kind in the text."""
FAULTS_PRINTED_MAX: Final = 30
_HEADLINES: Final = {
    "passed": "kvnode kept the promise of each call's level",
    "violated": "kvnode broke a promise, unless a client that is not recorded has changed these keys",
    "unknown": "no violation was found, but the check ran out of budget",
    "incomplete": "no violation was found, but not everything could be checked",
}


class HistoryReport:
    """The result of `History.check`. Print it, or call `assert_passed`. It is true only if the verdict is "passed".

    Its lists hold one description for each finding. Their wording may change between releases.
    """

    def __init__(self, results: Results) -> None:
        self._results = results
        self._problem = ""
        """Why a run of `kvnode chaos` has not passed, or nothing."""
        self._untested: Untested = {}
        self.violations: list[str] = list(map(_description, results.violations))
        """The broken promises. Each is a bug in kvnode, provided that every writer of its key was recorded."""
        self.stale_reads: list[str] = list(map(_description, results.stale_reads))
        """The reads that returned an outdated value, as their level allows."""
        self.lost_updates: list[str] = list(map(_description, results.lost_updates))
        """The acknowledged writes that were lost to a call that had not seen them, as their level allows.

        A loss is only *possible* if that call is a delete, may be a reset after another client's read, or came through
        the gateway or the command line.
        """
        self.unfenced_writes: list[str] = list(map(_description, results.unfenced_writes))
        """For each holder that lost its lock, the first late write that had no condition or overwrote a successor."""
        self.unknown: list[str] = [f"Key {key}: {why}." for key, why in results.unknown.items()]
        """The keys whose check ran out of budget."""
        self.unchecked: list[str] = [sanitize(reason.text) for reason in results.unchecked]
        """The calls and keys that could not be checked, grouped by the reason."""

    @property
    def verdict(self) -> Literal["violated", "unknown", "incomplete", "passed"]:
        """The first that applies. "incomplete" means that something is `unchecked`. Anomalies do not affect it."""
        if self.violations:
            return "violated"
        if self.unknown:
            return "unknown"
        return "incomplete" if self.unchecked else "passed"

    def assert_passed(self, *, allow_anomalies: bool = True, allow_unchecked: bool | Iterable[str] = False) -> None:
        """Fail a test or a script unless the verdict is "passed".

        Args:
            allow_anomalies: False also fails if there is a stale read, a lost update or an unfenced write. A lost
                update that is only possible never fails.
            allow_unchecked: True also accepts the verdict "incomplete". Names of reasons, such as `["listings"]`,
                accept it only for those reasons. The printed report has each name in brackets.

        Raises:
            AssertionError: The history does not meet these requirements. The message contains the report.
            ValueError: `allow_unchecked` has a name that no reason has.
        """
        __tracebackhide__ = True
        if self._refused_reasons(allow_unchecked) or self.violations or self.unknown:
            raise AssertionError(str(self))
        if not allow_anomalies and self._has_anomalies:
            raise AssertionError(f"the history has {self._anomalies()}\n{self}")

    def write_html(self, path: str | os.PathLike[str]) -> None:
        """Write a self-contained page: a chart, each fault's cost, and the timelines of findings.

        Findings at the same lines share a timeline, and each kind of finding has up to 50. The page holds keys and
        values, so only its owner can read the file.

        Args:
            path: The file to create or replace.

        Raises:
            OSError: The file cannot be written.
        """
        text = self._page()
        with open(path, "w", encoding="utf-8", opener=partial(os.open, mode=0o600)) as file:
            if stat.S_ISREG(os.fstat(file.fileno()).st_mode):  # it may have existed, but a device keeps its mode
                os.fchmod(file.fileno(), 0o600)
            file.write(text)

    def __bool__(self) -> bool:
        return self.verdict == "passed"

    def __repr__(self) -> str:
        return f"<HistoryReport: {self.verdict}, with {self._anomalies()}>"

    def __str__(self) -> str:
        lines = self._summary()
        if self._results.faults:
            lines += ["", *_columns([costs.HEADINGS, *self._fault_rows()])]
        return "\n".join([*lines, *map(_wrapped, self._sections())])

    def _add_run(self, problem: str, untested: Untested) -> None:
        """Add what only `kvnode chaos` knows: why the run has not passed, and the errors that were never injected."""
        self._problem = problem
        self._untested = untested

    def _refused_reasons(self, allowed: bool | Iterable[str]) -> list[str]:
        """Return the names of this report's reasons that `allowed` does not accept. Raises ValueError."""
        if isinstance(allowed, str):
            allowed = [allowed]
        names = set(allowed) if isinstance(allowed, Iterable) else set(REASON_NAMES if allowed else ())
        if wrong := names.difference(REASON_NAMES):
            raise ValueError(f"there is no reason {wrong.pop()!r:.80}; the reasons are {', '.join(REASON_NAMES)}")
        return list(dict.fromkeys(reason.name for reason in self._results.unchecked if reason.name not in names))

    @property
    def _has_anomalies(self) -> bool:
        return bool(self.stale_reads or self._certain_losses or self.unfenced_writes)

    @property
    def _certain_losses(self) -> int:
        return sum(not finding.is_possible for finding in self._results.lost_updates)

    def _anomalies(self) -> str:
        text = f"{counted(len(self.stale_reads), 'stale read')} and {counted(self._certain_losses, 'lost update')}"
        if possible := len(self.lost_updates) - self._certain_losses:
            text += f" (and {counted(possible, 'possible one')})"
        return f"{text}, and {counted(len(self.unfenced_writes), 'unfenced write')}" if self.unfenced_writes else text

    def _summary(self) -> list[str]:
        """Return the first lines. What the program has lost comes before a verdict that only concerns kvnode."""
        keys = [calls for key, calls in self._results.calls.items() if key not in self._results.unknown]
        made = [[call.entry for call in calls if call.entry and not call.entry.is_extra] for calls in keys]
        failures = sum(costs.has_failed(entry) for each in made for entry in each)
        errors = f"; {failures:,} failed or had no answer" if failures else ""
        verdict = f"{self.verdict.capitalize()}: {_HEADLINES[self.verdict]}."
        checked = f"Checked {counted(sum(map(len, made)), 'call')} on {counted(len(keys), 'key')}{errors}."
        checked = f"{checked} {injection_report.summary(self._results.recording.injections)}".rstrip()
        anomalies = f"The chosen levels let through {self._anomalies()}."
        if self._problem:
            return [
                *re.split(r"(?<=\.) ", self._problem, maxsplit=1),
                f"In the recorded calls, {_HEADLINES[self.verdict]}.",
                checked,
                anomalies,
            ]
        if self._has_anomalies and not self.violations:
            return [anomalies, verdict, checked]
        return [verdict, checked, anomalies]

    def _fault_rows(self) -> list[Sequence[str]]:
        """Return the rows of the printed table. Of many outages, it keeps those that cost the most."""
        outages = self._results.outages
        ranked = sorted(outages, key=lambda row: (row.errors.total(), row.longest_wait_s), reverse=True)
        printed = sorted(ranked[:FAULTS_PRINTED_MAX], key=lambda row: row.began_s or 0)
        rows: list[Sequence[str]] = [row.cells() for row in (self._results.healthy, *printed)]
        if len(printed) < len(outages):
            rows.append([f"and {len(outages) - len(printed):,} more", *[""] * (len(costs.HEADINGS) - 1)])
        return [*rows, *costs.injected_rows(self._results.recording.injections)]

    def _named_reasons(self) -> list[str]:
        return [f"{text} [{each.name}]" for text, each in zip(self.unchecked, self._results.unchecked, strict=True)]

    def _findings(self) -> dict[str, Sequence[Finding]]:
        results = self._results
        return {
            "Violation": results.violations,
            "Stale read": results.stale_reads,
            "Lost update": results.lost_updates,
            "Unfenced write": results.unfenced_writes,
        }

    def _sections(self) -> Iterator[str]:
        """Yield the lines below the table, which the caller wraps."""
        sections = {f"{kind}s": list(map(_group_description, grouped(each))) for kind, each in self._findings().items()}
        sections |= {"Unknown": self.unknown, "Unchecked": self._named_reasons()}
        for title, texts in sections.items():
            shown = texts if title == "Unchecked" else texts[:PRINTED_MAX]  # there are only a few reasons
            if shown:
                yield from ("", f"{title}:", *(f"- {text}" for text in shown))
            if len(shown) < len(texts):
                yield f"- and {len(texts) - len(shown):,} more"
        yield from injection_report.section(self._results.recording.injections)
        if self._untested:
            yield from ("", injection_report.untested(self._untested))

    def _as_json(self) -> dict[str, Any]:
        results = self._results
        return {
            "verdict": self.verdict,
            "calls": sum(not entry.is_extra for entry in results.recording.entries),
            "healthy": results.healthy.as_json(),
            "faults": [row.as_json() for row in results.faults],
            "call_faults": injection_report.as_json(results.recording.injections),
            "calls_without_errors": injection_report.without_errors_as_json(self._untested),
            "violations": self.violations,
            "stale_reads": self.stale_reads,
            "lost_updates": self.lost_updates,
            "unfenced_writes": self.unfenced_writes,
            "unknown": self.unknown,
            "unchecked": [{"reason": name, "text": text} for name, text in results.unchecked],
        }

    def _page(self, *, seed: int = 0, command: str = "") -> str:
        return timeline.document("kvnode history", self._html(seed, command), page.STYLE)

    def _html(self, seed: int, command: str) -> Iterator[str]:
        results = self._results
        headline, *summary = self._summary()
        is_clean = self.verdict == "passed" and not self._has_anomalies and not self._problem
        unclean_style = "violated" if self.violations else "unknown"
        yield page.headline(headline, "holds" if is_clean else unclean_style)
        yield page.paragraph(" ".join(summary))
        if command:
            yield page.repetition(seed, command)
        yield from page.overview(results)
        yield from injection_report.html(results.recording.injections)
        if self._untested:
            yield page.paragraph(injection_report.untested(self._untested))
        for title, texts in (("Unknown", self.unknown), ("Unchecked", self._named_reasons())):
            if texts:
                yield f"<h2>{title}</h2><ul>{''.join(f'<li>{escape(text)}' for text in texts)}</ul>"
        for title, findings in self._findings().items():
            yield from page.findings(title, findings, results)
        if any(self._findings().values()):
            yield timeline.LEGEND
        yield f"<h2>Promises</h2>{page.promises(results)}"
        yield '<p class="faint">This page can hold keys, values and arguments. Check them before you share it.</p>'


def _description(finding: Finding) -> str:
    return sanitize(f"Key {finding.key}: {finding.message}")


def _group_description(group: Sequence[Finding]) -> str:
    return f"{_description(group[0])} {sanitize(repeats(group))}".rstrip()


def _wrapped(text: str) -> str:
    return fill(text, 100, subsequent_indent="  ", break_on_hyphens=False, break_long_words=False)


def _columns(rows: Sequence[Sequence[str]]) -> Iterator[str]:
    """Align the cells of a table, of which all but the first and the last are numbers."""
    first, *widths, _ = (max(map(len, column)) for column in zip(*rows, strict=True))
    for name, *numbers, last in rows:
        yield "  ".join([name.ljust(first), *map(str.rjust, numbers, widths, strict=True), last]).rstrip()
