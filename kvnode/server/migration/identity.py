"""Converts the `identity.json` of a data directory that an earlier release has written, in memory.

Earlier releases wrote a `format` from 1 to 9, and chose the number by the features that the directory had used. Today
`format` is always `FORMAT`, and `base_format` keeps the one distinction that still matters: whether the directory is
plain, may have used host labels, or was restored from a backup. For example, {"format": 8} becomes
{"format": 10, "base_format": 7}.
"""

from __future__ import annotations

from typing import Any

from kvnode.server.storage.data_dir import FORMAT, HOSTS_FORMAT, PLAIN_FORMAT, RESTORED_FORMAT

_FIRST_FORMAT = 1
_BASE_FORMAT_OF = {
    _FIRST_FORMAT: PLAIN_FORMAT,  # release 0.1
    2: PLAIN_FORMAT,  # has the field `since`
    3: PLAIN_FORMAT,  # has been through a membership change
    4: PLAIN_FORMAT,  # like 2, with a write-ahead log
    5: PLAIN_FORMAT,  # like 3, with a write-ahead log
    6: HOSTS_FORMAT,  # has host labels, or a record of store settings
    7: HOSTS_FORMAT,  # like 6, with a write-ahead log
    8: HOSTS_FORMAT,  # has hash tags, with or without host labels
    9: RESTORED_FORMAT,  # was restored from a backup
}


def upgrade(fields: dict[str, Any]) -> dict[str, Any]:
    """Return the fields of an `identity.json` in the current format. Those of an unknown format stay unchanged."""
    old_format = fields.get("format")
    if old_format == FORMAT:  # An earlier SQLite directory has this format, and an old number as its `base_format`.
        old_format = fields.get("base_format")
    if old_format not in _BASE_FORMAT_OF:
        return fields
    if old_format == _FIRST_FORMAT:
        # It lacks `since`, the first start after the latest crash, so the next start must count as one after a crash.
        fields = fields | {"since": fields["incarnation"] + 1}
    return fields | {"format": FORMAT, "base_format": _BASE_FORMAT_OF[old_format]}
