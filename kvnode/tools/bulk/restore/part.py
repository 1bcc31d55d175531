"""The keys that `kvnode restore --store` selects from a backup, and the report of restoring or previewing them.

`restore_part` and `preview` do the work.
"""

from __future__ import annotations

from collections import Counter
from typing import Any, NamedTuple

from xxhash import xxh3_64_hexdigest

from kvclient import InvalidRequest
from kvclient.internal import store_prefix
from kvnode.tools.admin import output
from kvnode.tools.bulk import exporter
from kvnode.tools.bulk.backup.archive import Summary
from kvnode.tools.bulk.importing.report import Report
from kvnode.tools.bulk.jsonl import Line
from kvnode.tools.bulk.restore.sorted_part import glob_of, is_selected

CHANGED = 3
"""The exit code if a selected key was written after the preview. It is that of an ETag mismatch."""


class Part(NamedTuple):
    """The part of a backup to restore (some keys of a store), with the options to overwrite and to rename it."""

    store: str
    prefix: str = ""
    overwrite: bool = False
    into: str | None = None
    match: str | None = None
    """A pattern that the keys must fit, as in a scan."""

    @property
    def destination(self) -> str:
        """The name of the store in the cluster."""
        return self.store if self.into is None else self.into

    @property
    def tag(self) -> str:
        """The part of the checkpoint's file name that differs between the parts of one backup."""
        return f".{xxh3_64_hexdigest(self.as_json().encode())[:8]}"

    def as_json(self) -> str:
        """Return the text by which a checkpoint recognizes a restore of this part."""
        # Earlier releases wrote three or four fields, and their checkpoints must still match.
        fields: list[object] = [self.store, self.prefix, self.overwrite]
        if self.match is not None:
            fields += [self.into, self.match]
        elif self.into is not None:
            fields.append(self.into)
        return output.as_json(fields)

    @property
    def start(self) -> str:
        """The longest known prefix of all keys of the part."""
        return (self.match is not None and glob_of(self.match).narrowed(self.prefix)) or self.prefix

    def selects(self, key: str) -> bool:
        """Return whether the prefix and the pattern select `key`."""
        return is_selected(key, self.prefix, self.match)

    def includes(self, line: Line | None) -> bool:
        """Return whether a parsed line of the backup belongs to this part."""
        return line is not None and line.store == self.store and self.selects(line.key)


class PartReport(NamedTuple):
    """The result of restoring part of a backup. After a dry run, it is the result that a real run would have."""

    part: Part
    counts: Counter[str]
    """Number of keys that were "created", "kept" or "replaced", or skipped as "expired" or as "locks".

    A preview also counts the compared keys as "equal", as "different", or, if its window hides a difference, as
    "outside" or "undated" (missing). A restore of selected keys counts those that it leaves as "equal" or "changed",
    and those that it has "deleted". The live keys that the backup lacks are "newer", once they are counted.
    """
    run: Report
    is_dry_run: bool = False
    is_selection: bool = False
    has_all_newer: bool = True
    """False if the count of "newer" keys may be too low."""

    @property
    def exit_code(self) -> int:
        """The command's exit code."""
        return self.run.exit_code or (CHANGED if self.counts["changed"] else 0)

    def stats(self) -> dict[str, Any]:
        """Return the result as a dictionary for `--json` output."""
        run = self.run.stats()
        part = self.part
        names = ["created", "kept", "replaced", "expired", "locks"]
        names += ["equal", "different", "outside", "undated"] if self.is_dry_run else []
        names += ["equal", "changed", "deleted"] if self.is_selection else []
        shared = ("before", "bad", "refused", "unknown", "seconds", "complete", "problems")
        asked = {"store": part.store, "into": part.destination, "prefix": part.prefix, "dry_run": self.is_dry_run}
        asked["match"] = part.match
        is_minimum = not (self.has_all_newer and self.run.is_complete)
        newer = {} if self.is_selection else {"newer": self.counts["newer"], "newer_is_minimum": is_minimum}
        return {**asked, **{name: self.counts[name] for name in names}, **newer, **{name: run[name] for name in shared}}

    def describe(self, *, predicts: bool = True) -> str:
        """Return the result as one human-readable line. Unless it `predicts`, a dry run gives only its comparison."""
        counts = self.counts
        run = self.run
        part = self.part
        text = f"store {part.destination!r}" + (f", prefix {part.prefix!r}" if part.prefix else "")
        text += "" if part.match is None else f", pattern {part.match!r}"
        details = []
        if predicts:
            created = f"{output.counted(counts['created'], 'key')} {'would be ' if self.is_dry_run else ''}created"
            kept = "" if self.is_selection else f" {counts['kept']:,} kept,"
            details.append(f"{created},{kept} {counts['replaced']:,} replaced")
        if self.is_dry_run:
            details.append(f"{output.counted(counts['different'], 'difference')} listed")
        others = (
            (counts["deleted"], "key", "deleted"),
            (counts["equal"], "key", "already equal"),
            (counts["outside"], "difference", "outside the window"),
            (counts["undated"], "missing key", "not listed, because a delete has no time"),
            (counts["changed"], "key", "changed since the preview and not restored"),
            (counts["expired"], "expired key", "skipped"),
            (counts["locks"], "lock", "skipped"),
            (run.before, "key", "done by an earlier run"),
            (run.bad + run.refused + run.unknown, "key", "failed"),
        )
        details += [f"{output.counted(count, noun)} {what}" for count, noun, what in others if count]
        if counts["newer"]:
            newer = f"{output.counted(counts['newer'], 'live key')} that the backup lacks"
            details.append(newer if self.has_all_newer else f"at least {newer}")
        elif not self.has_all_newer:
            details.append("the live keys that the backup lacks could not be counted")
        text += f": {'; '.join(details)}"
        if self.is_dry_run:
            text += "; dry run: nothing was written"
        return text if run.is_complete else f"{text}; incomplete: {run.advice}"


def check_part(summary: Summary, part: Part) -> None:
    """Raise InvalidRequest if the prefix, pattern or new name is invalid, or if the backup lacks the store."""
    try:
        part.prefix.encode()
    except UnicodeEncodeError as error:
        raise InvalidRequest(f"the prefix is not valid Unicode: {part.prefix!r:.80}; keys are UTF-8") from error
    if part.match is not None:
        glob_of(part.match)
    if part.store not in summary.stores:
        stores = exporter.format_store_counts({name: tally.user_keys for name, tally in summary.stores.items()})
        raise InvalidRequest(f"the backup has no store {part.store!r}; its stores and key counts are {stores}")
    store_prefix(part.destination)
