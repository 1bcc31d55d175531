"""The result of a sweep: its findings, its table of sites by faults, and its JSON."""

from __future__ import annotations

import linecache
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, NamedTuple, get_args

from kvnode.faults.injections import Kind
from kvnode.faults.sites import shown
from kvnode.testing.injection.aimed.trace import Aim, SweepSite
from kvnode.tools.admin.output import counted
from kvnode.tools.chaos.sweep.runner import Findings
from kvnode.tools.chaos.sweep.streams import LINE_CHARS_MAX
from kvnode.tools.chaos.sweep.trials import ORDER, Trial
from kvnode.tools.chaos.sweep.verdict import Result
from kvnode.util.sanitize import sanitize_line

LEGEND: Final = '"Stopped" is fine: the program gave up or was killed, and a second run on the same data passed.'
PASSED: Final = (
    "This verdict rests on the program's exit code. It means something only if the program checks its own data, and"
    " exits with an error if the data is wrong."
)
_SCRIPTS: Final = (".py", ".js", ".mjs", ".cjs", ".ts", ".sh", ".rb", ".go", ".php", ".pl", ".java", ".jar")
_WORST_FIRST: Final = ("failed", "unclear", "not tested", "stopped", "passed")
_CONDITIONS: Final[dict[Kind, str]] = {
    "lost reply": "the reply to {call} is lost",
    "lost request": "the request of {call} is lost",
    "refusal": "{call} is refused",
    "stale read": "{call} returns the key's previous state",
    "slow write": "{call} is slow",
    "crash": "the process crashes before {call}",
    "lost lock": "the lock is lost before {call}",
}


def condition(aim: Aim) -> str:
    """Describe a fault, as in "the reply to `incr` at shop.py:26 is lost"."""
    return _CONDITIONS[aim.kind].format(call=f"the second {aim.site}" if aim.is_second else aim.site)


def source_of(site: SweepSite) -> str:
    """Return the program's line, as in "shop.py:26: cache.add(key, 1)". A site of the gateway has none."""
    file, _, number = site.line.rpartition(":")
    text = linecache.getline(file, int(number)).strip() if number.isdecimal() else ""
    return text and f"{shown(site.line)}: {sanitize_line(text[:LINE_CHARS_MAX])}"


def program_name(command: Sequence[str]) -> str:
    """Return the script or module that a command runs, or else its first word."""
    if len(command) > 2 and command[1] == "-m":
        return shown(command[2])
    scripts = (word for word in command[:3] if word.endswith(_SCRIPTS) and " " not in word)
    return shown(Path(next(scripts, command[0])).name)


class Section(NamedTuple):
    """A finding, as the terminal and the page show it."""

    headline: str
    reason: str = ""
    output: Sequence[str] = ()
    command: str = ""
    result: Result = "unclear"
    source: str = ""
    """The line that made the call. It may name another method than the headline, such as a framework's."""


@dataclass
class Report:
    """What a sweep has found."""

    program: str
    command_for: Callable[[str], str]
    """Returns the command that repeats the trial with an id."""
    trials: Sequence[Trial] = ()
    first_findings: Findings = field(default_factory=Findings)
    obstacle: Section | None = None
    """Why the sweep could not do its work."""
    runs: int = 0
    is_interrupted: bool = False

    def failures(self) -> list[Section]:
        """Return the trials that the program has failed."""
        return self._sections("failed", "`{program}` fails if {condition}.")

    def doubts(self) -> list[Section]:
        """Return what has kept the sweep from a verdict."""
        unclear = self._sections("unclear", "It is unclear whether `{program}` fails if {condition}.")
        return [*filter(None, [self.obstacle]), *unclear]

    def _sections(self, result: Result, headline: str) -> list[Section]:
        return [
            Section(
                headline.format(program=self.program, condition=condition(each.aim)),
                each.verdict.reason,
                each.output,
                self.command_for(each.id),
                result,
                source_of(each.aim.site),
            )
            for each in self.trials
            if each.verdict.result == result
        ]

    def violations(self) -> list[Section]:
        """Return the runs in which kvnode has broken a promise."""
        return [
            Section(
                f"The calls violate a guarantee of kvnode {when}.",
                found.violations[0],
                command=command,
                result="failed",
            )
            for when, found, command in self._findings()
            if found.violations
        ]

    def anomalies(self) -> list[Section]:
        """Return the first run with a stale read, a lost update or an unfenced write that was not injected."""
        return [
            Section(f"The history has anomalies {when}.", " ".join(found.anomalies), command=command)
            for when, found, command in self._findings()
            if found.anomalies
        ][:1]

    def _findings(self) -> Iterator[tuple[str, Findings, str]]:
        yield "without any fault", self.first_findings, ""
        for each in self.trials:
            yield f"if {condition(each.aim)}", each.findings, self.command_for(each.id)

    def summary(self) -> str:
        """Count the results, as in "9 faults at 2 sites: 7 passed, 2 not tested"."""
        counts = Counter(each.verdict.result for each in self.trials)
        parts = (f"{counts[each]:,} {each}" for each in get_args(Result) if counts[each] or each == "not tested")
        return f"{counted(len(self.trials), 'fault')} at {counted(len(self._by_site()), 'site')}: {', '.join(parts)}."

    def notes(self) -> list[str]:
        """Return the lines below the table."""
        reasons = Counter(each.verdict.reason for each in self.trials if each.verdict.result == "not tested")
        notes = [f"Not tested ({count:,}): {reason}" for reason, count in reasons.items()]
        return [LEGEND, *notes] if any(each.verdict.result == "stopped" for each in self.trials) else notes

    def _by_site(self) -> dict[SweepSite, list[Trial]]:
        sites = defaultdict(list)
        for each in self.trials:
            sites[each.aim.site].append(each)
        return sites

    def table(self, *, with_skipped: bool = True) -> tuple[list[str], list[list[str]]]:
        """Return the headings and rows. A site's first and second call share a cell, which has the worse result."""
        kinds = [kind for kind in ORDER if any(each.aim.kind == kind for each in self.trials)]
        rows = []
        for site, trials in self._by_site().items():
            if not with_skipped and all(each.is_skipped for each in trials):
                continue
            cells = ([each.verdict.result for each in trials if each.aim.kind == kind] for kind in kinds)
            rows.append([str(site), *(min(results, key=_WORST_FIRST.index, default="-") for results in cells)])
        return ["site", *kinds], rows

    def as_json(self) -> dict[str, Any]:
        """Return the fields of `--json` that docs/development/formats.md describes."""
        counts = Counter(each.verdict.result for each in self.trials)
        sites = [
            {
                "line": shown(site.line),
                "call": site.method,
                "called_from": shown(site.called_from) or None,
                "test": site.test or None,
                "faults": list(map(self._trial_as_json, trials)),
            }
            for site, trials in self._by_site().items()
        ]
        return {
            "runs": self.runs,
            "results": {result: counts[result] for result in get_args(Result)},
            "sites": sites,
            "output": list(self.obstacle.output) if self.obstacle else [],
            "violations": [f"{each.headline} {each.reason}" for each in self.violations()],
            "anomalies": [f"{each.headline} {each.reason}" for each in self.anomalies()],
        }

    def _trial_as_json(self, trial: Trial) -> dict[str, Any]:
        return {
            "fault": trial.aim.kind,
            "at_call": 2 if trial.aim.is_second else 1,
            "result": trial.verdict.result,
            "reason": trial.verdict.reason or None,
            "output": trial.output if trial.verdict.result in ("failed", "unclear") else [],
            "command": self.command_for(trial.id),
            "duration_s": round(trial.took_s, 3),
        }
