"""`kvnode backup --from`: write one point of a continuous backup as an ordinary backup."""

from __future__ import annotations

import shutil
from collections.abc import Collection
from contextlib import ExitStack
from pathlib import Path
from typing import IO

from kvclient import InvalidRequest
from kvnode.tools.bulk import pipes
from kvnode.tools.bulk.backup import archive
from kvnode.tools.bulk.backup.archive import Summary
from kvnode.tools.bulk.backup.former_backup import FormerBackup
from kvnode.tools.bulk.continuous import choice, reader
from kvnode.tools.bulk.continuous.choice import At


def extract(source: Path, at: At | None, file: Path, stores: Collection[str] | None) -> Summary:
    """Write the point for `at` to `file`, with all stores or only `stores`. Raises InvalidRequest and ConfigError."""
    with archive.writing(file, "backup") as output, ExitStack() as stack:
        former = FormerBackup(file)
        if pipes.can_pause(output):  # the follower could erase nothing while the other end hangs
            with pipes.spooling("the point", stack) as spooled:
                summary = _write(source, at, spooled, stores)
            shutil.copyfileobj(spooled, output)
        else:
            summary = _write(source, at, output, stores)
        former.keep_unless_superseded(output, summary)
    return summary


def _write(source: Path, at: At | None, output: IO[bytes], stores: Collection[str] | None) -> Summary:
    with reader.opened(source) as file:
        point = choice.select(file, at)
        choice.check_stores(file, point, stores)
        summary = file.write_backup(point, output, stores)
    if lacking := [name for name in stores or () if name not in summary.stores]:
        raise InvalidRequest(f"the point at {point.describe()} has no store {lacking[0]!r}; correct --store")
    return summary
