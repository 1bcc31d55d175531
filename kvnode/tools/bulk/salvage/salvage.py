"""Write a backup from the data directories of stopped nodes (`kvnode salvage`, R91).

The directories are merged in key order, so memory holds only the writes queued for hinted handoff and the transactions
that were in progress. If there are such transactions, a second pass looks for their outcomes.
"""

from __future__ import annotations

import heapq
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import asdict, dataclass, field, replace
from datetime import UTC, datetime
from itertools import groupby
from operator import itemgetter
from pathlib import Path
from typing import IO, Any

from kvclient import ConfigError
from kvclient.internal import item_from_body
from kvclient.wire.crdt import TYPES
from kvclient.wire.lock_keys import is_queue_key
from kvclient.wire.values import body_tag
from kvnode.core.model.record import Entry, KeyState
from kvnode.server import stopped
from kvnode.server.coordinator.hints.store import PREFIX, parse_hint
from kvnode.server.process.fd_limits import raise_limit
from kvnode.server.storage.database import Damage
from kvnode.server.storage.errors import StorageError
from kvnode.server.storage.offline import OfflineRows
from kvnode.tools.admin import output
from kvnode.tools.bulk.backup import archive
from kvnode.tools.bulk.backup.archive import Summary, Tally, Writer
from kvnode.tools.bulk.backup.former_backup import FormerBackup
from kvnode.tools.bulk.backup.replica_merge import Doubt, Survivors, Transactions, split_key
from kvnode.tools.bulk.salvage import salvage_sources
from kvnode.tools.bulk.salvage.coverage import Coverage, Members

TRANSACTIONS_SHOWN_MAX = 20
KEYS_SHOWN_MAX = 5
_DESCRIPTORS = 65_536
"""The limit on open files that `kvnode salvage` requests.

If a database has lost its RocksDB manifest, all its table files are opened at once.
"""
_TYPE_NAMES = {tag: name for name, tag in TYPES.items()}


@dataclass(slots=True)
class Salvaged:
    """The result of a salvage."""

    summary: Summary
    unconfirmed: int
    """Number of keys whose value or deletion is not known to be committed."""
    doubts: list[Doubt]
    damage: dict[Path, Damage]
    expired: int
    """Number of keys that were left out because they had expired by this machine's clock."""
    outdated: list[Path]
    """The data directories that are older than the others, and so may bring back keys that were deleted."""
    coverage: Coverage

    @property
    def has_loss(self) -> bool:
        """Whether an acknowledged default write or delete, or part of a committed transaction, may be missing."""
        return not self.coverage.is_complete or bool(self.outdated) or any(doubt.is_committed for doubt in self.doubts)

    def stats(self) -> dict[str, Any]:
        """Return the result as a dictionary for `--json` output."""
        transactions = [
            {
                "id": _transaction_id(doubt),
                "committed": doubt.is_committed,
                "keys": [dict(zip(("store", "key"), split_key(key), strict=True)) for key in doubt.keys],
            }
            for doubt in self.doubts
        ]
        return {
            **self.summary.stats(),
            "not_known_committed": self.unconfirmed,
            "incomplete_transactions": transactions,
            "damaged_rows": sum(damage.rows for damage in self.damage.values()),
            "damage": {str(path): asdict(damage) for path, damage in self.damage.items()},
            "expired": self.expired,
            "outdated_directories": list(map(str, self.outdated)),
            "missing_nodes": self.coverage.missing_nodes,
            "lost_partitions": self.coverage.lost,
            "has_loss": self.has_loss,
        }

    def findings(self) -> list[str]:
        """Return the report's lines on what may be wrong or missing, such as damaged rows or partial transactions."""
        lines = [
            *self.coverage.findings(),
            f"{output.counted(self.unconfirmed, 'key')} not known to be committed",
            f"{output.counted(sum(damage.rows for damage in self.damage.values()), 'damaged row')} skipped",
        ]
        for path, damage in self.damage.items():
            if damage:
                regions = f", and an unknown number in {output.counted(damage.regions, 'damaged block')} or file"
                lines.append(f"  {path}: {output.counted(damage.rows, 'row')}{regions if damage.regions else ''}")
                lines += [f"    damaged or missing: {', '.join(damage.files)}"] if damage.files else []
        if self.expired:
            clock = f"this machine's clock read {self.summary.since:%F %T} UTC"
            lines.append(f"{output.counted(self.expired, 'expired key')} left out; {clock}")
        lines += [f"{path} is older than another directory, and may bring back deleted keys" for path in self.outdated]
        lines.append(f"{output.counted(len(self.doubts), 'transaction')} may be incomplete")
        lines += map(_describe, self.doubts[:TRANSACTIONS_SHOWN_MAX])
        if len(self.doubts) > TRANSACTIONS_SHOWN_MAX:
            lines.append("  --json lists them all")
        return lines


def _transaction_id(doubt: Doubt) -> str:
    return f"{doubt.name[0].hex()}/{doubt.name[1]}"


def _describe(doubt: Doubt) -> str:
    keys = ", ".join("{1!r:.80} in store {0!r}".format(*split_key(key)) for key in doubt.keys[:KEYS_SHOWN_MAX])
    more = f" and {len(doubt.keys) - KEYS_SHOWN_MAX:,} more" if len(doubt.keys) > KEYS_SHOWN_MAX else ""
    what = "committed, but may be missing from" if doubt.is_committed else "has an unknown outcome; not applied to"
    return f"  {_transaction_id(doubt)} {what} {keys}{more}"


def salvage(directories: Sequence[Path], path: Path) -> Salvaged:
    """Write a backup of the stopped nodes' `directories` to `path`. Raises ConfigError."""
    unique = list({directory.resolve(): directory for directory in directories}.values())
    raise_limit(_DESCRIPTORS)
    with ExitStack() as stack:
        try:
            salvage_sources.check_paths(unique, path)
            salvage_sources.check_settings(unique)
            with output.step("opening the directories"):
                nodes = {directory: stack.enter_context(stopped.read_stopped(directory)) for directory in unique}
            salvage_sources.check_node_ids(nodes)
            outdated = salvage_sources.outdated(nodes)
            tagged = salvage_sources.tagged_stores(unique)
            members = Members(nodes)
        except StorageError as error:
            raise ConfigError(str(error)) from error
        except OSError as error:
            raise ConfigError(f"cannot read the data directories: {error}") from error
        with archive.writing(path, "salvage") as file:
            former = FormerBackup(path)
            salvaged = _merge(nodes, members, outdated, tagged, file)
            former.keep_unless_superseded(file, salvaged.summary)
            return salvaged


def _merge(
    nodes: dict[Path, OfflineRows], members: Members, outdated: list[Path], tagged: list[str], file: IO[bytes]
) -> Salvaged:
    backup = _Backup(Writer(file))
    transactions = Transactions()
    hinted: defaultdict[bytes, list[Entry]] = defaultdict(list)
    with output.step("reading", "hints") as step:
        for rows in nodes.values():
            for name, row in step.counting(rows.scan_meta(PREFIX)):
                _, key, entry = parse_hint(name, row)
                if entry:
                    hinted[key].append(entry)
    locked = []
    with output.progress("salvage", None) as advance:
        for count, (key, survivors) in enumerate(_keys(list(nodes.values()), hinted), 1):
            transactions.discover(key, survivors)
            if survivors.intent is None:
                backup.add(key, survivors.body(), survivors.is_confirmed)
            else:
                locked.append((key, survivors, survivors.intent))
            advance(count, "keys")
    damage = {directory: replace(rows.damage) for directory, rows in nodes.items()}  # a second pass counts it again
    if transactions:
        with output.step("examining transactions") as step:
            for key, survivors in step.counting(_keys(list(nodes.values()), hinted)):
                transactions.examine(key, survivors)
    for key, survivors, intent in locked:
        backup.add(key, *transactions.resolve(survivors, intent))
    cluster = next(filter(None, map(stopped.cluster_name, nodes)), "")
    summary = backup.end(tagged, cluster)
    coverage = members.coverage([directory for directory, found in damage.items() if found])
    doubts = list(transactions.doubts())
    return Salvaged(summary, backup.unconfirmed, doubts, damage, backup.expired, outdated, coverage)


def _keys(nodes: list[OfflineRows], hinted: dict[bytes, list[Entry]]) -> Iterator[tuple[bytes, Survivors]]:
    """Yield `(row key, surviving copies)` for each key that belongs in a backup, in key order."""
    hints: list[tuple[bytes, KeyState | None]] = [(key, None) for key in sorted(hinted)]
    for key, copies in groupby(heapq.merge(hints, *(rows.scan() for rows in nodes), key=itemgetter(0)), itemgetter(0)):
        store, name = split_key(key)
        if store and not is_queue_key(name):
            yield key, Survivors([state for _, state in copies if state is not None], hinted.get(key, ()))


@dataclass(slots=True)
class _Backup:
    """The backup that a salvage is writing, with its running counts of keys."""

    writer: Writer
    since: datetime = field(default_factory=lambda: datetime.now(UTC))
    stores: dict[str, Tally] = field(default_factory=dict)
    unconfirmed: int = 0
    expired: int = 0

    def add(self, row_key: bytes, body: bytes, is_confirmed: bool) -> None:
        store, key = split_key(row_key)
        self.unconfirmed += not is_confirmed
        item = item_from_body(key, body)
        # List a store that has only released locks too, so that the restore raises its fencing tokens (R90).
        tally = self.stores.setdefault(store, Tally("value"))
        if item is not None and item.expires_at is not None and item.expires_at <= self.since:
            self.expired += 1
        elif item is not None:
            tally.type = _TYPE_NAMES.get(body_tag(body), tally.type)
            self.writer.add([item], tally.add(store, [item]))

    def end(self, tagged: list[str], cluster: str) -> Summary:
        stores = dict(sorted(self.stores.items()))
        settings = {store: {"hash_tags": True} for store in tagged if store in stores}
        return self.writer.end(self.since, datetime.now(UTC), stores, salvaged=True, settings=settings, cluster=cluster)
