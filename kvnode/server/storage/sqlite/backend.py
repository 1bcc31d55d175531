"""The entry points of the SQLite database."""

from typing import Final

from kvnode.server.storage.database import Backend
from kvnode.server.storage.sqlite.database import SqliteDatabase
from kvnode.server.storage.sqlite.offline import read_stopped
from kvnode.server.storage.sqlite.start_check import check_rows

VERSION_MIN: Final = (3, 22)
"""The oldest version of SQLite with which the tests have passed."""

BACKEND: Final = Backend("sqlite", check_rows, SqliteDatabase, read_stopped)
