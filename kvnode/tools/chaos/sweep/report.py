"""The result of a sweep: its findings, its table of sites by faults, and its JSON."""

from __future__ import annotations

import linecache
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, NamedTuple, get_args

from kvclient.internal import CALLS, Shape
from kvnode.faults.injections import Kind
from kvnode.faults.sites import shown
from kvnode.testing.injection.aimed.trace import ANONYMOUS, Aim, Call, SweepSite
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
    "expiry": "the key expires just before {call}",
}
_NEEDS: Final[dict[Kind, str]] = {
    "lost reply": "a write",
    "refusal": "a call that can fail",
    "stale read": "an eventual read of a key that another client has written",
    "slow write": "a write, and a second thread, task or process that makes calls",
    "crash": "a write by a Python process that is no test runner",
    "lost lock": "a write under a lock",
    "lost request": "a write",
    "expiry": "a call on a key that has a TTL",
}
"""What a program must do to get each fault."""
_MAY_BE_DELAY: Final = "The program failed, but the delay alone may be the cause. That run is shown above."


def condition(aim: Aim) -> str:
    """Describe a fault, as in "the reply to `incr` at shop.py:26 is lost"."""
    return _CONDITIONS[aim.kind].format(call=f"the second {aim.site}" if aim.is_second else aim.site)


def _source_of(trial: Trial) -> list[str]:
    """Return the program's line, as in "shop.py:26: cache.add(key, 1)". A site of the gateway has none.

    If a library has made the call, its line and the key follow, because the program's own line shows neither.
    """
    site = trial.aim.site
    lines = [_quoted(site.line, shown(site.line))]
    if site.library_line:
        key = _key_of(trial)
        lines += [_quoted(site.library_line, site.shown_library_line), key and f"key: {key!r:.{LINE_CHARS_MAX}}"]
    return list(filter(None, lines))


def _quoted(line: str, label: str) -> str:
    file, _, number = line.rpartition(":")
    text = linecache.getline(file, int(number)).strip() if number.isdecimal() else ""
    return text and f"{label}: {sanitize_line(text[:LINE_CHARS_MAX])}"


def _key_of(trial: Trial) -> str:
    """Return the key of the call that got the fault, or nothing if that call has several keys."""
    return "" if trial.hit is None else trial.hit.name.partition("\0")[2]


def _lost_reply(trial: Trial) -> Call | None:
    """Return the call whose lost reply the program has not coped with, if any."""
    return trial.hit if trial.aim.kind == "lost reply" and trial.verdict.result in ("failed", "unclear") else None


def _reason_of(trial: Trial) -> str:
    """Return the verdict's reason. For a lost reply, first say what that fault did."""
    if (call := _lost_reply(trial)) is None:
        return trial.verdict.reason
    write = "The write"
    if call.process != ANONYMOUS and CALLS[call.site.method].shape is Shape.BATCH:
        write = "The write of one key"
        error = "its result was `OutcomeUnknown`"  # with `raise_errors=False`, the call returns that error
    elif call.process != ANONYMOUS:
        error = "the call raised `OutcomeUnknown`"
    elif call.site.line.startswith("kvnode"):
        error = "the command exited with code 5"
    else:
        error = f"the gateway answered {'DEADLINE_EXCEEDED' if call.site.line.startswith('gRPC') else 504}"
    return f"{write} was applied, but {error}. {trial.verdict.reason}"


def _remedy_of(trial: Trial) -> str:
    """Return the usual remedy for a lost reply, or nothing for another result."""
    if (call := _lost_reply(trial)) is None:
        return ""
    if call.process == ANONYMOUS:
        remedy = "read the key before you repeat the write or undo it, through the same gateway"
        if call.site.line.startswith("kvnode"):  # the next command is another client, which cannot settle the write
            remedy = "read the key, and repeat or undo the write only with that read's `--etag`"
    elif call.site.library_line:
        remedy = "assume that the library's call may have taken effect, and check that before you repeat it or undo it"
    elif call.site.method == "atomically":
        remedy = "let the transaction also write a key such as paid/17, and do nothing if it finds that key"
    elif call.site.method == "pop":
        remedy = "use `error.item` if `delete(key, etag=error.item.etag, operation_id=error.operation_id)` succeeds"
    elif CALLS[call.site.method].takes_operation_id:
        remedy = (
            "give the call and its retries one `operation_id` from `kv.new_operation_id()`, or read the key with the"
            " same client before you repeat or undo it"
        )
    else:
        remedy = "read the key with the same client before you repeat the write or undo it"
    return f"The usual remedy: {remedy}."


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
    source: Sequence[str] = ()
    """The lines that made the call. They may name another method than the headline, such as a framework's."""
    remedy: str = ""


@dataclass
class Report:
    """What a sweep has found."""

    program: str
    command_for: Callable[[str], str]
    """Returns the command that repeats the trial with an id."""
    trials: Sequence[Trial] = ()
    calls: Sequence[Call] = ()
    """The calls of the run without faults."""
    kinds: Collection[str] = ()
    """The faults that the sweep was to try."""
    first_findings: Findings = field(default_factory=Findings)
    obstacle: Section | None = None
    """Why the sweep could not do its work."""
    runs: int = 0
    is_interrupted: bool = False

    def failures(self) -> list[Section]:
        """Return the trials that the program has failed."""
        failed = (each for each in self.trials if each.verdict.result == "failed")
        return [self._section(each, f"`{self.program}` fails if {condition(each.aim)}.") for each in failed]

    def doubts(self) -> list[Section]:
        """Return what has kept the sweep from a verdict."""
        unclear = [
            self._section(each, f"It is unclear whether `{self.program}` fails if {condition(each.aim)}.")
            for each in self.trials
            if each.verdict.result == "unclear"
        ]
        return [*filter(None, [self.obstacle]), *unclear]

    def possible_races(self) -> list[Section]:
        """Return the failures that do not count, because the delay of a held write may have caused them."""
        cause = "The cause may be a race, or only the delay."
        return [
            self._section(each, f"Not counted: `{self.program}` fails if {condition(each.aim)}. {cause}")
            for each in self.trials
            if each.verdict.may_be_delay
        ]

    def _section(self, trial: Trial, headline: str) -> Section:
        return Section(
            headline,
            _reason_of(trial),
            trial.output,
            self.command_for(trial.id),
            trial.verdict.result,
            _source_of(trial),
            _remedy_of(trial),
        )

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
        untested = (each.verdict for each in self.trials if each.verdict.result == "not tested")
        reasons = Counter(_MAY_BE_DELAY if each.may_be_delay else each.reason for each in untested)
        notes = [f"Not tested ({count:,}): {reason}" for reason, count in reasons.items()]
        notes += [f"Not tried: {kind}, which needs {_NEEDS[kind]}." for kind in self.kinds_not_tried()]
        if self.calls:
            total = counted(len(self.calls), "call")
            notes.append(f"The program's first run made {total}, of which {self.calls_without_fault():,} got no fault.")
        return [LEGEND, *notes] if any(each.verdict.result == "stopped" for each in self.trials) else notes

    def kinds_not_tried(self) -> list[Kind]:
        """Return the chosen faults that none of the program's calls can have."""
        possible = {each.aim.kind for each in self.trials}
        return [kind for kind in ORDER if kind in self.kinds and kind not in possible]

    def calls_without_fault(self) -> int:
        """Count the calls of the first run that got no fault in any run. A call is known by its number at its site."""
        counts = Counter(call.site for call in self.calls)
        hits = {(each.aim.site, each.call_number) for each in self.trials if each.hit}
        return len(self.calls) - sum(number < counts[site] for site, number in hits)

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
                "library_line": site.shown_library_line or None,
                "variant": site.variant or None,
                "faults": list(map(self._trial_as_json, trials)),
            }
            for site, trials in self._by_site().items()
        ]
        return {
            "runs": self.runs,
            "results": {result: counts[result] for result in get_args(Result)},
            "sites": sites,
            "calls": len(self.calls),
            "calls_without_fault": self.calls_without_fault(),
            "faults_not_tried": self.kinds_not_tried(),
            "output": list(self.obstacle.output) if self.obstacle else [],
            "violations": [f"{each.headline} {each.reason}" for each in self.violations()],
            "anomalies": [f"{each.headline} {each.reason}" for each in self.anomalies()],
        }

    def _trial_as_json(self, trial: Trial) -> dict[str, Any]:
        is_shown = trial.verdict.result in ("failed", "unclear") or trial.verdict.may_be_delay
        return {
            "fault": trial.aim.kind,
            "at_call": 2 if trial.aim.is_second else 1,
            "result": trial.verdict.result,
            "key": _key_of(trial) or None,
            "reason": _reason_of(trial) or None,
            "remedy": _remedy_of(trial) or None,
            "output": trial.output if is_shown else [],
            "command": self.command_for(trial.id),
            "duration_s": round(trial.took_s, 3),
        }
