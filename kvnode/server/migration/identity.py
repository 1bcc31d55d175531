"""Converts the `identity.json` of any release to the current format, in memory.

The numbers 1 to 9 said which releases could open a directory. With SQLite, `base_format` held that number.
"""

from __future__ import annotations

from typing import Any

from kvnode.server.storage.data_dir import FORMAT, HOSTS_FORMAT, PLAIN_FORMAT, RESTORED_FORMAT

_BASE_FORMATS = {
    1: PLAIN_FORMAT,  # release 0.1
    2: PLAIN_FORMAT,  # the field `since` was added
    3: PLAIN_FORMAT,  # after a membership change
    4: PLAIN_FORMAT,  # 2 with a write-ahead log
    5: PLAIN_FORMAT,  # 3 with a write-ahead log
    6: HOSTS_FORMAT,  # host labels, or a record of store settings
    7: HOSTS_FORMAT,  # 6 with a write-ahead log
    8: HOSTS_FORMAT,  # hash tags, with or without host labels
    9: RESTORED_FORMAT,
}


def upgrade(fields: dict[str, Any]) -> dict[str, Any]:
    """Return the fields of an `identity.json` in the current format. Those of an unknown format stay unchanged."""
    number = fields.get("base_format" if fields.get("format") == FORMAT else "format")
    if number not in _BASE_FORMATS:
        return fields
    if number == 1:  # It does not say when the node last crashed, so the next start must count as one after a crash.
        fields = fields | {"since": fields["incarnation"] + 1}
    return fields | {"format": FORMAT, "base_format": _BASE_FORMATS[number]}
