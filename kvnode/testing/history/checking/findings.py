"""A finding, and the groups in which a report shows findings, so that a frequent bug does not hide a rare one."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from kvnode.testing.history.recording.merge import Call


class Finding(NamedTuple):
    """A violation or an anomaly, with the calls that show it."""

    key: str
    message: str
    calls: Sequence[Call]
    cause: tuple[str, ...]
    """The kind of finding and the program's lines at fault, which the findings of one bug share."""
    is_possible: bool = False
    """Whether a correct program can make the same calls. Such a finding is listed, but fails no test."""


def grouped(findings: Iterable[Finding]) -> list[list[Finding]]:
    """Return the findings of each cause. Those that are only possible come last."""
    groups: dict[object, list[Finding]] = defaultdict(list)
    for finding in findings:
        groups[finding.cause, finding.is_possible].append(finding)
    return sorted(groups.values(), key=lambda group: group[0].is_possible)
