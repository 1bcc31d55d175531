"""What `kvnode chaos` needs from a `History` and its report beyond their public API. It is not promised to users.

These are functions, because a method of those two classes would be a public name.
"""

from __future__ import annotations

from collections.abc import Sequence

from kvnode.testing.history.history import History
from kvnode.testing.history.recording.journal import Journal
from kvnode.testing.history.recording.merge import Recording
from kvnode.testing.history.recording.records import Entry
from kvnode.testing.history.report import HistoryReport


def choose_cluster(history: History, addresses: Sequence[str]) -> Journal:
    """Record only the cluster at `addresses`, whichever client connects first. Return the history's journal."""
    journal = history._log.share()
    journal.claim(addresses)
    return journal


def set_zero(history: History, at_ns: int) -> None:
    """Let the report count its times from `at_ns`."""
    history._log.zero_ns = at_ns


def begin_final_reads(history: History) -> list[str]:
    """Count this process's further calls as final reads, and return the `Entry.name` of each key of the program."""
    names = dict.fromkeys(record.name for _, record in history._log.share().records() if isinstance(record, Entry))
    history._log.is_in_final_reads = True
    return list(names)


def recording_of(report: HistoryReport) -> Recording:
    """Return the calls, locks and injected faults that a report is about."""
    return report._results.recording


def has_anomalies(report: HistoryReport) -> bool:
    """Return whether a report has a stale read, an unfenced write, or a lost update that is more than possible."""
    return report._has_anomalies
