"""Write and read continuous backups without a cluster."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from kvclient import Item
from kvclient.content import encode
from kvclient.wire.values import Version
from kvnode.tools.bulk.continuous import reader, writer
from kvnode.tools.bulk.continuous.point import Point, Scope

SCOPE = Scope("shop", {"default": {"type": "value", "replicas": 3}})
START_MS = 1_900_000_000_000
INTERVAL_MS = 10_000


def page(values: dict[str, Any], store: str = "default") -> dict[str, list[Item]]:
    return {store: [Item(key, Version(b""), encode(value), 0, START_MS) for key, value in values.items()]}


def add_point(file: writer.Writer, values: dict[str, Any], time_ms: int | None = None) -> Point:
    """Commit a whole snapshot, by default one interval after the newest point."""
    if time_ms is None:
        time_ms = file.newest.time_ms + INTERVAL_MS if file.newest else START_MS
    with file.drafting(SCOPE, is_whole=True) as draft:
        draft.put(page(values))
        return draft.commit(time_ms, INTERVAL_MS)


def values_at(file: reader.Reader, point: Point) -> dict[str, Any]:
    return {
        item.key: json.loads(item.raw) if item.is_json else item.raw
        for found in file.pages(point)
        for items in found.values()
        for item in items
    }


def history(path: Path) -> list[dict[str, Any]]:
    """Return the values of every point, oldest first."""
    with reader.opened(path) as file:
        return [values_at(file, point) for point in file.points()]
